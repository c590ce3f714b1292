"""`peer.system.files`: atomic writes on a full disk, and the advice for disk errors."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from peer.cli.join import Printer
from peer.system import files
from tests.support.small_disk import SmallDisk


def test_full_disk_leaves_the_file_unchanged_and_no_temporary_files(small_disk: SmallDisk) -> None:
    path = small_disk.path / "file.txt"
    files.write_atomically(path, b"old")
    small_disk.fill()
    with pytest.raises(OSError, match="No space left"):
        files.write_atomically(path, b"new" * 5000)
    assert path.read_bytes() == b"old"
    assert {each.name for each in small_disk.path.iterdir()} == {"file.txt", "ballast"}
    assert "disk is full" in files.disk_error(small_disk.path)
    small_disk.free()
    files.write_atomically(path, b"new")
    assert path.read_bytes() == b"new"
    assert files.disk_error(small_disk.path) == ""


def test_output_to_a_file_continues_once_there_is_room_again(small_disk: SmallDisk) -> None:
    path = small_disk.path / "peer.log"
    with path.open("w") as file:
        printer = Printer(file)
        printer.print("one")
        small_disk.fill()
        for number in range(100):
            printer.print(f"line {number}: " + "lost " * 2000)
        small_disk.free()
        printer.print("two")
    text = path.read_text()
    assert text.startswith("one\n")
    assert text.endswith("two\n")
    late = re.findall(r"line \d+:", text)  # Python's buffer holds some lines back.
    assert len(late) == len(set(late)) < 100


def test_read_only_disk_is_distinguished_from_a_full_one(small_disk: SmallDisk) -> None:
    with small_disk.read_only():
        assert files.disk_error(small_disk.path) == f"Read-only file system; make '{small_disk.path}' writable"


def test_scratch_folders_of_killed_processes_are_removed_and_live_ones_kept(tmp_path: Path) -> None:
    code = "import os\nfrom peer.system import files\nwith files.scratch_folder('.'): os.kill(os.getpid(), 9)"
    with files.scratch_folder(str(tmp_path)) as first:
        subprocess.run([sys.executable, "-c", code], cwd=tmp_path, timeout=60)
        assert len(list(tmp_path.iterdir())) == 2
        with files.scratch_folder(str(tmp_path)) as second:
            assert set(tmp_path.iterdir()) == {first, second}
    assert not list(tmp_path.iterdir())
