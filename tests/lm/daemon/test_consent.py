"""What somebody else names is not read with a member's token or from a member's disk, unless the member names it."""

import json
import logging
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from peer import create_run
from peer.errors import ConfigError
from peer.lm.daemon import startup
from peer.lm.daemon.config import Config, RunInputs
from peer.lm.daemon.download import download_base
from peer.lm.daemon.hub_wait import wait_for_datasets
from peer.lm.daemon.run_data import MissingData, require_data, select_data, with_validation_data
from peer.lm.export.model_folder import write_hf_folder, write_model
from peer.lm.export.model_source import ModelSource
from peer.lm.fine_tuning import define_fine_tuning
from peer.lm.manifest import Manifest
from peer.lm.models import adapter_files, causal_lm, hub
from peer.lm.models.tokenizer import load_tokenizer
from peer.run.amendment import DataPhase
from peer.system.home import Home
from tests.lm.fake_huggingface_hub import COMMIT, FakeHub, restart_client
from tests.lm.join_command import start
from tests.support.memory_swarm import CORPUS, MemorySwarm, tiny_run

RUN = tiny_run().with_corpus(["moby-dick"])
DIARY, LETTERS, NEWS = (f"hf:ben/{name}@{COMMIT}" for name in ("diary", "letters", "news"))


@pytest.fixture(autouse=True)
def machine(fake_hub: FakeHub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Log in to a Hub on which only `NEWS` is public."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_TOKEN", "hf_ben")
    hub.is_public.cache_clear()
    shutil.copy(CORPUS, "own.txt")
    for name in ("diary", "letters", "news"):
        (folder := fake_hub.folder / "ben" / name).mkdir(parents=True)
        shutil.copy(CORPUS, folder / "train.txt")
    fake_hub.dataset_access = {"ben/diary": "private", "ben/letters": "private"}


def publish(*corpus: str, run: Manifest = RUN) -> Manifest:
    """Write run.toml, signed by `ann`."""
    run = create_run(run.with_corpus(corpus), "ann")
    Path("run.toml").write_text(run.to_toml())
    return run


def refusal(name: str, arguments: str = "", before: str = "peer join ") -> str:
    """Return the options that the refusal to start advises."""
    with pytest.raises(ConfigError) as caught:
        start(name, arguments)
    assert before in str(caught.value)
    return str(caught.value).partition(before)[2]


def sent_tokens(fake_hub: FakeHub) -> set[str]:
    return {token for _, token in fake_hub.tokens if token}


@pytest.mark.parametrize("access", ["private", "gated"])
@pytest.mark.parametrize("is_signed", [True, False])
def test_a_restricted_corpus_is_read_once_the_member_has_named_it(
    fake_hub: FakeHub, access: str, is_signed: bool
) -> None:
    fake_hub.dataset_access["ben/diary"] = access
    run = publish(DIARY) if is_signed else RUN.with_corpus([DIARY])
    Home("ben").create()
    run.store(Home("ben"))  # As a join link does.
    advice = refusal("ben")
    assert access == "gated" or not sent_tokens(fake_hub)  # Anybody may list the files of a gated dataset.
    assert ("datasets", "Bearer hf_ben") not in fake_hub.tokens
    assert select_data(*start("ben", advice)).corpus == (DIARY,)
    fake_hub.set_mode("failing")
    restart_client()
    data = select_data(*start("ben"))  # The command of `peer service`.
    assert data.train == data.corpus == (DIARY,)
    fake_hub.set_mode("up")
    assert refusal("ben", "--forget data") == advice


def test_only_the_organizer_sends_a_token_for_the_corpus_of_a_manifest_file(fake_hub: FakeHub) -> None:
    publish(DIARY)
    wait_for_datasets(Config.load({"home": "ben", "run": "run.toml"}))
    assert "--data hf:ben/diary" in refusal("ben", "--run run.toml")
    assert not sent_tokens(fake_hub)
    for arguments in ("--run run.toml", ""):
        assert select_data(*start("ann", arguments)).train == (DIARY,)


def test_a_private_corpus_is_no_validation_set_of_a_member_or_an_export(fake_hub: FakeHub) -> None:
    run = publish(DIARY)
    data = select_data(*start("ben", "--run run.toml --data own.txt"))
    assert data.validation == ("own.txt",)
    assert with_validation_data(run, Path("ben")).data.paths == [str(Path("own.txt").absolute())]
    with pytest.raises(MissingData):
        with_validation_data(run, Path("nowhere"))
    assert not sent_tokens(fake_hub)


def test_consent_keeps_the_mixture_and_covers_nothing_else() -> None:
    run = publish(f"{DIARY}@3", NEWS, "moby-dick")
    config, _ = start("ben", refusal("ben", "--run run.toml"))
    assert select_data(config, run).train == run.data.corpus
    for other in (LETTERS, f"{DIARY}:drafts"):
        phases = (DataPhase(1, (DIARY, other)),)
        with pytest.raises(MissingData) as caught:
            require_data(config, run, phases)
        agreed, _ = start("ben", str(caught.value).partition("peer join ")[2])
        assert select_data(agreed, run, phases).train == (DIARY, other)
    other_commit = (f"hf:ben/diary@{'f' * 40}",)
    assert select_data(replace(config, data=other_commit), run).validation == other_commit


