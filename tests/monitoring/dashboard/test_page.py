"""The dashboard in a real browser, with and without a running daemon."""

import json
import re
from collections.abc import Callable, Iterator
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import pytest

from peer.membership import member_list
from peer.membership.member_list import PeerList
from peer.monitoring.run_screen import Screen, Table
from peer.net.records.member import Claims, Member
from peer.system.home import Home
from tests.support.process_swarm import Processes, ProcessSwarm
from tests.support.sample_events import EXCHANGE, ROUND, SILENT, START, STOP, VALIDATED, write_log

browsers = pytest.importorskip("tests.support.browser", reason="selenium is missing; the dev extra has it")
if browsers.MISSING:
    pytest.skip(f"{' and '.join(browsers.MISSING)} missing; Debian has them", allow_module_level=True)

pytestmark = [pytest.mark.realtime, pytest.mark.xdist_group("browser")]

MARKUP = "<img src=x onerror=document.title='taken'><b>bold</b>"


class Page:
    """A page in the browser. Its elements are found by CSS selectors."""

    def __init__(self, browser: Any, until: Callable[[Callable[[], object]], None]) -> None:
        self.browser, self._until = browser, until

    def open(self, address: str) -> None:
        self.browser.get("about:blank")
        browsers.requested_addresses(self.browser)  # left over from the previous test
        self.browser.get(address)

    def text(self, selector: str) -> str:
        return str(self.browser.execute_script("return document.querySelector(arguments[0]).innerText", selector))

    def until(self, selector: str, expected: str) -> None:
        """Wait until an element's text matches."""
        self._until(lambda: re.search(expected, self.text(selector)))

    def press(self, selector: str) -> None:
        self.browser.find_element("css selector", selector).click()


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    with browsers.open_browser() as browser:
        yield browser


def address(processes: Processes, name: str) -> str:
    """Return the URL of the page that a process serves."""
    processes.until(lambda: "dashboard at" in processes.log(name))
    return str(re.findall(r"dashboard at (\S+)", processes.log(name))[0])


@pytest.fixture
def page(browser: Any, processes: Processes, tmp_path: Path) -> Page:
    """The page of a stopped peer whose names all contain HTML markup."""
    home = Home(tmp_path / "home")
    rounds = [replace(ROUND, round=number, loss=9 / number, others_loss=8 / number) for number in range(1, 40)]
    apart = [replace(EXCHANGE, round=number, divergence=0.3 / number) for number in range(1, 40)]
    failure = replace(SILENT, detail=MARKUP)
    write_log(
        home,
        replace(START, name=MARKUP, quota=10**9),
        failure,
        *rounds,
        *apart,
        VALIDATED,
        replace(STOP, detail=MARKUP),
    )
    claims = Claims(2.5, 5000.0, 2e7, (MARKUP,))
    entries = [Member("9f3a", MARKUP, (), number, 0, 60.0, claims) for number in range(200)]
    member_list.write(home.swarm, PeerList(1.0, len(entries), tuple(entries)))
    sample = {"time_s": 1.0, "text": MARKUP}
    samples = [{**sample, "round": round} for round in (1, 9)]
    home.samples.write_text(json.dumps(samples))
    processes.start("web", "web", "--home", home.path, "--port", "0")
    page = Page(browser, processes.until)
    page.open(address(processes, "web"))
    page.until("#state", "stopped")
    return page


# ---------------------------------------------------------------- without a daemon


def test_peer_names_are_escaped_and_no_external_requests_are_made(page: Page) -> None:
    page.press("summary")
    for part in ("#name", "#sample", "#peers tbody", "#details"):
        assert "<b>bold</b>" in page.text(part) or "<img src" in page.text(part)
    assert page.browser.find_elements("css selector", "img, b:not(.key b)") == []
    assert "taken" not in page.browser.title[:5]
    asked = browsers.requested_addresses(page.browser)
    assert {"page.js", "page.css", "figures"} <= {each.rpartition("/")[2] for each in asked}
    assert {each.partition(":")[0] for each in asked if not each.startswith(page.browser.current_url)} <= {"data"}


