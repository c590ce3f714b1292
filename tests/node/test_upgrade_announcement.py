"""The organizer announces a version: the peers of other versions save and stop, and the server informs latecomers."""

import asyncio
import json
from dataclasses import replace
from pathlib import Path

import pytest

from peer import __version__
from peer.errors import ConfigError
from peer.net.identity import Identity
from peer.net.version import satisfies
from peer.run.amendment import Amendment, signed_content
from peer.run.amendment_store import AmendmentStore
from peer.run.organizer import draft_amendment, sign_and_save
from peer.system.home import Home
from peer.system.installation import Installation
from tests.node.auxiliary_swarm import RUN, SERVERS, AuxiliarySwarm
from tests.support.memory_swarm import saved_state

KEY = Identity(bytes(32))
NEXT = "77.1.0"
SERVER = SERVERS[0]


def announce(swarm: AuxiliarySwarm, name: str, release: str) -> None:
    store = AmendmentStore(swarm.run, Home(swarm.folder / name).amendment(swarm.run.run_id))
    sign_and_save(store, replace(store.current, version=store.current.version + 1, release=release), KEY)


def start(swarm: AuxiliarySwarm, name: str) -> None:
    """Start a member that exchanges little, on a connection where no frame holds up an answer for many seconds."""
    swarm._start(name, lambda each: swarm._train(name, each, False), 1e6, {"max_upload": swarm.upload})


async def expect_stop(swarm: AuxiliarySwarm, name: str) -> None:
    with pytest.raises(ConfigError) as caught:
        await asyncio.wait_for(swarm.peers.pop(name).result, 60)
    assert str(caught.value).endswith(Installation.detect().release_command(NEXT))
    assert swarm.events(name, "stop")[-1]["saved"]


@pytest.mark.parametrize(
    ("release", "needed", "expected"),
    [
        ("0.10.0", "0.10.0", True),
        ("0.10.12", "0.10.2", True),
        ("0.10.1", "0.10.2", False),
        ("0.11.0", "0.10.0", False),
        ("0.9.0", "0.10.0", False),
        ("", "0.10.0", False),
        ("0.10.0", "next", False),
    ],
)
def test_only_later_patches_satisfy_an_announcement(release: str, needed: str, expected: bool) -> None:
    assert satisfies(release, needed) is expected


@pytest.mark.parametrize(
    "terms", [{"rounds": {"at_least": 5}, "access": 7}, {"rounds": 5, "a_later_term": 1}], ids=["changed", "added"]
)
def test_an_announcement_is_read_among_unknown_terms_and_those_are_never_signed_away(
    tmp_path: Path, terms: dict[str, object]
) -> None:
    run = RUN.sign(KEY)
    update = Amendment(5).to_wire()
    update.terms = json.dumps(terms | {"release": NEXT}).encode()
    update.signature = KEY.sign(signed_content(run.run_id, update))
    store = AmendmentStore(run, tmp_path / "amendment")
    assert store.merge(update)
    store.save()
    restored = AmendmentStore(run, tmp_path / "amendment").current
    assert restored.needs_other_release
    with pytest.raises(ConfigError, match=NEXT):
        draft_amendment(run, restored, confirmed=True, start_over=False)


def test_a_release_that_is_a_command_cannot_be_signed() -> None:
    assert not AmendmentStore(RUN.sign(KEY)).sign(Amendment(5, release="1.0.0; echo"), KEY)


@pytest.mark.virtual
@pytest.mark.parametrize("count", [2, pytest.param(30, marks=pytest.mark.slow)])
async def test_all_members_save_and_stop_and_continue_once_they_are_upgraded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, count: int
) -> None:
    swarm = AuxiliarySwarm(tmp_path, sweep_s=400.0)
    names = [f"member-{index}" for index in range(count)]
    for name in names:
        start(swarm, name)
    await swarm.train(1, *names)
    announce(swarm, names[0], __version__)
    await swarm.train(1, *names)
    announce(swarm, names[0], NEXT)
    steps = {name: swarm.node(name).replica.state.step for name in names}
    await asyncio.gather(*(expect_stop(swarm, name) for name in names))
    assert all(saved_state(swarm, name).step >= steps[name] for name in names)

    rounds = len(swarm.events(names[0], "round"))
    start(swarm, names[0])
    await expect_stop(swarm, names[0])
    assert len(swarm.events(names[0], "round")) == rounds

    monkeypatch.setattr("peer.run.amendment.__version__", NEXT)
    for name in names[:2]:
        start(swarm, name)
    await swarm.train(1, *names[:2])
    assert swarm.events(names[0], "round")[-1]["round"] > rounds
    await swarm.stop()


@pytest.mark.virtual
async def test_a_server_pauses_tells_an_absent_member_and_resumes_if_the_announcement_is_taken_back(
    tmp_path: Path,
) -> None:
    swarm = AuxiliarySwarm(tmp_path)
    present, absent = swarm.start_members(2)
    swarm.start_server()
    await swarm.train(2, present, absent, SERVER)
    await swarm.peers[absent].stop()
    announce(swarm, present, NEXT)
    await expect_stop(swarm, present)
    await asyncio.sleep(120)
    assert [each["reason"] for each in swarm.events(SERVER, "pause")] == ["version"]
    assert saved_state(swarm, SERVER).round >= 2

    starts = len(swarm.events(absent, "start"))
    start(swarm, absent)
    await expect_stop(swarm, absent)
    assert len(swarm.events(absent, "start")) == starts

    announce(swarm, SERVER, __version__)
    await swarm.until(lambda: swarm.events(SERVER, "resume"))
    start(swarm, absent)
    await swarm.train(2, absent, SERVER)
    await swarm.stop()