def test_a_copy_of_the_runs_file_is_no_consent_to_its_dataset() -> None:
    Path("t.toml").write_text(RUN.to_toml())
    start("ann", "--run t.toml --data own.txt --data hf:ben/diary")
    data = select_data(*start("ben", refusal("ben", "--run ann/run.toml --data own.txt")))
    assert data.train == data.corpus and DIARY in data.train


@pytest.mark.parametrize("access", ["public", "auto"])
def test_a_dataset_that_anybody_can_get_is_confirmed_once(
    fake_hub: FakeHub, monkeypatch: pytest.MonkeyPatch, access: str
) -> None:
    class RestoreHub(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            fake_hub.set_mode("up")

    fake_hub.dataset_access["ben/news"] = access
    publish(NEWS)
    monkeypatch.setattr(startup, "HUB_RETRY_S", 0.0)
    fake_hub.set_mode("failing")
    logging.getLogger("peer").addHandler(RestoreHub(logging.WARNING))
    config, run = start("ben", "--run run.toml")
    assert fake_hub.mode == "up"
    fake_hub.set_mode("failing")
    restart_client()
    assert select_data(config, run).train == (NEWS,)


@pytest.mark.slow
@pytest.mark.virtual
async def test_a_home_that_has_trained_without_consent_resumes_once_it_is_given(tmp_path: Path) -> None:
    run = publish(DIARY, run=replace(RUN, rounds=1000))
    start("ben", "--run run.toml --data hf:ben/diary")
    swarm = MemorySwarm(tmp_path, run)
    swarm.join("ben", data=("hf:ben/diary",))
    await swarm.train(2, "ben")
    await swarm.stop()
    Home("ben").config.unlink()  # An earlier release did not need the option.
    config, _ = start("ben", refusal("ben"))
    swarm.join("ben", data=config.data)
    await swarm.train(1, "ben")
    await swarm.stop()
    assert swarm.events("ben", "start")[-1]["round"] >= 2


def test_a_path_in_a_signed_manifest_is_read_only_if_the_member_names_it() -> None:
    path = str(Path("own.txt").absolute())
    publish(path)
    Path("other.txt").write_text("x = x + 1\n" * 2000)
    refusal("ben", "--run run.toml --data other.txt", "add ")
    advice = refusal("ben", "--run run.toml", "add ")
    assert not RunInputs.load(Home("ben")).fingerprints
    for name, arguments in [("ben", f"--run run.toml {advice}"), ("ben", ""), ("ann", "--run run.toml")]:
        assert select_data(*start(name, arguments)).train == (path,)


def test_an_exported_model_does_not_choose_private_data_for_a_new_run(fake_hub: FakeHub) -> None:
    run = publish(DIARY)
    weights = causal_lm.trained_parameters(causal_lm.build_model(run.config, 1))
    write_model(ModelSource(weights, 1, "a checkpoint"), run, fake_hub.folder / "ann" / "model")
    advice = refusal("ben", "--init hf:ann/model", "add ")
    assert ("datasets", "Bearer hf_ben") not in fake_hub.tokens
    assert start("ben", f"--init hf:ann/model {advice}")[1].data.corpus == (DIARY,)


@pytest.fixture
def lora_run(fake_hub: FakeHub) -> Manifest:
    """Return a run on hf:ben/model, which is then in the Hugging Face cache."""
    weights = causal_lm.build_model(RUN.config, 7).state_dict()
    write_hf_folder(weights, RUN.config, load_tokenizer("bytes"), fake_hub.folder / "ben" / "model")
    run = define_fine_tuning(Path("hf:ben/model"), rank=4, serve_base=False)
    hub.local_folder.cache_clear()
    fake_hub.tokens.clear()
    return publish("moby-dick", run=replace(run, tokens=10**6))


def test_a_base_model_may_be_gated_but_a_private_one_must_be_named(fake_hub: FakeHub, lora_run: Manifest) -> None:
    fake_hub.model_access = "private"
    advice = refusal("ben", "--run run.toml", "add ").partition(" to ")[0]
    assert not sent_tokens(fake_hub)
    config, run = start("ben", f"--run run.toml {advice}")
    run.initial_model(config.init)
    start("ben")
    for access, home in [("private", Home("ann")), ("gated", None)]:
        shutil.rmtree(lora_run.base_cache)
        hub.local_folder.cache_clear()
        fake_hub.model_access = access
        fake_hub.tokens.clear()
        download_base(lora_run, Config(), home)
        assert sent_tokens(fake_hub)


@pytest.mark.parametrize("is_local", [True, False])
def test_an_adapter_from_the_hub_does_not_choose_a_private_base_model(
    fake_hub: FakeHub, lora_run: Manifest, is_local: bool
) -> None:
    assert lora_run.lora
    model = lora_run.initial_model()
    (folder := fake_hub.folder / "ann" / "adapter").mkdir(parents=True)
    weights = causal_lm.trained_parameters(model)
    adapter_files.write_adapter(folder, weights, model, lora_run.config, lora_run.lora, lora_run.base_cache)
    base = str(fake_hub.folder / "ben" / "model") if is_local else "ben/model"
    settings = folder / "adapter_config.json"
    settings.write_text(json.dumps(json.loads(settings.read_text()) | {"base_model_name_or_path": base}))
    fake_hub.model_access = "private"
    hub.local_folder.cache_clear()
    for name, option in {"ben": "--data own.txt", "cat": "--run run.toml"}.items():
        options = f"--init hf:ann/adapter {option}"
        assert start(name, f"{options} {refusal(name, options, 'add ')}")[1].lora
