"""Conversations match `apply_chat_template`, and a packed batch matches its conversations run one at a time."""

from __future__ import annotations

import json
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from click.testing import CliRunner
from transformers import AutoTokenizer

from peer.cli import eval as eval_cli
from peer.cli import generate as generate_cli
from peer.errors import ConfigError
from peer.lm.data import loader
from peer.lm.data.loader import SourceLoader, estimate_tokens
from peer.lm.data.sampler import Cursor, heldout_batches
from peer.lm.device import Backend
from peer.lm.gradient_accumulation import GradientAccumulator
from peer.lm.manifest import Manifest
from peer.lm.model_folder import write_hf_folder
from peer.lm.models import causal_lm, hub
from peer.lm.models.chat import START, UNLABELED, pack, token_ids
from peer.lm.models.loss import PLAIN_DECODERS
from peer.lm.models.tokenizer import Tokenizer, load_tokenizer


def template(turn: str, prompt: str = "", start: str = "", end: str = "") -> str:
    """Build a template from Jinja expressions; ``turn`` renders the message ``m``."""
    start, prompt, end = (each or "''" for each in (start, prompt, end))
    loop = "{% for m in messages %}{{" + turn + "}}{% endfor %}"
    return "{{" + start + "}}" + loop + "{{" + prompt + " if add_generation_prompt else " + end + "}}"


THINK = "<think>\n\n</think>\n\n"
SYSTEM = "messages[0].role == 'system'"
FAMILIES = {  # condensed from the published templates, with the labeled text of an answer
    "chatml": (
        template(
            "'<|im_start|>' + m.role + '\n' + m.content + '<|im_end|>\n'",
            "'<|im_start|>assistant\n'",
            f"'' if {SYSTEM} else '<|im_start|>system\nHelp.<|im_end|>\n'",
        ),
        "{}<|im_end|>",
    ),
    "qwen3": (
        template(
            f"'<|im_start|>' + m.role + '\n' + ('{THINK}' if loop.last and m.role == 'assistant' else '')"
            " + m.content.split('</think>')[-1].lstrip('\n' if loop.last and m.role == 'assistant' else '')"
            " + '<|im_end|>\n'",
            "'<|im_start|>assistant\n'",
        ),
        "{}<|im_end|>",
    ),
    "llama3": (
        template(
            "'<|start_header_id|>' + m.role + '<|end_header_id|>\n\n' + m.content|trim + '<|eot_id|>'",
            "'<|start_header_id|>assistant<|end_header_id|>\n\n'",
            "bos_token + (date_string or strftime_now('%d %b %Y'))",
        ),
        "{}<|eot_id|>",
    ),
    "mistral": (
        template(
            "{'system': ' [INST] ' + m.content + '\n\n', 'assistant': ' ' + m.content + '</s>',"
            " 'user': ('' if loop.index0 == 1 else ' [INST] ') + m.content + ' [/INST]'}[m.role]",
            start="bos_token",
        ),
        " {}</s>",
    ),
    "gemma": (
        template(
            "'<start_of_turn>' + m.role.replace('assistant', 'model') + '\n' + m.content|trim + '<end_of_turn>\n'",
            "'<start_of_turn>model\n'",
            f"raise_exception('System role not supported') if {SYSTEM} else bos_token",
        ),
        "{}<end_of_turn>",
    ),
    "phi3": (
        template("'<|' + m.role + '|>\n' + m.content + '<|end|>\n'", "'<|assistant|>\n'", end="eos_token"),
        "{}<|end|>",
    ),
}
SPECIAL = ["<|im_start|>", "<|im_end|>", "<|eot_id|>", "</s>", "<end_of_turn>", "<|end|>"]
CONFIG = {"model_type": "llama", "vocab_size": 263, "hidden_size": 32, "intermediate_size": 32, "head_dim": 16}
CONFIG |= {"num_hidden_layers": 1, "num_attention_heads": 2, "num_key_value_heads": 2, "initializer_range": 0.1}
CPU, LENGTH = Backend(torch.device("cpu")), 128


def chat_run(folder: Path, source: str = FAMILIES["chatml"][0]) -> Manifest:
    load_tokenizer("bytes").save(folder)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    tokenizer.add_tokens(SPECIAL, special_tokens=True)
    tokenizer.chat_template = source
    tokenizer.save_pretrained(folder)
    (folder / "config.json").write_text(json.dumps(CONFIG))
    return Manifest.from_folder(folder)


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Manifest:
    return chat_run(tmp_path_factory.mktemp("chat"))


def turns(*contents: str, system: str = "") -> list[dict[str, str]]:
    messages = [{"role": ("user", "assistant")[at % 2], "content": each} for at, each in enumerate(contents)]
    return [{"role": "system", "content": system}] * bool(system) + messages


def write_chats(folder: Path, *chats: Any) -> str:
    (folder / "chats.jsonl").write_text("".join(json.dumps({"messages": each}) + "\n" for each in chats))
    return str(folder / "chats.jsonl")


