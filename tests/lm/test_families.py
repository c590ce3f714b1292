"""Conformance: for every model family, peerloom trains and exports what transformers, peft and TRL would."""

import json
import re
import shutil
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import peft
import pytest
import torch
import transformers
from datasets import Dataset
from safetensors.torch import load_file
from torch import nn
from transformers import MODEL_FOR_CAUSAL_LM_MAPPING, AutoModelForCausalLM, AutoTokenizer, BitsAndBytesConfig
from trl import SFTConfig, SFTTrainer

from peer.errors import ConfigError
from peer.lm.data.layouts import BadRow, RecordReader
from peer.lm.data.loader import SourceLoader
from peer.lm.device import Backend
from peer.lm.export.loading import load_model
from peer.lm.fine_tuning import define_fine_tuning
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm, quantization
from peer.lm.models.chat_worker import FixedDate
from peer.lm.models.configs import ModelShape
from peer.lm.models.generation import generate_text
from peer.lm.models.lora import LoraConfig
from peer.lm.models.packing import IGNORE_INDEX, START, UNLABELED, Ids, pack, token_ids
from peer.lm.models.tokenizer import Tokenizer, load_tokenizer
from peer.lm.training.gradient_accumulation import GradientAccumulator
from peer.lm.training.host_memory import training_need
from peer.lm.training.model_summary import describe_model
from tests.lm.chat_templates import ROWS, published, turns
from tests.lm.families import FAMILIES, VOCABULARY, WIDTH, Family, read_tensors
from tests.lm.trained_home import invoke, save_home

pytestmark = pytest.mark.slow

Example = tuple[list[int], list[int]]

TOOL_ROWS = {"tool call", "unanswered call", "parallel calls"}
REFUSED_ROWS = {"gemma3": TOOL_ROWS, "phi4_mini": TOOL_ROWS, "llama3_2": {"parallel calls"}}
"""By template, the rows that it cannot render."""

REWRITTEN_ROWS = {
    "qwen3": {"three turns", "earlier reasoning", "completion", "tool call", "parallel calls"},
    "qwen3_5_think": {"three turns", "earlier reasoning", "completion", "parallel calls"},
}
"""By template, the rows in whose earlier turns TRL's variant keeps a <think> block that the template omits."""

OWN_REASONING_FORMAT = {"Gemma 4", "Ministral 3"}
"""Families whose templates take a <think> block for a part of the answer, so it must be trained like the field."""


@pytest.fixture(scope="module", params=FAMILIES)
def family(request: pytest.FixtureRequest) -> Family:
    return FAMILIES[request.param]


