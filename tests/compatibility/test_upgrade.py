"""The homes that earlier releases have written open whole: they resume, serve, roll back and export."""

import asyncio
import itertools
import math
import re
import shlex
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import click
import pytest
import torch
from click.testing import CliRunner
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM

from peer.cli.main import group
from peer.lm.manifest import Manifest, load_run
from peer.monitoring.status import read_status
from peer.net.dht import ARCHIVE_FILE, open_record, read_archive
from peer.net.join_link import JoinLink
from peer.replica.checkpoints import checkpoint, checkpoint_list
from peer.replica.state import State
from peer.run.amendment_store import AmendmentStore
from peer.run.definition import Run
from peer.run.invitations import invite
from peer.simulation.virtual_runtime import VirtualProcess
from peer.system import runtime
from peer.system.home import Home
from peer.system.migrations import RETIRED_KEYS
from tests.compatibility.homes import programs
from tests.compatibility.homes.contents import read_home
from tests.compatibility.homes.programs import EXTENDED_ROUNDS, ROLES, ROUNDS, Program, Team, peer_join
from tests.compatibility.homes.releases import RELEASES, read_files, unpack
from tests.compatibility.homes.write import JOB_STEPS, STATES, job_command, roll_back
from tests.support.memory_swarm import MemorySwarm, VirtualPeer

KINDS = ("daemon", "script")
WITH_PROCESSES = [each for each in RELEASES if each != "0.7.0"]
Release = dict[str, Any]