def labeled(tokenizer: Tokenizer, tokens: Any) -> str:
    return tokenizer.decode(tokens[tokens < UNLABELED])


@pytest.mark.parametrize("family", [*FAMILIES, pytest.param("smollm2", marks=pytest.mark.slow)])
def test_ids_match_the_template_and_only_answers_are_labeled(
    family: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", family in FAMILIES)
    source, label = FAMILIES.get(family, FAMILIES["chatml"])
    folder = tmp_path if family in FAMILIES else hub.local_folder(Path("hf:HuggingFaceTB/SmolLM2-135M-Instruct"))
    run = chat_run(folder, source) if family in FAMILIES else Manifest.from_folder(folder)
    tokenizer = Manifest.parse(run.to_toml()).load_tokenizer()
    apply = partial(AutoTokenizer.from_pretrained(folder).apply_chat_template, date_string="26 Jul 2024")
    contents = [" Say 4.\n", "4", "Ünd 😀?", "😀 {x}\n\n  y", "4", "Say 4."]
    for system in ("", "Be brief. ") if family != "gemma" else ("",):
        for count in (2, 4, 6):
            messages = turns(*contents[:count], system=system)
            tokens = tokenizer.encode(tokenizer.chat_text(messages))
            assert token_ids(tokens).tolist() == apply(messages, return_dict=False)
            *earlier, last = map(label.format, contents[1:count:2])
            assert labeled(tokenizer, tokens) == "".join(earlier) + THINK * (family == "qwen3") + last
    padded = turns(*["\n a  4 \n"] * 4)
    assert token_ids(tokenizer.encode(tokenizer.chat_text(padded))).tolist() == apply(padded, return_dict=False)
    assert run.chat and run.chat.prompt(" Hi") == apply(turns(" Hi"), tokenize=False, add_generation_prompt=True)


def test_ids_follow_a_tokenizer_class_that_deviates_from_its_file(tmp_path: Path) -> None:
    chat_run(tmp_path)
    changes: Any = {
        "tokenizer": {"normalizer": {"type": "NFD"}},
        "tokenizer_config": {"tokenizer_class": "GPT2Tokenizer"},
    }
    for name, change in changes.items():
        path = tmp_path / f"{name}.json"
        path.write_text(json.dumps({**json.loads(path.read_text()), **change}))
    tokenizer = Manifest.parse(Manifest.from_folder(tmp_path).to_toml()).load_tokenizer()
    assert tokenizer.encode("é").tolist() == AutoTokenizer.from_pretrained(tmp_path).encode("é")


def test_loss_on_all_tokens_is_a_different_run_with_its_own_cache(run: Manifest, tmp_path: Path) -> None:
    other, path = Manifest.parse(run.to_toml().replace('"assistant"', '"all"')), write_chats(tmp_path, turns("Q", "A"))
    assert other.run_id != run.run_id == Manifest.parse(run.to_toml()).run_id
    whole = run.load_tokenizer().chat_text(turns("Q", "A")).removeprefix("<|im_start|>")
    for tokenizer, expected in ((run.load_tokenizer(), "A<|im_end|>"), (other.load_tokenizer(), whole)):
        assert labeled(tokenizer, SourceLoader(tokenizer, LENGTH, 1, 0, tmp_path).read(path, 999)) == expected
    with pytest.raises(ConfigError, match="did you mean 'loss'"):
        Manifest.parse(run.to_toml().replace("\nloss =", "\nlos ="))


@pytest.mark.parametrize(
    ("source", "chats", "reason"),
    [
        (template("loop.index ~ m.content ~ '</s>'"), [turns("Q", "A")], "chat format"),
        (template("m.content|upper ~ '</s>'"), [turns("Q", "A")], "chat format"),
        (template("m.content ~ '\n'"), [turns("Q", "A")], "chat format"),
        ("gemma", [turns("Q", "A", system="S")], "system prompt"),
        ("qwen3", [turns("Q", "<think>T</think>A")], "think"),
        ("chatml", [turns("Q")], "end with assistant"),
        ("chatml", [[each | {"tool_calls": [1]} for each in turns("Q", "")]], "tool calls"),
        ("chatml", [turns("Q" * LENGTH, "A")], "no answer"),
        ("chatml", [turns("Q", "A"), "text"], "separate sources"),
    ],
)
@pytest.mark.parametrize("small_bytes", [0, loader.SMALL_BYTES])
def test_unrepresentable_conversations_are_refused(
    source: str, chats: Any, reason: str, small_bytes: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loader, "SMALL_BYTES", small_bytes)
    tokenizer = chat_run(tmp_path, FAMILIES.get(source, [source])[0]).load_tokenizer()
    with pytest.raises(ConfigError, match=reason):
        SourceLoader(tokenizer, LENGTH, 1, 0, None).open([write_chats(tmp_path, *chats)])


@pytest.mark.parametrize("small_bytes", [0, loader.SMALL_BYTES])
def test_an_epoch_and_the_validation_set_hold_each_conversation_once_across_a_restart(
    run: Manifest, small_bytes: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loader, "SMALL_BYTES", small_bytes)
    answers, tokenizer = [f"{n}" + "a" * (n % 17) for n in range(400)], run.load_tokenizer()
    paths = [write_chats(tmp_path, *(turns("Q", each) for each in answers))]
    sources = SourceLoader(tokenizer, LENGTH, 1, 0, tmp_path)
    count = estimate_tokens(paths, tokenizer, tmp_path, LENGTH) // LENGTH
    with closing(sources.open(paths)) as before, closing(sources.open(paths)) as after:
        first, cursor = before.read(Cursor(), 7)
        windows = np.concatenate([first, after.read(cursor, count - 7)[0]])
        heldout = labeled(tokenizer, after.heldout(9999, LENGTH + 1)).split("<|im_end|>")[:-1]
    trained = labeled(tokenizer, windows).split("<|im_end|>")[:-1]
    assert heldout and sorted(trained[: len(answers) - len(heldout)] + heldout) == sorted(answers)
    assert (windows[:, 0] & START).all() and len(trained) < 1.1 * len(answers)
    with closing(sources.open(["moby-dick", *paths]) if small_bytes else sources.open(paths)) as mixed:
        assert next(heldout_batches(mixed.heldout(999, LENGTH + 1), LENGTH, 99, 99))[-1, 0] & START


@pytest.mark.parametrize("kind", [*PLAIN_DECODERS, "gemma2", "bloom"])
def test_a_packed_batch_has_the_loss_and_gradients_of_separate_conversations(run: Manifest, kind: str) -> None:
    tokenizer = run.load_tokenizer()
    model = causal_lm.build_model(CONFIG | {"model_type": kind, "sliding_window": 50}, 0)
    chats = [tokenizer.encode(tokenizer.chat_text(turns("Q", "ab" * n))) for n in (1, 9, 2, 5, 99)]
    text = np.arange(LENGTH + 1)
    windows = np.stack([*(window for window, _ in pack(enumerate(chats), LENGTH)), text])
    total, count = torch.zeros(()), 0
    for tokens in (*(each[:LENGTH].astype(np.int64) for each in chats), text):
        ids, labels = torch.tensor(token_ids(tokens)), torch.tensor(np.where(tokens < UNLABELED, tokens, -100))
        size = int((labels[1:] >= 0).sum())
        total, count = total + model(ids[None], labels=labels[None]).loss * size, count + size
    expected = torch.autograd.grad(total / count, list(model.parameters()))
    gradients = GradientAccumulator(model, CPU, 2, LENGTH)
    assert len(windows) == 4
    assert [gradients.accumulate(windows), gradients.loss(windows)] == pytest.approx([total.item() / count] * 2)
    torch.testing.assert_close([each.grad for each in model.parameters()], expected)


def test_a_trained_model_answers_and_is_scored_without_running_the_template(run: Manifest, tmp_path: Path) -> None:
    run = replace(chat_run(tmp_path, "{{ raise_exception('executed') }}"), chat=run.chat)
    tokenizer, model, out = run.load_tokenizer(), causal_lm.build_model(CONFIG, 0), tmp_path / "out"
    path = write_chats(tmp_path, turns("Who?", "Mia."))
    windows = SourceLoader(tokenizer, 64, 1, 0, None).read(path, 99).astype(np.int64)[None]
    gradients, optimizer = GradientAccumulator(model, CPU, 1, 64), torch.optim.Adam(model.parameters(), 0.01)
    for _ in range(20):
        gradients.accumulate(windows)
        optimizer.step()
        gradients.zero_grad()
    write_hf_folder(
        causal_lm.trained_parameters(model), run.config, tokenizer, out, {"run.toml": run.to_portable_toml()}
    )
    arguments = ["Who?", "--model", str(out), "--temperature", "0", "--tokens", "9"]
    assert CliRunner().invoke(generate_cli.command, arguments).stdout == "Mia.\n"
    assert CliRunner().invoke(generate_cli.command, [*arguments, "--raw"]).stdout.startswith("Who?")
    result = json.loads(CliRunner().invoke(eval_cli.command, [str(out), "--data", path, "--json"]).stdout)
    assert (result["tokens"], result["loss"]) == (5, pytest.approx(gradients.loss(windows), rel=1e-4))


def test_lost_chats_and_a_missing_template_are_reported(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    chats = [turns("Q", "A")] * 50 + [turns("Q" * LENGTH, "A")] * 3 + [turns("Q", "A" * LENGTH)] * 2 + [turns("Q")] * 4
    path = write_chats(tmp_path, *chats)
    SourceLoader(chat_run(tmp_path, FAMILIES["chatml"][0]).load_tokenizer(), LENGTH, 1, 0, None).open([path]).close()
    assert "2 were truncated and 3 dropped" in caplog.text and "4 rows in total" in caplog.text
    plain = load_tokenizer("bytes")
    assert [plain.chat_text(turns("Q", "A")) for _ in range(2)] == ["user: Q\n\nassistant: A"] * 2
    assert caplog.text.count("no chat template") == 1
