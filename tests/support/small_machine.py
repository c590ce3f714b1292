"""A machine with less memory, as psutil reports it."""

from types import SimpleNamespace

import psutil
import pytest


def set_memory(monkeypatch: pytest.MonkeyPatch, total: float, available: float, swap: float = 0) -> None:
    """Set the size of the RAM, its available part and the swap space, in bytes."""
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(total=int(total), available=int(available)))
    monkeypatch.setattr(psutil, "swap_memory", lambda: SimpleNamespace(total=int(swap)))
