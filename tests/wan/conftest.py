"""Fixtures that skip tests if the emulated network is unavailable, naming the missing prerequisite."""

import shutil

import pytest

from peer.errors import ConfigError
from tests.wan import Line, Lines, Wan


@pytest.fixture(scope="session")
def emulation() -> None:
    try:
        with Wan(Lines((Line(),))):
            pass
    except ConfigError as error:
        pytest.skip(str(error))


@pytest.fixture(scope="session")
def ping() -> None:
    if shutil.which("ping") is None:
        pytest.skip("ping is not installed: run 'apt-get install iputils-ping'")
