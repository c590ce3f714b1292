"""A Docker engine in its own namespaces, so that its network, mounts and processes are removed with it.

Requires Linux and root. It has no external connectivity, so it cannot pull images.
"""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

NEEDED = ("dockerd", "docker", "mmdebstrap", "prometheus")
INSTALL = "apt-get install --no-install-recommends docker.io mmdebstrap prometheus"

UP_WITHIN_S = 120.0

START = """
mount -t tmpfs run /run
mkdir data
mount -t tmpfs -o size=14g data data
ip link set lo up
exec dockerd --config-file config.json --data-root "$PWD/data" --exec-root "$PWD/exec" --pidfile "$PWD/pid" \
    --host "unix://$PWD/sock" --cgroup-parent "$1" --bridge none --iptables=false --ip-forward=false --ip-masq=false
"""


def missing() -> str | None:
    """Return the reason why an engine cannot run here, or None."""
    if not sys.platform.startswith("linux") or os.geteuid() != 0:
        return "the Docker engine of the tests needs Linux and root"
    absent = [name for name in NEEDED if shutil.which(name) is None]
    if absent:
        return f"{', '.join(absent)} not found: {INSTALL}"
    if subprocess.run(["docker", "compose", "version"], capture_output=True).returncode:
        return "`docker compose` not found: install that plugin, as .ci/run does with micromamba"
    return None


class Engine:
    """A running dockerd. `folder` holds its files, and has a short path because it contains sockets."""

    def __init__(self, folder: Path, process: int) -> None:
        self.folder, self.process = folder, process
        self.environment = {**os.environ, "DOCKER_HOST": f"unix://{folder}/sock"}

    def docker(self, *arguments: str, **options: str) -> str:
        """Run docker with additional environment variables, and return its output."""
        return call("docker", *arguments, environment=self.environment | options)

    def within(self, *command: str) -> list[str]:
        """Return a command that runs on the engine's network."""
        return ["nsenter", f"--net=/proc/{self.process}/ns/net", *command]


def call(*command: str | Path, environment: dict[str, str] | None = None, cwd: Path | None = None) -> str:
    """Run a command and return its output; fail if the command fails."""
    done = subprocess.run(command, env=environment, cwd=cwd, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, f"{command}: {done.stdout[-3000:]}{done.stderr[-3000:]}"
    return done.stdout


@contextlib.contextmanager
def engine() -> Iterator[Engine]:
    """Run an engine, and remove its processes, files and cgroups on exit."""
    folder = Path(tempfile.mkdtemp(prefix="peer-docker-", dir="/tmp"))
    (folder / "config.json").write_text(f'{{"deprecated-key-path": "{folder}/key.json"}}')
    spaces = ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
    with (folder / "log").open("wb") as log:
        outer = subprocess.Popen(
            [*spaces, "sh", "-euc", START, "start", f"/{folder.name}"], cwd=folder, stdout=log, stderr=log
        )
    try:
        end = time.monotonic() + UP_WITHIN_S
        while subprocess.run(["docker", "-H", f"unix://{folder}/sock", "info"], capture_output=True).returncode:
            assert outer.poll() is None and time.monotonic() < end, (folder / "log").read_text()[-3000:]
            time.sleep(0.2)
        (inner,) = Path(f"/proc/{outer.pid}/task/{outer.pid}/children").read_text().split()
        yield Engine(folder, int(inner))
    finally:
        with contextlib.suppress(OSError):
            (inner,) = Path(f"/proc/{outer.pid}/task/{outer.pid}/children").read_text().split()
            os.kill(int(inner), signal.SIGTERM)
        with contextlib.suppress(subprocess.TimeoutExpired):
            outer.wait(30)
        outer.kill()  # --kill-child and the PID namespace teardown kill the rest
        outer.wait()
        for group in sorted(Path("/sys/fs/cgroup").glob(f"**/{folder.name}"), reverse=True):
            _remove_group(group)
        shutil.rmtree(folder)


def _remove_group(group: Path) -> None:
    for below in sorted((path for path in group.rglob("*") if path.is_dir()), reverse=True):
        below.rmdir()
    group.rmdir()
