"""Peers with a full or read-only disk keep training, report it once, and resume saving when possible."""

import shutil
from pathlib import Path

import pytest

from peer.errors import ConfigError
from peer.lm.daemon.config import Config
from peer.lm.daemon.daemon import main
from peer.monitoring.status import read_status
from peer.replica.checkpoints import checkpoint, checkpoint_list
from peer.system import event_log
from peer.system.home import Home
from tests.support.memory_swarm import MemorySwarm, tiny_run
from tests.support.small_disk import SmallDisk

pytestmark = pytest.mark.virtual

RUN = tiny_run(rounds=100_000)


def saved_round(home: Home) -> int:
    entry = checkpoint_list.newest(home.path)
    assert entry is not None
    return entry.round


async def test_full_disk_suspends_checkpoints_but_not_training(
    small_disk: SmallDisk,
) -> None:
    swarm, home = MemorySwarm(small_disk.path, RUN), Home(small_disk.path / "ann")
    last = (await swarm.join("ann", rounds=1)).round
    for older in checkpoint_list.checkpoint_paths(home.checkpoints)[1:]:  # deleting it would make room
        shutil.rmtree(older)
    small_disk.fill()

    swarm.join("ann")
    await swarm.until(lambda: swarm.events("ann", "alarm"))
    await swarm.train(5, "ann")
    (alarm,) = read_status(home).alarms.values()
    assert "disk is full" in alarm
    assert saved_round(home) == last

    small_disk.free()
    await swarm.until(lambda: len(swarm.events("ann", "alarm")) == 2)
    (stop,) = (await swarm.stop()).values()
    assert saved_round(home) == stop.round > last
    on, off = (event for event in event_log.read(home.events) if event["event"] == "alarm")
    assert (on["what"], on["on"], off["what"], off["on"]) == ("saving", True, "saving", False)
    assert f"the checkpoint of round {last} is kept" in on["detail"]
    assert not [path for path in home.path.rglob("*") if ".new" in path.name]


async def test_a_peer_that_leaves_while_the_disk_is_full_reports_that_nothing_was_saved(small_disk: SmallDisk) -> None:
    swarm = MemorySwarm(small_disk.path, RUN)
    await swarm.join("ann", rounds=1)
    shutil.rmtree(small_disk.path / "ann" / "checkpoints")
    small_disk.fill()
    swarm.join("ann")
    await swarm.train(5, "ann")
    (stop,) = (await swarm.stop()).values()
    assert (stop.reason, stop.saved) == ("signal", False)
    assert stop.detail.endswith("which could not be saved; no checkpoint exists yet")
    assert any("without saving" in message for message in swarm.messages)
    assert checkpoint.load(small_disk.path / "ann", RUN.run_id) is None


async def test_a_peer_that_could_not_save_at_a_pause_tries_again_when_it_exits(small_disk: SmallDisk) -> None:
    swarm, home = MemorySwarm(small_disk.path, RUN), Home(small_disk.path / "ann")
    await swarm.join("ann", rounds=1)
    shutil.rmtree(home.checkpoints)
    small_disk.fill()
    swarm.join("ann")
    await swarm.train(2, "ann")
    home.pause()
    await swarm.until(lambda: any("without saving" in message for message in swarm.messages))
    small_disk.free()
    (stop,) = (await swarm.stop()).values()
    assert stop.saved and saved_round(home) == stop.round


async def test_a_home_that_becomes_read_only_stops_checkpoints_not_training(small_disk: SmallDisk) -> None:
    swarm, home = MemorySwarm(small_disk.path, RUN), Home(small_disk.path / "ann")
    swarm.join("ann")
    await swarm.until(lambda: swarm.events("ann", "checkpoint"))
    with small_disk.read_only():
        await swarm.until(lambda: swarm.events("ann", "alarm"))  # it has tried to save
        last = saved_round(home)
        await swarm.train(5, "ann")
        assert saved_round(home) == last
        (alarm,) = read_status(home).alarms.values()
        assert f"Read-only file system; make '{home.path}' writable" in alarm
    await swarm.until(lambda: saved_round(home) > last)
    await swarm.stop()
    assert [event["on"] for event in swarm.events("ann", "alarm")] == [True, False]


async def test_peer_exits_without_recreating_its_removed_home(tmp_path: Path) -> None:
    swarm, home = MemorySwarm(tmp_path, RUN), Home(tmp_path / "ann")
    life = swarm.join("ann")
    await swarm.train(5, "ann")
    home.path.rename(tmp_path / "moved")
    home.path.mkdir()
    with pytest.raises(ConfigError, match="removed or moved"):
        await life
    assert not (home.path / "checkpoints").exists()
    assert checkpoint_list.checkpoint_paths(tmp_path / "moved" / "checkpoints")


def test_a_new_home_on_a_full_or_read_only_disk_is_refused_in_one_sentence(small_disk: SmallDisk) -> None:
    config = Config(home=small_disk.path / "ann", model="gpt-nano")
    small_disk.fill()
    with pytest.raises(ConfigError, match="disk is full"):
        main(config, print)
    with small_disk.read_only(), pytest.raises(ConfigError, match="Read-only file system"):
        main(config, print)
