"""`peer join` on an emulated gaming PC: an idle desktop, a game, suspends, a failing driver and no compiler."""

import json
import signal
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from peer.monitoring.status import read_status
from peer.system.home import Home
from tests.lm.local_training import tiny
from tests.support.desktop import Desktop, running_desktop
from tests.support.memory_swarm import CORPUS, real_time_run
from tests.support.process_swarm import PEER, Processes, run_peer
from tests.support.second_device import machines

pytestmark = pytest.mark.realtime

IMPATIENT = """
from peer.node import availability
from peer.replica.checkpoints import save_schedule
availability.IDLE_S = 3.0
save_schedule.SAVING_SHARE = 1e-9
from peer.cli.main import main
main()
"""
"""The command, with a short wait after a game, and with checkpoints that are as far apart as those of a large model."""


class GamingPc(Processes):
    """A machine whose one peer is called "ann"."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.home = Home(folder / "ann")
        self.run = folder / "tiny.toml"
        self.run.write_text(replace(tiny(), inner_steps=4, rounds=100_000).to_toml())
        self.command = [PEER.with_name("python"), "-c", IMPATIENT]
        self.step_s = 0.1

    def join(self, *options: str | Path) -> None:
        self.start("ann", "join", "--home", self.home.path, "--no-lan", "--listen", "127.0.0.1", *options)

    def train(self, rounds: int = 1) -> None:
        earlier = len(self.events("ann", "round"))
        self.until(lambda: len(self.events("ann", "round")) >= earlier + rounds)

    def devices(self) -> list[str]:
        return [each["device"].partition(":")[0] for each in self.events("ann", "start")]


@pytest.fixture
def desktop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Desktop]:
    with running_desktop(tmp_path, monkeypatch) as desktop:
        desktop.log_in("gnome")
        yield desktop


@pytest.fixture
def pc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[GamingPc]:
    for name, value in machines.environment("desktop", tmp_path).items():
        monkeypatch.setenv(name, value)
    with closing(GamingPc(tmp_path)) as pc:
        yield pc


def test_a_peer_trains_through_a_game_and_two_suspends(desktop: Desktop, pc: GamingPc) -> None:
    pc.join("--run", pc.run, "--compile")
    pc.train()
    assert not desktop.sleeps_when_idle

    with machines.game() as pid:
        pc.until(lambda: pc.events("ann", "pause") and desktop.sleeps_when_idle)
    pc.train(3)  # The desktop has shown 27% at the idle clock.
    (pause,) = pc.events("ann", "pause")
    assert f"(process {pid})" in pause["detail"] and "--no-yield-gpu" in pause["detail"]
    pc.until(lambda: not desktop.sleeps_when_idle)

    completed = pc.events("ann", "round")[-1]["round"]
    assert pc.events("ann", "checkpoint")[-1]["round"] < completed
    with desktop.suspended():
        machines.suspend()
    pc.until(lambda: len(pc.devices()) == 2)
    assert pc.events("ann", "start")[-1]["round"] >= completed
    pc.train()

    with desktop.suspended():
        machines.suspend(breaks_driver=True)
    pc.until(lambda: "nvidia_uvm" in read_status(pc.home).preparation)
    assert "rmmod nvidia_uvm" in pc.log("ann") and desktop.sleeps_when_idle
    pc.until(lambda: not list(machines.clients(0)))
    machines.reload_driver()
    pc.train()

    pc.stop("ann", signal.SIGINT)
    assert pc.devices() == ["twin"] * 3
    assert ["GPU" in each["detail"] for each in pc.events("ann", "stop")] == [True, True, False]
    assert "Traceback" not in pc.log("ann") and "torch.compile failed" not in pc.log("ann")


def test_a_gpu_that_is_lost_during_a_pause_does_not_restart_a_peer_that_is_stopped(pc: GamingPc) -> None:
    pc.join("--run", pc.run)
    pc.train(2)
    pc.home.pause()
    pc.until(lambda: pc.events("ann", "pause"))
    machines.suspend()
    pc.home.resume()
    pc.until(lambda: len(pc.devices()) == 2)
    assert pc.events("ann", "start")[-1]["round"] == pc.events("ann", "pause")[0]["round"]
    pc.home.pause()
    pc.until(lambda: len(pc.events("ann", "pause")) == 2)
    machines.suspend()
    pc.stop("ann", status=1)
    assert pc.devices() == ["twin"] * 2 and "Traceback" not in pc.log("ann")


def test_a_peer_that_loses_its_gpu_without_notice_exchanges_again(pc: GamingPc) -> None:
    pc.run.write_text(replace(real_time_run(), rounds=100_000).to_toml())
    pc.join("--run", pc.run)
    pc.train()
    link = pc.events("ann", "start")[0]["link"]
    options = ("--no-lan", "--listen", "127.0.0.1", "--device", "cpu", "--data", CORPUS)
    pc.start("ben", "join", link, "--home", pc.folder / "ben", *options)
    pc.until(lambda: pc.events("ann", "exchange"))
    machines.suspend()
    pc.until(lambda: len(pc.devices()) == 2)
    earlier = len(pc.events("ann", "exchange"))
    pc.until(lambda: len(pc.events("ann", "exchange")) > earlier)
    assert pc.devices() == ["twin"] * 2
    assert not [each for each in pc.events("ben", "alarm") if each["what"] in ("distrust", "error")]


def test_a_home_that_has_trained_on_a_gpu_uses_the_cpu_only_on_request(
    pc: GamingPc, monkeypatch: pytest.MonkeyPatch
) -> None:
    def check_device() -> dict[str, str]:
        arguments = ("doctor", "--json", "--home", pc.home.path)
        return dict(json.loads(run_peer(*arguments, status=int(pc.home.path.exists())).stdout)["findings"][0])

    monkeypatch.setenv("CC", "missing-compiler")
    assert (finding := check_device())["level"] == "warning" and "torch.compile" in finding["detail"]
    join = ("join", "--run", pc.run, "--home", pc.home.path, "--no-lan", "--listen", "127.0.0.1", "--rounds", "1")
    assert "torch.compile" in run_peer(*join).stdout.partition("plan:")[2]
    monkeypatch.setenv("HIP_VISIBLE_DEVICES", "-1")
    assert "--device cpu" in run_peer(*join, status=1).stderr
    assert check_device()["level"] == "error"
    run_peer(*join, "--device", "cpu")
    run_peer(*join, "--forget", "device", status=1)  # The log is now like one in which 0.9.0 has fallen back.
    assert pc.devices() == ["twin", "cpu"]
