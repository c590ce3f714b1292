"""WSL is recognized by the files that its kernels provide."""

from pathlib import Path

import pytest

from peer.system.wsl import Wsl, detect_wsl


@pytest.mark.parametrize(
    ("kernel", "folders", "expected"),
    [
        ("6.8.0-51-generic", [], None),
        ("6.8.0-1020-azure", [], None),
        ("4.4.0-19041-Microsoft", [], Wsl(1, is_behind_nat=False)),
        ("6.6.87.2-microsoft-standard-WSL2", ["run/WSL"], Wsl(2, is_behind_nat=True)),
        ("6.6.87.2-microsoft-standard-WSL2", ["run/WSL", "sys/class/net/loopback0"], Wsl(2, is_behind_nat=False)),
        ("6.12.0-custom", ["run/WSL"], Wsl(2, is_behind_nat=True)),
    ],
)
def test_kernels_are_told_apart(tmp_path: Path, kernel: str, folders: list[str], expected: Wsl | None) -> None:
    assert detect_wsl(tmp_path) is None
    for folder in ("proc/sys/kernel", *folders):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "proc/sys/kernel/osrelease").write_text(f"{kernel}\n")
    assert detect_wsl(tmp_path) == expected
