"""The swarm of compose.yaml on a Docker engine, observed through its Prometheus."""

import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from peer.lm.manifest import Manifest
from tests.compose import image
from tests.compose.engine import Engine

COMPOSE = image.ROOT / "compose"
DEADLINE_S = 600.0
SERVICES = ("organizer", "auxiliary", "peer", "slow-peer", "prometheus")  # the Grafana image is unavailable
ASK = "import sys, urllib.request; print(urllib.request.urlopen(sys.argv[1], timeout=30).read().decode())"


class Swarm:
    """The containers. `over` is a compose file that overrides compose.yaml; `run` is the manifest file."""

    def __init__(self, engine: Engine, over: Path, run: Path) -> None:
        self.docker, self._engine, self._over, self._run = engine.docker, engine, over, run

    def compose(self, *words: str) -> str:
        """Call `docker compose`."""
        files = ("-f", str(COMPOSE / "compose.yaml"), "-f", str(self._over))
        return self.docker("compose", *files, "--profile", "watch", *words, RUN=str(self._run))

    def up(self, peers: int, *more: str, services: Sequence[str] = SERVICES) -> None:
        """Start services. `peers` is the number of peers in addition to the slow one."""
        self.compose("up", "--detach", "--no-build", f"--scale=peer={peers}", *more, *services)

    def containers(self, service: str) -> list[str]:
        """Return the ids of a service's running containers."""
        return self.docker("ps", "-q", "--filter", f"label=com.docker.compose.service={service}").split()

    def inspect(self, container: str) -> dict[str, Any]:
        """Return the output of `docker inspect` for a container."""
        (found,) = json.loads(self.docker("inspect", container))
        return dict(found)

    def address(self, container: str) -> str:
        """Return a container's `instance` label in Prometheus."""
        (network,) = self.inspect(container)["NetworkSettings"]["Networks"].values()
        return f"{network['IPAddress']}:9464"

    def health(self, container: str) -> str:
        """Return a container's health."""
        return str(self.inspect(container)["State"]["Health"]["Status"])

    def status(self, container: str) -> dict[str, Any]:
        """Return the output of `peer status` in a container."""
        return dict(json.loads(self.docker("exec", container, "peer", "status", "--json")))

    def ask(self, query: str) -> dict[str, float]:
        """Return the values of a Prometheus query by instance; the key is "" for series without that label."""
        url = f"http://127.0.0.1:9090/api/v1/query?{urlencode({'query': query})}"
        asking = self._engine.within(sys.executable, "-c", ASK, url)
        done = subprocess.run(asking, capture_output=True, text=True)
        if done.returncode:  # it isn't up yet
            return {}
        answer = json.loads(done.stdout)
        assert answer["status"] == "success", answer
        return {each["metric"].get("instance", ""): float(each["value"][1]) for each in answer["data"]["result"]}

    def until(self, condition: Callable[[], bool], pause_s: float = 0.5) -> None:
        """Wait for a condition, sleeping `pause_s` between checks to leave CPU time to the containers."""
        end = time.monotonic() + DEADLINE_S
        while not condition():
            assert time.monotonic() < end, self.compose("ps") + self.compose("logs", "--tail=30", "--no-color")
            time.sleep(pause_s)

    def since(self, query: str, before: dict[str, float], instances: set[str], more: float) -> bool:
        """Return whether a value has increased by the given amount on each instance."""
        now = self.ask(query)
        return all(now.get(each, 0.0) >= before.get(each, 0.0) + more for each in instances)


@contextmanager
def swarm(engine: Engine, folder: Path) -> Iterator[Swarm]:
    """Build the image, and run two peers and a slow one."""
    build = image.build(engine, folder)
    over, run = folder / "over.yaml", folder / "run.toml"
    prometheus = {
        "image": image.BASE,
        "entrypoint": "/bin/prometheus --config.file=/etc/prometheus/prometheus.yml --storage.tsdb.path=/prometheus",
        "volumes": ["/usr/bin/prometheus:/bin/prometheus:ro"],
    }
    slow_steps = {
        "volumes": [f"{Path(__file__).with_name('slow_steps')}:/slow_steps:ro"],
        "environment": {"PYTHONPATH": "/slow_steps"},
    }
    services = {"organizer": {"build": build}, "prometheus": prometheus, "peer": slow_steps, "slow-peer": slow_steps}
    over.write_text(json.dumps({"services": services}))  # JSON is YAML
    manifest = Manifest.load(COMPOSE / "run.toml")
    data = replace(manifest.data, sequence_length=64, batch=2)
    run.write_text(replace(manifest, round_seconds=3.0, rounds=100_000, data=data).to_toml())
    found = Swarm(engine, over, run)
    with image.served(engine, folder):
        found.compose("build", "organizer")
    try:
        found.up(2)
        yield found
    finally:
        found.compose("down", "--volumes")