@pytest.mark.parametrize("dark", [False, True], ids=["light", "dark"])
@pytest.mark.parametrize("size", ["DESKTOP", "PHONE"])
def test_layout_fits_each_viewport_and_passes_axe(size: str, dark: bool, page: Page) -> None:
    from axe_core_python.selenium import Axe  # type: ignore[import-untyped]

    browsers.set_screen(page.browser, getattr(browsers, size), dark)
    page.press("summary")
    parts = "[document.documentElement, ...document.querySelectorAll('section, form, details')]"
    too_wide = f"return {parts}.filter((each) => each.scrollWidth > each.clientWidth).map((each) => each.id)"
    assert page.browser.execute_script(too_wide) == []
    violations = Axe().run(page.browser)["violations"]
    assert [(each["id"], each["nodes"]) for each in violations if each["impact"] in ("serious", "critical")] == []


@pytest.mark.parametrize("size", ["DESKTOP", "PHONE"])
def test_the_panel_of_the_run_is_text_and_fits_each_viewport(size: str, page: Page) -> None:
    table = Table(MARKUP, [f"column {number}" for number in range(9)], [[MARKUP] * 9])
    run = asdict(Screen([MARKUP], [("terms", MARKUP)], [table], [])) | {"curve": [(1.0, 1, 3.0), (2.0, 2, 2.5)]}
    browsers.set_screen(page.browser, getattr(browsers, size))
    page.browser.execute_script("show({...shown, run: arguments[0]})", run)
    assert all(MARKUP in page.text(part) for part in ("#attention", "#run dl", "#run h3", "#run tbody"))
    assert page.browser.find_elements("css selector", "img, b:not(.key b)") == []
    assert "2.500" in page.text("#run .key") and "column 3" in page.text("#run thead")
    assert page.browser.execute_script("return document.documentElement.scrollWidth <= innerWidth")


def test_the_validation_loss_is_a_curve_and_a_tile(page: Page) -> None:
    page.until("#curves .key", "validation 2.750")
    assert "best 2.500 at round 2" in page.text("#tiles")


def test_page_is_keyboard_accessible(page: Page) -> None:
    def type_keys(selector: str, keys: str) -> None:
        page.browser.find_element("css selector", selector).send_keys(keys)

    assert "After round 9" in page.text("#when")
    type_keys("#sample-number", "\ue012")  # left
    assert "After round 1" in page.text("#when")
    type_keys("[value=round]", "\ue014")  # right
    assert page.browser.execute_script("return document.querySelector('[value=time]').checked")
    type_keys("#button", "\ue007")  # enter
    page.until("#button", "Resume")


def test_the_page_reconnects_when_its_server_returns(page: Page, processes: Processes) -> None:
    port = page.browser.current_url.strip("/").rpartition(":")[2]
    processes.stop("web")
    page.until("#state", "disconnected")
    assert "peer web" in page.text("#sentence")
    processes.start("web", "web", "--home", processes.folder / "home", "--port", port)
    page.until("#state", "stopped")


# ---------------------------------------------------------------- with a daemon


def test_dashboard_shows_pauses_resumes_and_prompts_a_running_peer(browser: Any, swarm: ProcessSwarm) -> None:
    swarm.join("anna", "--web")
    page = Page(browser, swarm.until)
    browsers.set_screen(browser, browsers.DESKTOP)
    page.open(address(swarm, "anna"))
    page.until("#state", "alone")
    page.until("#command", "peer join peerloom:")

    def losses() -> list[float]:
        label = browser.execute_script("return document.querySelector('#curves svg').getAttribute('aria-label')") or ""
        found = re.search(r"this peer: ([\d.]+) at round \d+, ([\d.]+) at", label)
        return [float(each) for each in found.groups()] if found else []

    swarm.until(lambda: len(found := losses()) == 2 and found[1] < found[0] - 0.5)  # the loss decreases

    browser.execute_script("document.querySelector('#text').value = 'Call me'")
    page.press("#write button")
    swarm.until(lambda: len(browser.execute_script("return document.querySelector('#text').value")) > 20)
    page.press("#write button")

    swarm.join("ben")
    page.until("#state", "training")
    page.until("#peers tbody", swarm.peer_id("ben")[:8])
    page.until("#curves .key", r"median of the others \d")

    swarm.start("wall", "web", swarm.events("anna", "start")[0]["link"], "--port", "0")  # the organizer's page
    own_address = page.browser.current_url
    page.open(address(swarm, "wall"))
    for name in ("anna", "ben"):
        page.until("#peers tbody", swarm.peer_id(name)[:8])
    assert not page.browser.find_element("css selector", "#button").is_displayed()
    swarm.stop("wall")

    page.open(own_address)
    page.press("#button")
    page.until("#state", "paused")
    page.until("#sentence", "paused since")
    page.press("#button")
    page.until("#state", "training|alone")
    swarm.stop("anna")
    page.until("#state", "disconnected")
