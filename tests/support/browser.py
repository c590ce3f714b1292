"""Headless Chromium, driven by selenium."""

import json
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager

from selenium.webdriver import Chrome, ChromeOptions
from selenium.webdriver.chrome.service import Service

PROGRAMS = ("chromium", "chromedriver")
MISSING = [name for name in PROGRAMS if shutil.which(name) is None]

FLAGS = (
    *("--headless=new", "--disable-gpu", "--no-first-run", "--hide-scrollbars"),
    *("--disable-background-networking", "--disable-component-update", "--disable-sync"),
)

DESKTOP, PHONE = (1100, 800), (360, 740)


@contextmanager
def open_browser() -> Iterator[Chrome]:
    """Start Chromium with an empty profile, and quit it on exit."""
    options = ChromeOptions()
    options.binary_location = shutil.which("chromium") or ""
    options.set_capability("goog:loggingPrefs", {"performance": "ALL"})
    for flag in (*FLAGS, *(["--no-sandbox"] if os.geteuid() == 0 else [])):  # required when running as root
        options.add_argument(flag)
    browser = Chrome(options, Service(shutil.which("chromedriver")))
    try:
        yield browser
    finally:
        browser.quit()


def set_screen(browser: Chrome, size: tuple[int, int], dark: bool = False, scale: float = 1.0) -> None:
    """Set the viewport size in CSS pixels, the device pixel ratio, and the preferred color scheme."""
    screen = {"width": size[0], "height": size[1], "deviceScaleFactor": scale, "mobile": size == PHONE}
    browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", screen)
    scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
    browser.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": [scheme]})


def requested_addresses(browser: Chrome) -> set[str]:
    """Return the URLs requested since the last call."""
    entries = browser.get_log("performance")  # type: ignore[no-untyped-call]
    messages = [json.loads(entry["message"])["message"] for entry in entries]
    return {each["params"]["request"]["url"] for each in messages if each["method"] == "Network.requestWillBeSent"}
