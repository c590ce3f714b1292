"""The Docker engine of the tests leaves no mounts, control groups, files or processes on this machine."""

import io
import subprocess
import tarfile
from pathlib import Path

import pytest

from tests.compose.engine import Engine, engine, missing

pytestmark = pytest.mark.realtime

PROGRAM = "/usr/bin/docker-init"  # needs no library


def traces() -> dict[str, object]:
    """Return the machine state that the engine's namespaces do not isolate."""
    folders = ("/etc/docker", "/run/docker", "/run/containerd", "/var/lib/docker")
    return {
        "mounts": sorted(Path("/proc/self/mounts").read_text().splitlines()),
        "groups": sorted(str(path) for path in Path("/sys/fs/cgroup").glob("**/peer-docker-*")),
        "folders": [folder for folder in folders if Path(folder).exists()],
        "files": sorted(str(path) for path in Path("/tmp").glob("peer-docker-*")),
    }


def run_container(running: Engine) -> None:
    """Run a container on its own network."""
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w", dereference=True) as image:
        image.add(PROGRAM, "init")
    subprocess.run(["docker", "import", "-", "tiny"], input=archive.getvalue(), env=running.environment, check=True)
    running.docker("network", "create", "test")
    assert running.docker("run", "--network", "test", "tiny", "/init", "--version").startswith("tini")


def test_an_engine_leaves_nothing_behind() -> None:
    if why_not := missing():
        pytest.skip(why_not)
    before = traces()
    with engine() as running:
        run_container(running)
        assert traces()["groups"], "the test looks for groups in the wrong place"
        inside = Path(f"/proc/{running.process}/ns/net").readlink()
    assert traces() == before
    for process in Path("/proc").glob("[0-9]*"):
        try:
            assert (process / "ns" / "net").readlink() != inside
        except OSError:
            continue  # it has already exited
