"""Exports of fine-tuned models find their base on other machines, and say where they fall short."""

import json
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file

from peer.errors import ConfigError
from peer.events import TaskInfo
from peer.lm.daemon.setup import set_up_training
from peer.lm.export.loading import load_model
from peer.lm.fine_tuning import define_fine_tuning
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm, hub
from peer.replica.state import hash_model, state_of
from peer.system.home import Home
from tests.lm.fake_huggingface_hub import FakeHub
from tests.lm.families import FAMILIES, read_tensors
from tests.lm.join_command import start
from tests.lm.trained_home import invoke, save_home
from tests.support.memory_swarm import CORPUS

pytestmark = pytest.mark.slow

BASE = Path("base")
ON_HUB = Path("hf:some/base")


@pytest.fixture(autouse=True)
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("huggingface_hub.constants.HF_ASSETS_CACHE", str(tmp_path / "assets"))


def train(run: Manifest, step: float = 0.02) -> Any:
    """Store a run in a home, with a model whose weights have all moved by about `step`, and return that model."""
    model = run.initial_model(BASE)
    generator = torch.Generator().manual_seed(0)
    for weight in causal_lm.trained_parameters(model).values():
        weight.data.add_(step * torch.randn(weight.shape, generator=generator))
    save_home(run, model)
    return model


def assert_same_logits(one: Any, other: Any) -> None:
    tokens = torch.arange(10, 34)[None]
    torch.testing.assert_close(one(input_ids=tokens).logits, other(input_ids=tokens).logits, rtol=0, atol=1e-4)


def continue_adapter(options: str) -> Any:
    """Return the model with which `peer join` starts."""
    config, run = start("next", f"{options} --data {CORPUS} --device cpu")
    trainer, *_ = set_up_training(config, run, Home("next"), TaskInfo())
    assert run.init_hash == hash_model(state_of(trainer.model, with_frozen=False))
    return trainer.model


def test_an_adapter_of_a_local_base_is_used_elsewhere_with_a_copy_of_that_base() -> None:
    FAMILIES["gemma3"].save(BASE)
    trained = train(define_fine_tuning(BASE, rank=4))
    invoke("export adapter --no-eval --home home")
    shutil.rmtree("assets")
    BASE.rename("copy")
    FAMILIES["gemma3_text"].save(Path("other"))
    commands = ["generate red --tokens 2 --model adapter", f"eval adapter --data {CORPUS} --tokens 64"]
    for command in (*commands, f"run new next.toml --init adapter --data {CORPUS} --home organizer"):
        with pytest.raises(ConfigError, match="add --base FOLDER"):
            invoke(command)
        with pytest.raises(ConfigError, match="not the run's base model"):
            invoke(f"{command} --base other")
        invoke(f"{command} --base copy")
    assert_same_logits(continue_adapter("--init adapter --base copy"), trained)


@pytest.mark.parametrize("rank", [4, None], ids=["lora", "all"])
def test_a_machine_without_the_base_fetches_it_from_the_hub(rank: int | None, fake_hub: FakeHub) -> None:
    shutil.copytree(FAMILIES["qwen3_5"].save(BASE), fake_hub.folder / "some/base")
    trained = train(define_fine_tuning(ON_HUB, rank=rank))
    for command in ("export whole --merge --float32", "export out"):
        for cache in ("assets", hub.local_folder(ON_HUB).parents[1]):
            shutil.rmtree(cache, ignore_errors=True)
        hub.local_folder.cache_clear()
        invoke(f"{command} --no-eval --home home")
    assert read_tensors(Path("whole")).keys() == read_tensors(BASE).keys()
    assert Path("whole/LICENSE").read_text() == (BASE / "LICENSE").read_text()
    assert_same_logits(FAMILIES["qwen3_5"].load(Path("whole")), trained)
    if rank:
        assert json.loads(Path("out/adapter_config.json").read_text())["base_model_name_or_path"] == "some/base"
        assert_same_logits(load_model(Path("out")).model, trained)
        assert_same_logits(continue_adapter("--init out"), trained)


def test_full_fine_tuning_is_exported_with_the_folder_that_it_started_from_unless_that_has_changed() -> None:
    FAMILIES["gemma3"].save(BASE)
    _, run = start("home", f"--init {BASE} --data {CORPUS}")
    train(run)
    invoke("export whole --no-eval --home home")
    assert read_tensors(Path("whole")).keys() == read_tensors(BASE).keys()
    shard = max(BASE.glob("*.safetensors"))
    shutil.copyfile(Path("whole", shard.name), shard)
    with pytest.raises(ConfigError, match="not the run's base model"):
        invoke(f"export refused --base {BASE} --no-eval --home home")
    invoke("export text --no-eval --home home")
    assert not any("vision" in name for name in read_tensors(Path("text")))


@pytest.mark.parametrize("options", ["", "--merge"])
def test_the_printed_code_loads_the_model_that_was_trained_in_4_bits(options: str) -> None:
    replace(FAMILIES["gemma3"], dtype=torch.float32).save(BASE)
    trained = train(define_fine_tuning(BASE, rank=4, load_in_4bit=True))
    printed = invoke(f"export out {options} --no-eval --home home")
    names: dict[str, Any] = {}
    exec("\n".join(line.strip() for line in printed.splitlines() if line.startswith("  ")), names)
    assert_same_logits(names["model"].train(), trained)


def test_a_tied_tensor_that_the_base_stores_twice_is_updated_twice() -> None:
    tensors = load_file(FAMILIES["llama3"].save(BASE) / "model.safetensors")
    tensors["lm_head.weight"] = tensors["model.embed_tokens.weight"]
    save_file({name: each.clone() for name, each in tensors.items()}, BASE / "model.safetensors", {"format": "pt"})
    trained = train(define_fine_tuning(BASE))
    invoke(f"export out --base {BASE} --no-eval --home home")
    assert read_tensors(Path("out"))["lm_head.weight"].equal(trained.lm_head.weight.bfloat16())


def test_a_config_that_the_run_has_changed_is_exported() -> None:
    config = json.loads((FAMILIES["qwen3"].save(BASE) / "config.json").read_text())
    Path("changed.json").write_text(json.dumps(config | {"rope_theta": 50.0}))
    trained = train(define_fine_tuning(BASE, "changed.json"))
    invoke(f"export out --base {BASE} --no-eval --home home")
    assert_same_logits(FAMILIES["qwen3"].load(Path("out")), trained)


@pytest.mark.parametrize(("step", "is_lost"), [(1e-2, False), (1e-5, True)])
def test_an_update_that_rounding_loses_causes_a_warning(step: float, is_lost: bool) -> None:
    FAMILIES["llama3"].save(BASE)
    train(define_fine_tuning(BASE), step)
    invoke(f"export out --base {BASE} --no-eval --home home")
    assert ("--float32" in Path("out/README.md").read_text()) == is_lost


def test_a_weight_that_overflows_the_dtype_of_the_base_is_refused() -> None:
    tensors = load_file(FAMILIES["qwen3"].save(BASE) / "model.safetensors")
    save_file({name: each.half() for name, each in tensors.items()}, BASE / "model.safetensors", {"format": "pt"})
    train(define_fine_tuning(BASE), 1e5)
    with pytest.raises(ConfigError, match="--float32"):
        invoke(f"export out --base {BASE} --no-eval --home home")
    assert not Path("out").exists()