@pytest.fixture(params=RELEASES)
def release(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Release:
    """Unpack the homes of a release into the current folder."""
    monkeypatch.chdir(tmp_path)
    return unpack(request.param, tmp_path)


def peer_command(*arguments: str | Path) -> str:
    result = CliRunner().invoke(group, list(map(str, arguments)), catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


def latest_state(home: Path) -> State:
    loaded = checkpoint.load(home, load_run(Home(home).manifest).run_id)
    assert loaded is not None and not loaded.warnings
    return loaded.state


def assert_equal_tensors(actual: Any, expected: Any) -> None:
    torch.testing.assert_close(dict(actual), dict(expected), rtol=0, atol=0)


# ---------------------------------------------------------------- contents


def find_losses(now: Any, then: Any, path: str = "") -> Iterator[str]:
    """Yield the values that a release has read from a home, but that today's code does not. It may read more."""
    if isinstance(then, dict) and isinstance(now, dict):
        for key, value in then.items():
            if f"{path}.{key}".removeprefix(".run.") not in ("implied", *RETIRED_KEYS):
                yield from find_losses(now.get(key, "missing"), value, f"{path}.{key}")
    elif now != then:
        yield f"{path} was {then!r:.80} and is now {now!r:.80}"


def drop_projections(contents: dict[str, Any]) -> None:
    """Before 0.9.0, they included running statistics. A vote on them would reject the very model that it is for."""
    for saved in contents["checkpoints"].values():
        saved["origin"] = []
        for voter in saved.get("quorum", {}).get("voters", {}).values():
            voter |= {"fingerprint": None, "stage": "training" if voter["stage"] == "training" else "ended"}


@pytest.mark.slow
def test_all_that_a_release_has_read_from_its_homes_is_read_before_and_after_their_migration(release: Release) -> None:
    for name, then in release["homes"].items():
        home = Home(name)
        if release["version"] in ("0.7.0", "0.8.0") and name.startswith(("script/", "unorganized")):
            drop_projections(then)
        stored = read_files(home.path)
        assert list(find_losses(read_home(home.path), then)) == [], name
        assert checkpoint_list.unreadable_paths(home.path) == []
        assert read_files(home.path) == stored
        with home.lock():
            assert list(find_losses(read_home(home.path), then)) == [], name


def test_the_homes_are_in_all_roles_and_states_and_have_voters_that_have_finished(release: Release) -> None:
    assert {f"{kind}/{state}/{role}" for kind in KINDS for state in STATES for role in ROLES} < release["homes"].keys()
    for kind, role in itertools.product(KINDS, ("organizer", "member")):
        saved = release["homes"][f"{kind}/extended/{role}"]["checkpoints"].values()
        assert ROUNDS < max(each["round"] for each in saved) < EXTENDED_ROUNDS
    stages = {
        voter["stage"]
        for name, home in release["homes"].items()
        if name.startswith("daemon/")
        for saved in home["checkpoints"].values()
        for voter in saved.get("quorum", {}).get("voters", {}).values()
    }
    # Before 0.9.0, a vote preceded the success, and the members of these homes have saved only each other's votes.
    assert {"training", "unconfirmed" if release["version"] in ("0.7.0", "0.8.0") else "final"} <= stages


@pytest.mark.parametrize("kind", KINDS)
def test_the_status_of_an_old_home_is_that_of_its_last_run(release: Release, kind: str) -> None:
    for role in ("organizer", "member"):
        status = read_status(Home(f"{kind}/finished/{role}"))
        assert (status.state, status.round) == ("finished", ROUNDS)
        assert status.run_id == release["homes"][f"{kind}/finished/{role}"]["run_id"]


@pytest.mark.parametrize("release", WITH_PROCESSES, indirect=True)
def test_a_bootstrap_node_keeps_its_archive_of_signed_records(release: Release) -> None:
    home = Home("bootstrap")
    before = read_archive(home.path / ARCHIVE_FILE)
    with home.lock():
        assert read_archive(home.path / ARCHIVE_FILE) == before
    (record,) = map(open_record, before)  # This verifies the signature.
    script = release["homes"]["connected"]
    assert (record.run_id, record.peer_id) == (script["run_id"], script["keys"]["identity.key"])


# ---------------------------------------------------------------- resuming, serving and rolling back


@asynccontextmanager
async def open_team(release: Release, kind: str, state: str) -> AsyncIterator[Team]:
    await asyncio.sleep(release["time_s"] - runtime.time())
    with ExitStack() as resources:
        team = Team(kind, Path(kind, state), resources)
        yield team
        await team.stop()


def invite_again(team: Team, name: str) -> JoinLink:
    """Return the link that `peer run invite` now prints for somebody whom the release has invited."""
    organizer = Home(team.folder / "organizer")
    run = load_run(organizer.manifest)
    access = AmendmentStore(run, organizer.amendment(run.run_id)).current.access
    unchanged, links = invite(access, run, organizer, [name])
    assert unchanged == access
    return links[name]


def member_link(release: Release, team: Team) -> str:
    """Return the link with which the member has first started. Those of 0.7.0 must be replaced."""
    return str(invite_again(team, "member") if release["version"] == "0.7.0" else release["links"][team.kind])


async def run_to_end(release: Release, team: Team) -> list[VirtualPeer]:
    """Start all peers with the commands that have first started them, and return those that train once they exit."""
    members = await team.start_all(member_link(release, team))
    await asyncio.gather(*(each.result for each in members))
    return members


@pytest.mark.slow
@pytest.mark.virtual
@pytest.mark.parametrize(("state", "last_round"), [("training", ROUNDS), ("extended", EXTENDED_ROUNDS)])
@pytest.mark.parametrize("kind", KINDS)
async def test_an_unfinished_run_trains_on_to_one_model(
    release: Release, kind: str, state: str, last_round: int
) -> None:
    async with open_team(release, kind, state) as team:
        before = {role: latest_state(team.folder / role) for role in ROLES}
        members = await run_to_end(release, team)
    for each in members:
        saved, earlier = latest_state(each.home.path), before[each.name]
        assert (each.verdict, saved.round, saved.init_hash) == ("one-model", last_round, earlier.init_hash)
        assert 0 < saved.step - earlier.step <= 4 * (last_round - earlier.round)
        assert saved.tokens > max(other.tokens for other in before.values())
        assert each.events("exchange")
    assert team.events("server", "start")[0]["round"] == before["server"].round


@pytest.mark.virtual
@pytest.mark.parametrize("kind", ["script", pytest.param("daemon", marks=pytest.mark.slow)])
async def test_a_finished_run_succeeds_again_without_training(release: Release, kind: str) -> None:
    async with open_team(release, kind, "finished") as team:
        before = {role: latest_state(team.folder / role) for role in ROLES}
        members = await run_to_end(release, team)
    for each in members:
        saved = latest_state(each.home.path)
        assert (each.verdict, saved.step) == ("one-model", before[each.name].step)
        if release["version"] != "0.7.0":  # It stored no verdict, so its members average once more.
            assert_equal_tensors(saved.weights, before[each.name].weights)


@pytest.mark.slow
@pytest.mark.virtual
@pytest.mark.parametrize("role", ROLES)
@pytest.mark.parametrize("kind", KINDS)
async def test_a_home_alone_serves_the_final_model_to_a_friend_who_was_invited_before_the_upgrade(
    release: Release, kind: str, role: str
) -> None:
    async with open_team(release, kind, "finished") as team:
        link = invite_again(team, "absent friend")
        final = latest_state(team.folder / role)
        donor = team.start(role, member_link(release, team) if role == "member" else "", serve=True)
        await donor.until(lambda: donor.events("start"))
        team.admit("friend", link)
        friend = team.start("friend", str(link))
        await friend.result
    received = latest_state(friend.home.path)
    assert (received.round, received.tokens, received.step) == (final.round, final.tokens, 0)
    torch.testing.assert_close(received.weights, final.weights, rtol=0, atol=2e-3)


@pytest.mark.slow
@pytest.mark.virtual
@pytest.mark.parametrize("state", ["finished", "rolled-back"])
@pytest.mark.parametrize("kind", KINDS)
async def test_all_peers_roll_back_to_an_old_checkpoint(release: Release, kind: str, state: str) -> None:
    """The rollback is signed after the upgrade, or was signed before it."""
    async with open_team(release, kind, state) as team:
        home = Home(team.folder / "organizer")
        if state == "finished":
            roll_back(home)
        run = load_run(home.manifest)
        rollback = AmendmentStore(run, home.amendment(run.run_id)).current.rollback
        assert rollback is not None and rollback.round < ROUNDS
        members = await run_to_end(release, team)
    assert {latest_state(team.folder / role).generation for role in ROLES} == {rollback.generation}
    assert [each.verdict for each in members] == ["one-model"] * 2
    assert rollback.round + 1 in [each["round"] for each in members[0].events("round")]


@pytest.mark.slow
@pytest.mark.parametrize("state", ["training", "finished", "extended"])
def test_the_model_of_an_old_home_is_exported(release: Release, state: str) -> None:
    for role in ROLES:
        home = Path("daemon", state, role)
        peer_command("export", f"model-{role}", "--home", home, "--checkpoint", "latest")
        model = AutoModelForCausalLM.from_pretrained(f"model-{role}")
        exported = {f"weights/{name}": weight.detach() for name, weight in model.named_parameters()}
        assert_equal_tensors(exported, load_file(checkpoint_list.select(home, "latest").path / "weights.safetensors"))


@pytest.mark.slow
@pytest.mark.virtual
async def test_a_fine_tuning_run_trains_on_and_exports_its_adapter(release: Release) -> None:
    await asyncio.sleep(release["time_s"] - runtime.time())
    before = latest_state(Path("lora"))
    with programs.fine_tune() as tuner:
        await tuner.reach(before.round + 1)
        await tuner.stop()
    saved = latest_state(Path("lora"))
    assert tuner.swarm.run.run_id == release["homes"]["lora"]["run_id"]
    assert [each["round"] for each in tuner.events("round")] == [before.round + 1]
    assert saved.extra["data"]["places"].keys() == before.extra["data"]["places"].keys()
    peer_command("export", "adapter", "--home", "lora", "--checkpoint", "latest")
    exported = load_file("adapter/adapter_model.safetensors")
    assert sorted(each.tolist() for each in exported.values()) == sorted(
        each.tolist() for each in saved.weights.values()
    )


@pytest.mark.realtime
@pytest.mark.parametrize("release", WITH_PROCESSES, indirect=True)
def test_a_job_resumes_with_the_state_of_each_rank(release: Release) -> None:
    output = subprocess.check_output(job_command("job", 1), text=True)
    assert sorted(output.splitlines()) == [f"rank 0 has {JOB_STEPS}", f"rank 1 has {2 * JOB_STEPS}"]
    assert latest_state(Path("job")).step == JOB_STEPS + 1


# ---------------------------------------------------------------- the same program defines the same run


def test_a_preset_resumes_its_home_even_if_the_preset_has_changed(release: Release) -> None:
    with peer_join(Home("preset"), model="gpt-nano") as run:
        assert run.run_id == release["homes"]["preset"]["run_id"]


@pytest.mark.parametrize("release", RELEASES[-1:], indirect=True)
def test_new_homes_join_the_runs_without_an_organizer_of_the_last_release(release: Release) -> None:
    """A new field of a definition must default to None. See `peer.run.definition`."""
    assert Manifest.preset("gpt-nano").run_id == release["homes"]["preset"]["run_id"]
    assert programs.script_run().run_id == release["homes"]["unorganized"]["run_id"]


@pytest.mark.virtual
async def test_a_script_without_an_organizer_resumes(release: Release) -> None:
    before = latest_state(Path("unorganized"))
    world = MemorySwarm(Path(), programs.script_run())
    script = Program(world, "unorganized", world.run, programs.train, organize=False)
    assert await script.result
    assert script.swarm.run.run_id == release["homes"]["unorganized"]["run_id"]
    assert script.events("round")[0]["round"] == before.round + 1


@pytest.mark.virtual
@pytest.mark.parametrize("user", ["readme", pytest.param("newcomer", marks=pytest.mark.slow)])
async def test_the_script_of_an_old_readme_runs_unchanged(release: Release, user: str) -> None:
    """One user has interrupted it in that release, and the other one starts it now."""
    await asyncio.sleep(release["time_s"] - runtime.time())
    world = MemorySwarm(Path(user), programs.script_run())
    home = Home(world.folder / "my-net")
    done = latest_state(home.path).round if user == "readme" else 0
    assert done > 0 or user == "newcomer"
    began_s = runtime.time()
    await VirtualProcess(user).start_thread(lambda: programs.run_readme(Path("README.md"), world, math.inf))
    run = Run.load(home.manifest)
    assert (read_status(home).state, latest_state(home.path).round) == ("finished", run.rounds)
    assert runtime.time() - began_s == pytest.approx((run.rounds - done) * (run.round_seconds or 0), abs=15)


def test_the_commands_of_an_old_readme_still_exist_with_their_options(release: Release) -> None:
    lines = re.findall(r"^\$ peer (.*)", Path("README.md").read_text(), re.MULTILINE)
    assert len(lines) >= 8
    for name, *arguments in (shlex.split(line, comments=True) for line in lines):
        command = group.get_command(click.Context(group), name)
        assert command is not None
        command.make_context(name, arguments)
