"""`peer run amend --data`, and what a run inherits from the one that it continues."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from peer.cli.run import command
from peer.errors import ConfigError, Unreachable
from peer.lm.daemon.config import Config
from peer.lm.daemon.run_data import MissingData, pin_phase, require_data, select_data
from peer.lm.export.model_folder import write_model
from peer.lm.export.model_source import ModelSource
from peer.lm.manifest import Manifest
from peer.lm.models.causal_lm import trained_parameters
from peer.replica.checkpoints import checkpoint_list
from peer.run.access import AccessList
from peer.run.amendment import Amendment, DataPhase
from peer.run.amendment_store import AmendmentStore
from peer.run.organizer import organizer_key, sign_and_save, with_data
from peer.system.home import Home
from tests.lm.fake_huggingface_hub import COMMIT, FakeHub, restart_client
from tests.lm.join_command import start
from tests.support.memory_swarm import CORPUS, MemorySwarm, tiny_run

RUN = tiny_run(rounds=40).with_corpus(["moby-dick"])


@pytest.fixture(autouse=True)
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> Manifest:
    """Return a run on old.txt, whose organizer's home is `ann`. The two texts have almost no character in common."""
    monkeypatch.chdir(tmp_path)
    inner = replace(RUN.inner, lr=getattr(request, "param", RUN.inner.lr))
    Path("t.toml").write_text(replace(RUN, inner=inner).to_toml())
    shutil.copy(CORPUS, "old.txt")
    Path("new.txt").write_text("".join(chr(0x4E00 + number % 61) for number in range(9000)), encoding="utf-8")
    Path("own.txt").write_text("x = x + 1\n" * 2000)
    return start("ann", "--run t.toml --data old.txt")[1]


def amend(*arguments: str) -> str:
    return CliRunner().invoke(command, ["amend", *arguments, "--home", "ann"], catch_exceptions=False).output


def stored(run: Manifest, name: str = "ann") -> AmendmentStore:
    return AmendmentStore(run, Home(name).amendment(run.run_id))


def change_data(run: Manifest, present: int, *sources: str) -> None:
    """Do what `amend` does, without the real clock and network."""
    store = stored(run)
    new = with_data(store.current, present, False, pin_phase(run, Home("ann"), sources))
    sign_and_save(store, replace(new, version=new.version + 1), organizer_key(Home("ann"), run))


def trained_on(run: Manifest, *data: str, name: str = "ben") -> list[str]:
    config = Config(home=Path(name), data=data)
    return [Path(each).name for each in select_data(config, run, stored(run).current.phases).train]


def test_copies_of_any_phase_follow_the_run_and_own_data_stays(run: Manifest) -> None:
    amend("--data", "old.txt@0.25", "--data", "new.txt")
    assert not any("/" in each for each in stored(run).current.corpus)
    assert (
        trained_on(run, "old.txt", name="ann") == trained_on(run, "new.txt", "old.txt") == ["old.txt@0.25", "new.txt"]
    )
    assert trained_on(run, "own.txt") == ["own.txt"]
    for data, lacks_corpus in [(("own.txt",), True), (("own.txt", "old.txt", "new.txt"), False)]:
        config = Config(home=Path("ben"), data=data)
        assert select_data(config, run, stored(run).current.phases).lacks_corpus == lacks_corpus
    with pytest.raises(MissingData, match=r"new\.txt"):
        trained_on(run, "old.txt")  # new.txt is in the working directory, but has not been given
    amend("--data", "moby-dick")
    assert trained_on(run) == trained_on(run, "old.txt") == trained_on(run, "new.txt") == ["moby-dick"]


@pytest.mark.parametrize("path", ["own.txt", "*.txt", "."])
def test_a_path_in_an_amendment_is_never_read(run: Manifest, path: str) -> None:
    phases = (DataPhase(1, (str(Path(path).absolute()),)),)
    with pytest.raises(MissingData):
        select_data(Config(home=Path("ben")), run, phases)
    data = select_data(Config(home=Path("ben"), data=("new.txt",)), run, phases)
    assert data.train == data.validation == ("new.txt",)


@pytest.fixture
def diary(fake_hub: FakeHub, monkeypatch: pytest.MonkeyPatch) -> str:
    """Return a dataset on the Hub, and log in."""
    (folder := fake_hub.folder / "ben" / "diary").mkdir(parents=True)
    shutil.copy("own.txt", folder / "train.txt")
    monkeypatch.setenv("HF_TOKEN", "hf_ben")
    return "hf:ben/diary"


@pytest.mark.parametrize("access", ["private", "gated"])
def test_an_amendment_reads_no_dataset_that_needs_the_members_token_unless_they_name_it(
    run: Manifest, fake_hub: FakeHub, diary: str, access: str
) -> None:
    fake_hub.dataset_access["ben/diary"] = access
    assert f"peer join --data {diary}" in amend("--data", diary)  # This also leaves a copy in the cache.
    phases = stored(run).current.phases
    restart_client()
    fake_hub.tokens.clear()
    with pytest.raises(MissingData, match=f"--data {diary}"):
        require_data(Config(home=Path("ben"), data=("old.txt",)), run, phases)
    data = select_data(Config(home=Path("ben"), data=("new.txt",)), run, phases)
    assert data.train == data.validation == ("new.txt",)
    assert {token for _, token in fake_hub.tokens} == {""}
    data = select_data(Config(home=Path("ben"), data=("old.txt", diary)), run, phases)
    assert data.train == data.corpus == (f"{diary}@{COMMIT}",)


