"""Adapters travel between TRL, peft, the Hub and a swarm. The oracle is always what peft computes."""

import json
import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import datasets
import peft
import pytest
import torch
from huggingface_hub import ModelCard
from markdown_it import MarkdownIt
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM, AutoTokenizer
from trl import SFTConfig, SFTTrainer

from peer.errors import ConfigError, Unreachable
from peer.lm.daemon.config import Config
from peer.lm.daemon.run_choice import choose_run
from peer.lm.export.loading import load_model
from peer.lm.fine_tuning import define_fine_tuning
from peer.lm.manifest import Manifest
from peer.lm.models import hub
from peer.lm.models.packing import token_ids
from peer.lm.training.evaluation import general_sample
from tests.lm.chat_templates import template, turns
from tests.lm.export.test_fine_tuned import BASE, assert_same_logits, continue_adapter, train
from tests.lm.fake_huggingface_hub import COMMIT, FakeHub
from tests.lm.families import FAMILIES
from tests.lm.join_command import start
from tests.lm.trained_home import invoke, save_home
from tests.support.memory_swarm import CORPUS, MemorySwarm
from tests.support.messages import collect_messages

pytestmark = pytest.mark.slow

ADAPTER = Path("adapter")
OWN_TEMPLATE = template("m.role + ' says ' + m.content + '<|im_end|>'", "'assistant says '")


@pytest.fixture(autouse=True)
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("huggingface_hub.constants.HF_ASSETS_CACHE", str(tmp_path / "assets"))


def save_base(family: str = "qwen3", folder: Path = BASE) -> Any:
    return AutoModelForCausalLM.from_pretrained(FAMILIES[family].save(folder), dtype=torch.float32)


def save_adapter(model: Any, config: Any = None, trained: str = "", **settings: Any) -> Any:
    """Save an adapter of which only the layers whose names contain `trained` have an effect."""
    config = config or peft.LoraConfig(**{"r": 2, "target_modules": ["q_proj", "v_proj"]} | settings)
    adapted = peft.get_peft_model(model, config)
    generator = torch.Generator().manual_seed(0)
    for name, weight in adapted.named_parameters():
        if weight.requires_grad and trained in name:
            weight.data.normal_(0, 0.05, generator=generator)
    adapted.save_pretrained(str(ADAPTER))
    return adapted.eval()


def edit_json(path: Path, **changes: Any) -> None:
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))


def write_chats(name: str, answer: str) -> list[dict[str, Any]]:
    rows = [{"messages": turns(f"fish {number}", answer)} for number in range(30)]
    Path(name).write_text("".join(json.dumps(each) + "\n" for each in rows))
    return rows


def load_with_peft(adapter: str) -> Any:
    return peft.AutoPeftModelForCausalLM.from_pretrained(adapter, dtype=torch.float32).eval()


def answer(adapter: str, question: str) -> str:
    """Return the greedy answer of an adapter, as peft and transformers compute it."""
    tokenizer: Any = AutoTokenizer.from_pretrained(adapter)
    prompt = tokenizer.apply_chat_template(turns(question), add_generation_prompt=True, return_tensors="pt")
    tokens = load_with_peft(adapter).generate(**prompt, max_new_tokens=6, do_sample=False)
    return str(tokenizer.decode(tokens[0, prompt["input_ids"].shape[1] :], skip_special_tokens=True))


def general_loss(model: Any, run: Manifest) -> float:
    windows = torch.from_numpy(general_sample(run.load_tokenizer(), run.data.sequence_length))
    with torch.no_grad():
        return float(model(input_ids=windows, labels=windows).loss)


# ---------------------------------------------------------------- there and back


