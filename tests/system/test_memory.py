"""`peer.system.memory`: the limits of control groups."""

from pathlib import Path

import psutil
import pytest

from peer.system import memory


@pytest.mark.parametrize(
    ("groups", "limited"),
    [
        ("0::/", "memory.max"),
        ("0::/user.slice/peer.service", "user.slice/peer.service/memory.max"),
        ("0::/user.slice/peer.service", "user.slice/memory.max"),
        ("5:cpu:/other\n4:memory:/docker/id\n0::/", "memory/memory.limit_in_bytes"),
    ],
    ids=["container", "systemd unit", "parent slice", "cgroup v1"],
)
def test_the_limit_of_a_control_group_replaces_the_size_of_the_ram(tmp_path: Path, groups: str, limited: str) -> None:
    assert memory.installed_bytes(tmp_path) == psutil.virtual_memory().total
    limit = tmp_path / "sys/fs/cgroup" / limited
    for path, text in ((tmp_path / "proc/self/cgroup", groups), (limit, "max\n")):
        path.parent.mkdir(parents=True)
        path.write_text(text)
    assert memory.installed_bytes(tmp_path) == psutil.virtual_memory().total <= memory.max_bytes(tmp_path)
    assert memory.available_bytes(tmp_path) > 0
    limit.write_text("1000000\n")
    assert memory.installed_bytes(tmp_path) == memory.max_bytes(tmp_path) == 1_000_000
    assert memory.available_bytes(tmp_path) == 0
