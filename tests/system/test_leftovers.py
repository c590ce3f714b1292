"""`tests.support.leftovers`, with which `make test-all` checks that it leaves no process behind."""

import os
import subprocess
from pathlib import Path

import pytest

from tests.support.leftovers import run_without_leftovers


@pytest.mark.parametrize("status", [0, 3])
def test_the_exit_status_is_passed_on_and_other_processes_are_spared(status: int) -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as other:
        assert run_without_leftovers(["sh", "-c", f"exit {status}"], grace_s=0.0) == status
    assert other.returncode == 0


def test_an_orphan_fails_the_command_and_is_named_and_killed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    with subprocess.Popen(["cat", pipe]) as reader:  # It exits once the orphan no longer holds the pipe open.
        assert run_without_leftovers(["sh", "-c", 'exec >"$0"; sleep 120 &', str(pipe)], grace_s=0.2) == 1
        assert reader.wait(60) == 0
    assert "test_an_orphan_fails" in capsys.readouterr().err