def test_a_public_dataset_needs_no_consent_and_no_hub_for_a_restart(
    run: Manifest, fake_hub: FakeHub, diary: str
) -> None:
    phases = (DataPhase(1, (f"{diary}@{COMMIT}",)),)
    fake_hub.set_mode("failing")
    with pytest.raises(Unreachable):
        select_data(Config(home=Path("ben")), run, phases)
    for mode in ("up", "failing"):
        fake_hub.set_mode(mode)
        restart_client()
        assert select_data(Config(home=Path("ben")), run, phases).train == phases[0].corpus


@pytest.mark.parametrize("content", [None, b"", b"\0\xff" * 1000])
def test_unusable_data_is_not_signed(run: Manifest, content: bytes | None) -> None:
    if content is not None:
        Path("bad.txt").write_bytes(content)
    with pytest.raises(ConfigError, match=r"bad\.txt"):
        amend("--data", "bad.txt")
    assert not stored(run).current.phases


@pytest.mark.slow
@pytest.mark.virtual
async def test_peers_change_their_data_and_never_judge_a_model_on_the_earlier_one(
    run: Manifest, tmp_path: Path
) -> None:
    swarm = MemorySwarm(tmp_path, run)
    both = ("old.txt", "new.txt")
    swarm.join("ann", data=("old.txt",))
    for name in ("ben", "cat", "dan"):
        Home(name).create()
        shutil.copy(Home("ann").inputs, Home(name).inputs)
        swarm.join(name, data=("old.txt",))
    await swarm.train(8, "ann", "ben", "cat", "dan")
    await swarm.peers["ben"].stop()
    Home("cat").pause_file.touch()
    await swarm.until(lambda: swarm.events("cat", "pause"))

    present = swarm.peers["ann"].round
    change_data(run, present, "new.txt")
    with pytest.raises(MissingData, match=r"--data new\.txt"):
        await swarm.peers.pop("dan").result
    assert swarm.events("dan", "stop")[-1]["saved"]
    await swarm.peers["ann"].reach(present + 15)
    shutil.copy(Home("ann").inputs, Home("cat").inputs)
    Home("cat").pause_file.unlink()
    swarm.join("ben", data=both)
    swarm.join("dan", data=("new.txt",))
    assert {end.verdict for end in (await swarm.end()).values()} == {"one-model"}

    cursor = swarm.daemon("ann").trainer.cursor  # type: ignore[union-attr]
    assert {Path(each).name for each in cursor.places} == set(both)
    losses = {each["round"]: each["loss"] for each in swarm.events("ann", "round")}
    assert losses[present + 2] > losses[present] + 0.5  # The new text is unknown to the model.
    datasets = set()
    for name in ("ann", "ben", "cat", "dan"):
        assert all(each["replaced"] for each in swarm.events(name, "state-decision"))
        assert not {each["what"] for each in swarm.events(name, "alarm")} & {"loss-spike", "loss-explosion"}
        best = checkpoint_list.select(Home(name).path, "best")
        assert best.validation and best.round > present
        datasets.add(best.validation.dataset)
    assert len(datasets) == 1
    assert swarm.events("ben", "state-decision") and swarm.events("cat", "state-decision")


@pytest.mark.slow
@pytest.mark.virtual
@pytest.mark.parametrize("run", [0.02], indirect=True)  # At this rate, the model soon rules out the new text.
async def test_more_work_is_not_rejected_for_data_that_it_has_not_been_trained_on_yet(
    run: Manifest, tmp_path: Path
) -> None:
    swarm = MemorySwarm(tmp_path, run)
    await swarm.join("ben", data=("old.txt",), rounds=1, start_over=True)
    swarm.join("ann", data=("old.txt",), serve=True)
    await swarm.until(lambda: swarm.peers["ann"].phase == "serving")
    change_data(run, run.rounds, "new.txt")
    await swarm.until(lambda: swarm.members("ann").amendment.phases)
    shutil.copy(Home("ann").inputs, Home("ben").inputs)
    ending = swarm.join("ben", data=("old.txt",))
    await swarm.until(lambda: swarm.events("ben", "state-decision"))
    assert [each["reason"] for each in swarm.events("ben", "state-decision")] == ["final"]
    assert (await ending).verdict == "one-model"
    await swarm.stop()


@pytest.mark.slow
@pytest.mark.virtual
async def test_a_newcomer_does_not_need_the_data_of_an_earlier_phase(run: Manifest, tmp_path: Path) -> None:
    swarm = MemorySwarm(tmp_path, run)
    change_data(run, 0, "moby-dick")
    swarm.join("ann")
    await swarm.train(1, "ann")
    await swarm.join_and_exchange("ben")
    await swarm.stop()


@pytest.mark.slow
@pytest.mark.parametrize("parent", ["shared link", "invitation-only", "unknown"])
def test_a_continued_run_has_the_last_data_and_is_no_more_open_than_its_parent(run: Manifest, parent: str) -> None:
    access = AccessList(is_invitation_only=parent == "invitation-only")
    amendment = Amendment(3, access, phases=(DataPhase(5, ("moby-dick",)),))
    weights = trained_parameters(run.initial_model())
    write_model(ModelSource(weights, 9, "a test", amendment=amendment), run, Path("model"))
    manifest = Path("model/run.toml")
    assert Manifest.load(manifest).run_id == run.run_id
    assert "moby-dick" in Path("model/README.md").read_text()
    if parent == "unknown":
        manifest.write_text(replace(run, secret="").to_portable_toml())
    else:
        assert start("same", "--init model")[1].data.corpus == ("moby-dick",)
    joined = start("next", "--init model --data own.txt")[1]
    CliRunner().invoke(command, "new n.toml --init model --data own.txt --home new", catch_exceptions=False)
    for name, child in (("next", joined), ("new", Manifest.load(Path("n.toml")))):
        assert stored(child, name).current.access.is_invitation_only == (parent != "shared link")