@pytest.mark.filterwarnings("ignore:::(trl|peft|datasets|dill)")
@pytest.mark.virtual
async def test_an_adapter_of_trl_is_continued_in_a_swarm_and_published(fake_hub: FakeHub) -> None:
    base = save_base(folder=fake_hub.folder / "some/base")
    Path("own.jinja").write_text(OWN_TEMPLATE)
    settings: Any = {"max_steps": 30, "save_steps": 30, "learning_rate": 0.02, "use_cpu": True, "bf16": False}
    trainer = SFTTrainer(
        "some/base",
        SFTConfig("trl", chat_template_path="own.jinja", disable_tqdm=True, **settings),
        train_dataset=datasets.Dataset.from_list(write_chats("trl.jsonl", "red")),
        peft_config=peft.LoraConfig(r=4, lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM"),
    )
    trainer.train()
    saved = "trl/checkpoint-30"
    with pytest.raises(ConfigError, match=saved):
        invoke("generate fish --model trl")
    shutil.copytree(saved, fake_hub.folder / "some/trl")
    first = answer(saved, "fish 1")
    for name in (saved, "hf:some/trl"):
        assert_same_logits(load_model(Path(name)).model, load_with_peft(saved))
        assert invoke(f"generate 'fish 1' --model {name} --temperature 0 --tokens 6") == first + "\n"
        assert "user says fish" in invoke(f"preview --init {name} --data trl.jsonl --home nowhere")
        assert json.loads(invoke(f"eval {name} --data trl.jsonl --json"))["tokens"]
    invoke("run new next.toml --init hf:some/trl --data trl.jsonl --lr 3e-4 --home organizer")
    assert start("organizer", "--run next.toml --init hf:some/trl --data trl.jsonl")[1].inner.lr == 3e-4

    write_chats("ours.jsonl", "the sea")
    config, run = start("ann", f"--init {saved} --data ours.jsonl --lr 0.01 --epochs 4 --peers 2")
    swarm = MemorySwarm(Path.cwd(), run)
    swarm.join("ann", init=config.init, data=config.data)
    swarm.join("ben", data=config.data)
    await swarm.end()
    assert swarm.events("ben", "exchange") and swarm.peers["ben"].verdict == "one-model"
    printed = invoke("export out --home ben --data ours.jsonl")
    shutil.copytree("out", fake_hub.folder / "some/ours")

    for cache in ("assets", "hub-cache", "ann", "ben", "trl"):  # This is now a stranger's machine.
        shutil.rmtree(cache)
    hub.local_folder.cache_clear()
    found = load_model(Path("hf:some/ours"))
    theirs = load_with_peft("some/ours")
    assert found.run_id == run.run_id
    assert_same_logits(found.model, theirs)
    last = answer("some/ours", "fish 1")
    assert invoke("generate 'fish 1' --model hf:some/ours --temperature 0 --tokens 6") == last + "\n"
    assert first == "red" != last
    assert "user says fish" in invoke("preview --init hf:some/ours --data ours.jsonl --home nowhere")
    assert json.loads(invoke("eval hf:some/ours --data ours.jsonl --json"))["run_id"] == run.run_id
    assert_same_logits(continue_adapter("--init hf:some/ours"), theirs)

    (summary,) = swarm.events("ann", "improvement")
    assert summary["training_after"] < 0.8 * summary["training_before"]
    assert summary["general_before"] == pytest.approx(general_loss(load_with_peft("some/trl"), found.run), rel=1e-3)
    assert summary["general_after"] == pytest.approx(general_loss(theirs, found.run), rel=0.01)
    card = ModelCard.load("out/README.md")
    assert (card.data.license, card.data.base_model) == ("apache-2.0", ["some/base"])
    assert Path("out/LICENSE").read_text() == (fake_hub.folder / "some/base/LICENSE").read_text()
    for text in (card.text, printed):
        assert f"{general_loss(theirs, found.run):.4f} on {summary['general_tokens']:,} tokens" in text
        assert f"{general_loss(base, found.run):.4f}" in text


# ---------------------------------------------------------------- what adapters contain


@pytest.mark.parametrize(
    ("family", "settings"),
    [
        ("llama3", {"lora_alpha": 5, "use_rslora": True, "lora_dropout": 0.1}),
        ("gemma3", {"trained": "language_model"}),
        ("qwen3_5", {"lora_alpha": 0.5}),
        ("qwen3", {"rank_pattern": {"q_proj": 5, "layers.1.self_attn.v_proj": 1}, "alpha_pattern": {"v_proj": 3}}),
        ("qwen3", {"rank_pattern": {"q_proj": 1}, "use_rslora": True, "target_modules": "all-linear"}),
        ("qwen3", {"target_modules": r".*mlp\..*_proj", "exclude_modules": ["up_proj"], "init_lora_weights": False}),
        ("qwen3", {"layers_to_transform": [1], "init_lora_weights": "orthogonal"}),
        ("qwen3", {"bias": "all", "modules_to_save": ["score"]}),  # The model has neither.
    ],
    ids=str,
)
def test_an_adapter_of_peft_is_loaded_and_trained_further(family: str, settings: dict[str, Any]) -> None:
    theirs = save_adapter(save_base(family), **settings)
    assert_same_logits(load_model(ADAPTER).model, theirs)
    ours = continue_adapter("--init adapter")
    assert_same_logits(ours, theirs)
    assert all(each.any(dim=1).all() for name, each in ours.named_parameters() if ".lora_A." in name)


def test_an_adapter_can_be_widened_but_not_narrowed() -> None:
    theirs = save_adapter(save_base())
    with pytest.raises(ConfigError, match="rank 2"):
        define_fine_tuning(ADAPTER, rank=1)
    assert_same_logits(continue_adapter("--init adapter --lora 8"), theirs)


@pytest.mark.filterwarnings("ignore::UserWarning:peft")
@pytest.mark.parametrize(
    ("family", "settings", "cause"),
    [
        ("qwen3", {"use_dora": True}, "DoRA"),
        ("qwen3", {"init_lora_weights": "pissa"}, "pissa"),
        ("qwen3", {"modules_to_save": ["lm_head"]}, "lm_head.weight"),
        ("qwen3", {"trainable_token_indices": [1]}, "trainable_token_indices"),
        ("qwen3", {"target_modules": ["q_proj", "embed_tokens"]}, "embed_tokens"),
        ("qwen3", {"target_modules": ["q_proj", "lm_head"]}, "lm_head"),
        ("qwen3", {"lora_bias": True}, "lora_bias"),
        ("qwen3", {"config": peft.IA3Config(target_modules=["v_proj"], feedforward_modules=[])}, "IA3"),
        ("qwen3", {"task_type": "SEQ_CLS"}, "SEQ_CLS"),
        ("qwen3_moe", {"target_parameters": ["mlp.experts.down_proj"]}, "experts"),
        ("gemma3", {"target_modules": ["fc1"]}, "vision_tower"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_an_adapter_that_a_run_cannot_represent_is_refused(family: str, settings: dict[str, Any], cause: str) -> None:
    save_adapter(save_base(family), **settings)
    for command in ("generate fish --model", f"preview --home nowhere --data {CORPUS} --init"):
        with pytest.raises(ConfigError, match=cause):
            invoke(f"{command} adapter")


def edit_tensors(edit: Callable[[dict[str, torch.Tensor]], dict[str, torch.Tensor]]) -> None:
    path = ADAPTER / "adapter_model.safetensors"
    save_file({name: each.clone() for name, each in edit(load_file(path)).items()}, path)


DAMAGE: dict[str, Callable[[Any], object]] = {
    "lm_head.weight.*resized": lambda model: model.save_pretrained("adapter", save_embedding_layers=True),
    "pickle": lambda _: (ADAPTER / "adapter_model.safetensors").rename(ADAPTER / "adapter_model.bin"),
    "git lfs": lambda _: (ADAPTER / "adapter_model.safetensors").write_text("version https://git-lfs.github.com/spec"),
    "NaN": lambda _: edit_tensors(lambda tensors: {name: each / 0 for name, each in tensors.items()}),
    "size mismatch": lambda _: edit_json(BASE / "config.json", hidden_size=16),
    "no place for .*layers.1": lambda _: edit_json(BASE / "config.json", num_hidden_layers=1),
    "lacks .*layers.2": lambda _: edit_json(BASE / "config.json", num_hidden_layers=3),
    "quantized.*--base": lambda _: edit_json(BASE / "config.json", quantization_config={"load_in_4bit": True}),
    "rank 5000": lambda _: edit_json(ADAPTER / "adapter_config.json", rank_pattern={"q_proj": 5000}),
    "not on this machine.*--base": lambda _: edit_json(ADAPTER / "adapter_config.json", base_model_name_or_path="/x/y"),
    "no model 'x/y'.*--base": lambda _: edit_json(ADAPTER / "adapter_config.json", base_model_name_or_path="x/y"),
}


@pytest.mark.parametrize("cause", DAMAGE)
def test_a_faulty_adapter_is_refused_before_its_base_model_is_read(cause: str, fake_hub: FakeHub) -> None:
    DAMAGE[cause](save_adapter(save_base()))
    (BASE / "model.safetensors").unlink()
    with pytest.raises(ConfigError, match=cause):
        start("home", f"--init adapter --data {CORPUS}")


def test_a_pickled_adapter_is_not_downloaded(fake_hub: FakeHub) -> None:
    DAMAGE["pickle"](save_adapter(save_base()))
    shutil.copytree(ADAPTER, fake_hub.folder / "some/adapter")
    with pytest.raises(ConfigError, match="pickle"):
        load_model(Path("hf:some/adapter"))
    assert not list(Path("hub-cache").rglob("*.bin"))


@pytest.mark.parametrize("name", ["some/base", f"/home/ann/hub/models--some--base/snapshots/{COMMIT}"])
def test_an_adapter_of_an_old_peft_in_bfloat16_finds_its_base_on_the_hub(name: str, fake_hub: FakeHub) -> None:
    save_adapter(save_base())
    edit_tensors(lambda tensors: {name: each.bfloat16() for name, each in tensors.items()})
    theirs = peft.PeftModel.from_pretrained(save_base(folder=fake_hub.folder / "some/base"), ADAPTER)
    settings = {"peft_type": "LORA", "r": 2, "lora_alpha": 8, "target_modules": ["q_proj", "v_proj"], "bias": "none"}
    settings |= {"base_model_name_or_path": name, "enable_lora": None, "merge_weights": False}
    (ADAPTER / "adapter_config.json").write_text(json.dumps(settings), encoding="utf-8-sig")
    assert_same_logits(load_model(ADAPTER).model, theirs)


def test_the_base_model_of_an_adapter_is_downloaded_before_the_swarm_starts(fake_hub: FakeHub) -> None:
    save_adapter(save_base(folder=fake_hub.folder / "some/base"))
    edit_json(ADAPTER / "adapter_config.json", base_model_name_or_path="some/base")
    invoke(f"run new next.toml --init adapter --data {CORPUS} --home home")
    shutil.rmtree("hub-cache")
    hub.local_folder.cache_clear()
    start("home", f"--run next.toml --init adapter --data {CORPUS}")
    assert list(Path("hub-cache").rglob("model.safetensors"))


@pytest.mark.parametrize("missing", ["", "adapter/tokenizer.json", "base/tokenizer.json"])
def test_the_chat_template_of_an_adapter_replaces_that_of_its_base(missing: str) -> None:
    save_adapter(save_base())
    tokenizer: Any = AutoTokenizer.from_pretrained(BASE)
    tokenizer.chat_template = OWN_TEMPLATE
    tokenizer.save_pretrained(ADAPTER)
    if missing:
        Path(missing).unlink()
    Path("run.toml").write_text(define_fine_tuning(ADAPTER).to_portable_toml())
    ours = choose_run(Config(run=Path("run.toml"), model="", init=ADAPTER)).load_tokenizer()
    expected = tokenizer.apply_chat_template(turns("the fish", "red"))["input_ids"]
    assert token_ids(ours.encode(ours.chat_text(turns("the fish", "red")))).tolist() == expected


@pytest.mark.parametrize("change", ["rank", "template", "foreign manifest"])
def test_an_export_that_another_tool_has_changed_is_used_as_peft_uses_it(change: str) -> None:
    model = save_base()
    train(define_fine_tuning(BASE, rank=4))
    invoke("export adapter --no-eval --home home")
    if change == "rank":
        save_adapter(model, r=8)
    elif change == "template":
        (ADAPTER / "chat_template.jinja").write_text(OWN_TEMPLATE)
    else:
        (ADAPTER / "run.toml").write_text("learning_rate = 2e-4\n")
    theirs = peft.PeftModel.from_pretrained(save_base(folder=Path("copy")), ADAPTER)
    found = load_model(ADAPTER)
    assert_same_logits(found.model, theirs)
    assert ("user says" in found.tokenizer.chat_text(turns("fish", "red"))) == (change == "template")


def test_a_manifest_on_the_hub_cannot_name_a_local_tokenizer(fake_hub: FakeHub) -> None:
    run = define_fine_tuning(FAMILIES["qwen3"].save(BASE))
    published = shutil.copytree(BASE, fake_hub.folder / "some/model")
    (published / "run.toml").write_text(run.with_bundled_text().to_toml())
    assert Path(define_fine_tuning(Path("hf:some/model")).tokenizer).is_relative_to(Path("hub-cache").absolute())


# ---------------------------------------------------------------- the learning rate and the card


def test_the_learning_rate_is_set_for_a_new_run_and_amended_later() -> None:
    FAMILIES["qwen3"].save(BASE)
    options = f"--init {BASE} --lora 4 --data {CORPUS}"
    _, run = start("home", f"{options} --lr 2e-4")
    assert run.inner.lr == 2e-4
    train(run)
    assert {start("home", each)[1].run_id for each in ("", "--lr 2e-4", f"{options} --lr 0.0002")} == {run.run_id}
    for each in ("--lr 1e-4", f"{options} --lr 1e-4"):
        with pytest.raises(ConfigError, match=r"peer run amend --lr 0\.0001"):
            start("home", each)
    for each in ("0", "nan", "fast"):
        with pytest.raises(ConfigError, match="lr"):
            start("other", f"{options} --lr {each}")


HOSTILE = "a `b` <img src=x>\n---\nbase_model: evil\n# [c](http://x)"


@pytest.mark.parametrize(
    ("metadata", "expected"),
    [
        ("\ufeff---\r\nlicense: mit\r\n---\r\n", {"license": "mit"}),
        ("---\nlicense: [mit, gemma]\n---\n", {"license": ["mit", "gemma"]}),
        (
            f"---\nlicense: other\nlicense_name: {json.dumps(HOSTILE)}\nlicense_link: LICENSE\n---\n",
            {"license": "other", "license_name": " ".join(HOSTILE.split()), "license_link": "LICENSE"},
        ),
        ("---\nlicense: {a: b}\n---\n", {}),
        ("---\nlicense: [\n---\n", {}),
        ("# No metadata\n", {}),
    ],
    ids=["windows", "several", "hostile", "table", "invalid", "none"],
)
def test_the_card_keeps_the_license_of_the_base_model_as_text(metadata: str, expected: dict[str, Any]) -> None:
    (FAMILIES["qwen3"].save(BASE) / "README.md").write_bytes(metadata.encode())
    run = replace(define_fine_tuning(BASE, rank=4), name="a._base_")
    train(run)
    (BASE / "README.md").unlink()  # Other peers never have this file.
    invoke("export out --no-eval --home home")
    card = ModelCard.load("out/README.md")
    assert {key: value for key, value in card.data.to_dict().items() if key.startswith("license")} == expected
    assert card.data.base_model == []
    page = MarkdownIt().render(card.text)
    assert page.count("<h1>") == 1 and "_base_</h1>" in page and run.run_id[:8] in page.partition("</h1>")[0]
    assert "<img" not in page and "<a " not in page


def test_full_fine_tuning_is_compared_with_its_base_model_on_general_text() -> None:
    base = save_base()
    run = define_fine_tuning(BASE)
    trained = train(run)
    invoke(f"export out --base {BASE} --data {CORPUS} --home home")
    change = general_loss(trained, run) - general_loss(base, run)
    card = ModelCard.load("out/README.md")
    assert card.data.license == "apache-2.0" and f"{change:+.4f}" in card.text


def test_the_results_of_an_adapter_are_not_credited_to_its_base_model_or_to_the_next_run() -> None:
    save_adapter(save_base())
    assert invoke(f"eval adapter --data {CORPUS} --tokens 64").startswith("adapter 'adapter' of base,")
    for init in (BASE, ADAPTER):
        run = define_fine_tuning(init, rank=2)
        save_home(run, run.initial_model(BASE), f"home-{init}")
        printed = invoke(f"export out-{init} --no-eval --home home-{init}")
        for text in (printed, Path(f"out-{init}/README.md").read_text()):
            assert ("existing adapter" in text) == (init == ADAPTER)


def test_an_export_shows_one_example_of_the_data() -> None:
    save_base()
    write_chats("chats.jsonl", "blue")
    _, run = start("home", f"--init {BASE} --lora 2 --data chats.jsonl --device cpu")
    train(run, step=0.0)
    messages = collect_messages()
    invoke("export out --home home")
    assert sum("an example of data" in each for each in messages) == 1


def test_a_missing_relative_base_advises_the_option_if_the_hub_is_unreachable(monkeypatch: pytest.MonkeyPatch) -> None:
    save_adapter(save_base())
    BASE.rename("moved")

    def fail(*_: object) -> Path:
        raise Unreachable("the Hub does not answer")

    monkeypatch.setattr("peer.lm.models.hub_download.download_model", fail)
    with pytest.raises(Unreachable, match="--base FOLDER"):
        load_model(ADAPTER)
