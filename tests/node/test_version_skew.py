"""Protocol version skew: messages name both versions, and a reported version stops no peer that can train."""

import asyncio
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from peer.errors import ConfigError
from peer.lm.manifest import Manifest
from peer.net.records.member import Member
from peer.net.version import PROTOCOL, Version
from peer.statesync.run_config import RunConfigServer, fetch_run_config
from peer.system import runtime
from peer.system.installation import Installation, installer_command
from tests.statesync.fake_donor import start_client
from tests.statesync.test_run_config import serve_with, start_peer
from tests.support.memory_swarm import MemorySwarm, tiny_run
from tests.support.process_swarm import ProcessSwarm, run_peer

pytestmark = pytest.mark.virtual

RUN = tiny_run(rounds=100_000)
OLDER, NEWER = Version(PROTOCOL - 1, "0.0.7"), Version(PROTOCOL + 1, "77.0.1")
both_directions = pytest.mark.parametrize("other", [OLDER, NEWER])


@pytest.fixture
def memory(tmp_path: Path) -> MemorySwarm:
    return MemorySwarm(tmp_path, RUN)


def announce(swarm: MemorySwarm, name: str, version: Version) -> None:
    record = Member(swarm.run.run_id, name, (f"{name}:1",), 0, 0, runtime.time() + 70, version=version)
    swarm.hub.records[record.run_id, name] = record


def assert_names_both(message: object, other: Version, advice: str) -> None:
    for part in (other.release, Version().release, advice):
        assert part in str(message)


def command_for(version: Version) -> str:
    command = Installation.detect().release_command(version.release)
    assert version.release in command
    return command


@both_directions
async def test_a_lone_record_of_another_version_only_warns(memory: MemorySwarm, other: Version) -> None:
    announce(memory, "eve", other)
    for round in (1, 2):  # without and with a checkpoint
        memory.messages.clear()
        assert (await memory.join("ann", rounds=1)).round == round
        assert_names_both(memory.messages, other, command_for(NEWER) if other == NEWER else installer_command())


@both_directions
async def test_a_join_link_waits_for_a_compatible_peer_and_then_names_both_versions(
    memory: MemorySwarm, other: Version
) -> None:
    announce(memory, "eve", other)
    fetch = partial(fetch_run_config, await start_client(memory.hub, "new"), RUN.link(), Manifest, memory.folder)
    with pytest.raises(ConfigError) as caught:
        await fetch()
    assert_names_both(caught.value, other, command_for(other))
    fetching = asyncio.create_task(fetch())
    await asyncio.sleep(10)
    await start_peer(memory.hub, "ann", RUN.link(), serve_with(RunConfigServer(RUN)))
    assert (await fetching).run_id == RUN.run_id


async def test_peers_of_other_versions_stop_neither_a_training_peer_nor_its_joiners(memory: MemorySwarm) -> None:
    memory.join("ann")
    await memory.train(1, "ann")
    for number in range(5):
        announce(memory, f"eve{number}", replace(NEWER, protocol=NEWER.protocol + number))
    assert await memory.members("ann").refresh() == []
    await fetch_run_config(await start_client(memory.hub, "new"), memory.run.link(), Manifest, memory.folder)
    await memory.join_and_exchange("ben")
    assert [member.peer_id for member in memory.members("ben").live] == ["ann"]
    assert {end.reason for end in (await memory.stop()).values()} == {"signal"}
    assert 1 <= sum("must upgrade" in message for message in memory.messages) <= 2  # at most once per peer


def command_of(version: Version) -> list[str | Path]:
    """Return a `peer` command for a build that differs from this one only in its two version numbers."""
    code = f"""
import importlib.util, sys, peer
peer.__version__ = {version.release!r}
spec = importlib.util.find_spec("peer.net.version")
module = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
exec(spec.loader.get_source(spec.name).replace("PROTOCOL = {PROTOCOL}", "PROTOCOL = {version.protocol}"), vars(module))
from peer.cli.main import main
main()
"""
    return [sys.executable, "-P", "-c", code]


@pytest.mark.realtime
def test_a_swarm_is_upgraded_peer_by_peer_behind_an_older_bootstrap(swarm: ProcessSwarm) -> None:
    swarm.join("ann")
    swarm.join("ben")
    swarm.wait_for_exchanges("ann", "ben")
    link = swarm.events("ann", "start")[0]["link"]

    swarm.command = command_of(NEWER)
    swarm.stop("ann")
    swarm.join("ann")
    swarm.until(lambda: all("must upgrade" in swarm.log(name) for name in ("ann", "ben")))
    swarm.stop("ben")
    swarm.join("ben")
    swarm.wait_for_exchanges("ann", "ben")
    swarm.stop("ben")

    manifest = ("--run", str(swarm.run), "--bootstrap", swarm.bootstrap)
    for arguments in (
        ("join", link),
        ("export", str(swarm.folder / "out"), link),
        ("doctor", *manifest),
        ("run", "show", *manifest),
    ):
        done = run_peer(*arguments, "--home", swarm.folder / "late", status=3 if "show" in arguments else 1)
        assert_names_both(done.stdout + done.stderr, NEWER, command_for(NEWER))
    assert not swarm.events("late", "start")
