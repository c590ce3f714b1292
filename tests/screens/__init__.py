"""One golden file per screen. They hold the wording and the layout, so that other tests need to assert only values.

After changing a screen, run its test with `UPDATE_SCREENS=1`, and review the difference.
"""

import os
from pathlib import Path

import pytest


def assert_screen(name: str, text: str) -> None:
    """Compare a screen with NAME.txt, ignoring spaces at the ends of lines."""
    path = Path(__file__).with_name(f"{name}.txt")
    shown = "".join(f"{line.rstrip()}\n" for line in text.splitlines())
    if os.environ.get("UPDATE_SCREENS"):
        path.write_text(shown)
    if shown != path.read_text():
        pytest.fail(f"the screen differs from {path}; if that is intended, set UPDATE_SCREENS=1:\n{shown}")