@pytest.fixture(scope="module")
def base(family: Family, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The family's published folder. It is shared by all tests, which must not change it."""
    return family.save(tmp_path_factory.mktemp("base"))


# The published folder


def test_only_the_text_model_is_loaded_and_it_has_the_published_logits(family: Family, base: Path) -> None:
    run, theirs = Manifest.preset(str(base)), family.load(base)
    text = theirs.config.get_text_config()
    assert run.shape == ModelShape(text.num_hidden_layers, WIDTH, VOCABULARY, text.max_position_embeddings)
    assert Manifest.parse(run.to_toml()).run_id == run.run_id
    ours = causal_lm.read_weights(base, run.config)
    decoder = theirs.model.language_model if family.is_multimodal else theirs.model
    expected = {*decoder.parameters(), *theirs.lm_head.parameters()}
    assert sum(map(torch.numel, ours.parameters())) == sum(map(torch.numel, expected))
    tokens = torch.arange(10, 50)[None]
    torch.testing.assert_close(ours(input_ids=tokens).logits, theirs(input_ids=tokens).logits)


def test_the_documentation_lists_the_family_with_its_adapted_layers(family: Family, base: Path) -> None:
    text = (Path(__file__).parents[2] / "docs" / "models.md").read_text()
    rows = [line for line in text.partition("## Model families")[2].partition("\n#")[0].splitlines() if "| `" in line]
    assert [row.split("|")[1].strip() for row in rows] == [each.title for each in FAMILIES.values()]
    run = replace(Manifest.preset(str(base)), lora=LoraConfig(rank=RANK, files=()))
    plan = describe_model(run)
    adapted = plan["adapters"].partition(", on ")[2].partition(";")[0]
    assert f"| {family.title} | `{family.architecture}` | {adapted} |" in rows
    assert ("text model" in plan["model"]) == family.is_multimodal


# Token ids and labels


def examples_of_trl(base: Path, family: Family, rows: Mapping[str, Any], folder: Path) -> dict[str, Example]:
    """Return the token ids and labels with which SFTTrainer would train on each row."""
    datasets = {name: Dataset.from_list([as_strings(row)], on_mixed_types="use_json") for name, row in rows.items()}
    masks: dict[str, Any] = {"assistant_only_loss": True, "completion_only_loss": True}
    trainer = SFTTrainer(
        family.load(base),
        SFTConfig(str(folder), max_length=None, use_cpu=True, bf16=False, report_to=[], **masks),
        train_dataset=next(iter(datasets.values())),
        eval_dataset=datasets,
        processing_class=AutoTokenizer.from_pretrained(base, trust_remote_code=False),
    )
    return {name: (each[0]["input_ids"], each[0]["labels"]) for name, each in trainer.eval_dataset.items()}


def as_strings(row: Mapping[str, Any]) -> dict[str, Any]:
    return {**row, "tools": json.dumps(row["tools"])} if "tools" in row else dict(row)


def our_example(tokenizer: Tokenizer, row: Mapping[str, Any]) -> Example | None:
    document = RecordReader("", tokenizer.chat_text).read(row)
    if isinstance(document, BadRow):
        return None
    (tokens,) = tokenizer.encode_documents([document])
    return token_ids(tokens).tolist(), np.where(tokens < UNLABELED, tokens.astype(np.int64), -100).tolist()


def test_conversations_have_the_ids_of_transformers_and_the_labels_of_trl(
    family: Family, base: Path, tmp_path: Path
) -> None:
    tokenizer = Manifest.from_folder(base).load_tokenizer()
    theirs = AutoTokenizer.from_pretrained(base, trust_remote_code=False)
    found = {name: our_example(tokenizer, row) for name, row in ROWS.items()}
    ours = {name: example for name, example in found.items() if example}
    assert found.keys() - ours.keys() == REFUSED_ROWS.get(family.template, set())
    rows = ROWS | ({"think block": ROWS["reasoning field"]} if family.title in OWN_REASONING_FORMAT else {})
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("transformers.utils.chat_template_utils.datetime", FixedDate)
        trl = examples_of_trl(base, family, {name: rows[name] for name in ours}, tmp_path)
        for name, (ids, labels) in ours.items():
            row = rows[name]
            variables = {"tools": row.get("tools"), **row.get("chat_template_kwargs", {})}
            messages = row.get("messages") or row["prompt"] + row["completion"]
            assert ids == theirs.apply_chat_template(messages, return_dict=False, **variables), name
            assert ids.count(theirs.bos_token_id) == 1 or not family.tokens.adds_bos
            assert "ASK" not in theirs.decode([each for each in labels if each >= 0])
    different = {name for name in ours if ours[name] != trl[name]}
    assert different == REWRITTEN_ROWS.get(family.template, set())
    if different:  # The same labels follow from the same text, which TRL's variant of the template produces.
        theirs.chat_template = published(f"{family.template}_training")
        theirs.save_pretrained(tmp_path / "variant")
        variant = load_tokenizer(str(tmp_path / "variant"))
        assert {name: our_example(variant, ROWS[name]) for name in ours} == trl
    stops = set(tokenizer.stop_ids)
    assert stops <= set(theirs.convert_tokens_to_ids(family.tokens.stop.split())) and stops & set(ours["one turn"][1])


def test_documents_and_prompts_begin_as_in_transformers(family: Family, base: Path, tmp_path: Path) -> None:
    tokenizer, text = Manifest.from_folder(base).load_tokenizer(), "the red fish\n\né"
    theirs = AutoTokenizer.from_pretrained(base, trust_remote_code=False)
    expected = theirs(text + theirs.eos_token)["input_ids"]
    (tmp_path / "a.txt").write_text(text)
    (tmp_path / "a.jsonl").write_text(json.dumps({"text": text}))
    (tmp_path / "b.jsonl").write_text(json.dumps({"text": theirs.decode(expected)}))
    for name in ("a.txt", "a.jsonl", "b.jsonl"):
        assert SourceLoader(tokenizer, 64, 1, 0, None).read(str(tmp_path / name), 99).tolist() == expected
    model, prompts = family.load(base), []
    model.register_forward_pre_hook(
        lambda _, __, inputs: prompts.append(inputs["input_ids"][0].tolist()), with_kwargs=True
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("transformers.utils.chat_template_utils.datetime", FixedDate)
        question = theirs.apply_chat_template(turns(text), add_generation_prompt=True, return_dict=False)
    list(generate_text(model, tokenizer, text, 4096, 1))
    tokenizer.chat = None
    list(generate_text(model, tokenizer, text, 4096, 1))
    assert prompts == [question, theirs(text)["input_ids"]]


# The first loss

RANK = 4
LENGTHS = (19, 14, 23, 17, 21)
"""Lengths of the conversations in the first batch. They exceed the sliding windows, and fill two windows."""


def training_model(base: Path, method: str) -> nn.Module:
    """Load a model as a daemon does. Adapters get random values, as if they had been trained."""
    run = Manifest.preset(str(base))
    if method == "all":
        return causal_lm.read_weights(base, run.config)
    lora = LoraConfig(rank=RANK, load_in_4bit=method == "qlora", files=())
    model, generator = lora.load(base, run.config, torch.float32), torch.Generator().manual_seed(0)
    for weight in causal_lm.trained_parameters(model).values():
        weight.data.normal_(0, 0.05, generator=generator)
    return model


def published_name(family: Family, name: str) -> str:
    return name.replace("model.", "model.language_model.", 1) if family.is_multimodal else name


def reference_model(family: Family, base: Path, method: str, ours: nn.Module) -> Any:
    """Load the publisher's class with transformers, and let peft add adapters with the same values as `ours`."""
    if method == "all":
        return family.load(base)
    options = {}
    if method == "qlora":
        skipped = ["lm_head", "model.layers.0.mixer.out_proj"]  # Mamba's kernels read the latter's weight directly.
        options["quantization_config"] = BitsAndBytesConfig(
            load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True, llm_int8_skip_modules=skipped
        )
    model = family.load(base, **options)
    weights = {published_name(family, name): each for name, each in causal_lm.trained_parameters(ours).items()}
    targets = sorted({name.partition(".lora_")[0] for name in weights})
    model = peft.get_peft_model(model, peft.LoraConfig(r=RANK, lora_alpha=32, target_modules=targets))
    assert not model.get_base_model().load_state_dict(weights, strict=False).unexpected_keys
    return model


def step_with_trl(model: Any, base: Path, rows: list[dict[str, list[int]]], folder: Path) -> float:
    """Return the loss that SFTTrainer computes for one padded batch, and leave its gradients in the model."""
    arguments = SFTConfig(str(folder), use_cpu=True, bf16=False, report_to=[])
    arguments.dataset_kwargs = {"skip_prepare_dataset": True}
    tokenizer = AutoTokenizer.from_pretrained(base, trust_remote_code=False)
    trainer = SFTTrainer(model, arguments, train_dataset=Dataset.from_list(rows), processing_class=tokenizer)
    loss = trainer.compute_loss(trainer.model.train(), trainer.data_collator(rows))
    loss.backward()
    return float(loss.item())


def first_batch(kind: str) -> tuple[Ids, list[dict[str, list[int]]]]:
    """Return the same tokens as peerloom's windows and as TRL's rows."""
    random = np.random.default_rng(0)
    if kind == "text":
        windows = random.integers(10, 256, (2, 33))
        return windows, [{"input_ids": each, "labels": each} for each in windows.tolist()]
    rows, flagged = [], []
    for length in LENGTHS:
        ids, is_prompt = random.integers(10, 256, length), np.arange(length) < length // 2
        rows.append({"input_ids": ids.tolist(), "labels": np.where(is_prompt, IGNORE_INDEX, ids).tolist()})
        flagged.append(ids | UNLABELED * is_prompt | START * (np.arange(length) == 0))
    return np.stack([window for window, _ in pack(enumerate(flagged), 64)]).astype(np.int64), rows


@pytest.mark.parametrize(("method", "kind"), [("all", "chats"), ("all", "text"), ("lora", "chats"), ("qlora", "chats")])
def test_the_first_loss_and_its_gradients_equal_those_of_trl(
    family: Family, base: Path, method: str, kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.lm.models.loss.CHUNK_LOGITS", 16 * VOCABULARY)
    # This turns on activation checkpointing for adapters.
    monkeypatch.setattr("peer.lm.training.gradient_accumulation.MAX_CPU_ADAPTER_TOKENS", 0)
    ours, (windows, rows) = training_model(base, method), first_batch(kind)
    theirs = reference_model(family, base, method, ours)
    named = dict((theirs if method == "all" else theirs.get_base_model()).named_parameters())
    expected = step_with_trl(theirs, base, rows, tmp_path)
    backend = Backend(torch.device("cpu"), torch.float32)
    found = GradientAccumulator(ours, backend, len(windows), windows.shape[1] - 1).accumulate(windows)
    assert found is not None
    # TRL also feeds the last token of a text to the model, where it counts in the load-balancing loss.
    tolerance = 1e-3 if kind == "text" and "router_aux_loss_coef" in family.config else 1e-5
    assert found.item() == pytest.approx(expected, rel=tolerance / 10)
    for name, weight in causal_lm.trained_parameters(ours).items():
        gradient = named[published_name(family, name)].grad
        assert weight.grad is not None and weight.grad.any(), name
        assert torch.dist(weight.grad, gradient) < 10 * tolerance * torch.linalg.vector_norm(gradient), name


def test_adapters_cover_the_linear_layers_of_the_text_model(family: Family, base: Path) -> None:
    theirs = family.load(base)
    decoder = theirs.model.language_model if family.is_multimodal else theirs.model
    linear = {f"model.{name}" for name, each in decoder.named_modules() if isinstance(each, nn.Linear)}
    adapted = {name.partition(".lora_")[0] for name in causal_lm.trained_parameters(training_model(base, "lora"))}
    assert adapted == {name for name in linear if not name.endswith("mixer.out_proj")}


def test_the_memory_estimate_covers_the_weights_in_4_bits(base: Path) -> None:
    lora = LoraConfig(rank=RANK, load_in_4bit=True, files=())
    run = replace(Manifest.preset(str(base)), lora=lora)
    model = lora.load(base, run.config, torch.bfloat16)
    packed = sum(2 * each.numel() for each in model.parameters() if each.dtype is torch.uint8)
    assert packed == quantization.count_quantized(run.build_on_meta()) > 0
    estimate = training_need(run, Backend(torch.device("cpu"), torch.bfloat16)).parts["weights"]
    dequantized_bytes = 4 * max(each.numel() for each in model.parameters() if each.dtype is torch.uint8)
    assert estimate == pytest.approx(sum(each.nbytes for each in model.parameters()) + dequantized_bytes, rel=0.03)
    windows, _ = first_batch("chats")
    loss = GradientAccumulator(model, Backend(torch.device("cpu"), torch.bfloat16), 2, 64).accumulate(windows)
    assert loss is not None and loss.isfinite()


# Exports

PROMPT = torch.arange(10, 34)[None]


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Work in a new folder, with an empty cache."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("huggingface_hub.constants.HF_ASSETS_CACHE", str(tmp_path / "assets"))


def save_trained_home(base: Path, method: str) -> torch.Tensor:
    """Write the home of a peer that has changed every trainable weight, and return its model's logits."""
    run = define_fine_tuning(base, rank=None if method == "all" else RANK, load_in_4bit=method == "qlora")
    model, generator = training_model(base, method), torch.Generator().manual_seed(1)
    for weight in causal_lm.trained_parameters(model).values():
        weight.data.add_(0.02 * torch.randn(weight.shape, generator=generator))
    save_home(run, model)
    return logits_of(model)


def logits_of(model: Any) -> torch.Tensor:
    with torch.no_grad():
        return model.train()(input_ids=PROMPT).logits  # type: ignore[no-any-return]


def assert_logits(model: Any, expected: torch.Tensor) -> None:
    torch.testing.assert_close(logits_of(model), expected, rtol=0, atol=2e-4)


@pytest.mark.usefixtures("machine")
@pytest.mark.parametrize("method", ["all", "lora", "qlora"])
def test_a_complete_export_has_the_trained_logits_and_the_layout_of_its_base(
    family: Family, base: Path, method: str
) -> None:
    trained = save_trained_home(base, method)
    for options in ("exact --float32", "out"):
        invoke(f"export {options} --merge --base {base} --no-eval --home home")
    assert_logits(family.load(Path("exact")), trained)
    assert_logits(load_model(Path("exact")).model, trained)
    assert getattr(transformers, family.architecture).from_pretrained("exact").dtype is torch.float32

    before, exact, after = map(read_tensors, (base, Path("exact"), Path("out")))
    torch.testing.assert_close(
        after, {name: exact[name].to(each.dtype) for name, each in before.items()}, rtol=0, atol=0
    )
    untouched = {name for name in before if family.is_multimodal and not re.search("language_model|lm_head", name)}
    untouched |= family.extra_tensors.keys()
    if method != "all":
        untouched |= {name for name in before if re.search(r"embed_tokens|embeddings|norm\.|lm_head|\.experts\.", name)}
    assert all(after[name].equal(before[name]) for name in untouched)

    names = {path.name for path in base.iterdir() if path.suffix != ".py"}
    assert {path.name for path in Path("out").iterdir()} == names | {"run.toml"}
    for name in names - {"README.md", "config.json"}:
        if name.endswith(".safetensors"):
            assert load_file(f"out/{name}").keys() == load_file(base / name).keys()
        else:
            assert Path("out", name).read_bytes() == (base / name).read_bytes(), name
    config = json.loads((base / "config.json").read_text())
    assert json.loads(Path("out/config.json").read_text()) == {key: config[key] for key in config.keys() - {"auto_map"}}


@pytest.mark.usefixtures("machine")
def test_an_adapter_has_the_trained_logits_in_peft_and_on_another_machine(family: Family, base: Path) -> None:
    trained = save_trained_home(base, "lora")
    invoke(f"export adapter --base {base} --no-eval --home home")
    named = family.architecture if family.is_multimodal else "AutoModelForCausalLM"
    assert f"{named}.from_pretrained(" in Path("adapter/README.md").read_text()
    assert_logits(peft.PeftModel.from_pretrained(family.load(base), "adapter"), trained)
    if type(transformers.AutoConfig.from_pretrained(base, trust_remote_code=False)) in MODEL_FOR_CAUSAL_LM_MAPPING:
        auto = AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32, trust_remote_code=False)
        if type(auto).__name__ == family.architecture:
            assert_logits(AutoModelForCausalLM.from_pretrained("adapter", dtype=torch.float32), trained)
        else:  # The adapter must not be ignored by a class that has only the text model.
            with pytest.raises(ValueError, match="not found"):
                peft.PeftModel.from_pretrained(auto, "adapter")

    shutil.rmtree("assets")
    shutil.rmtree("home")
    with pytest.raises(ConfigError, match="--base"):
        load_model(Path("adapter"))
    assert_logits(load_model(Path("adapter"), base=base).model, trained)


@pytest.mark.usefixtures("machine")
def test_an_export_without_its_base_is_a_text_model_with_the_trained_logits(base: Path) -> None:
    trained = save_trained_home(base, "all")
    invoke("export out --no-eval --home home")
    assert "--base" in Path("out/README.md").read_text()
    model, report = AutoModelForCausalLM.from_pretrained("out", output_loading_info=True)
    assert not any(report.values())
    assert not getattr(model.config, "mtp_num_hidden_layers", 0)
    assert_logits(model, trained)
    assert_logits(load_model(Path("out")).model, trained)
    assert define_fine_tuning(Path("out"), rank=RANK).config["architectures"] == [type(model).__name__]
