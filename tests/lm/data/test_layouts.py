"""The layouts of TRL and axolotl give the token ids and labels of `apply_chat_template`, or are refused by name."""

import csv
import json
import shlex
import shutil
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow
import pytest
from click.testing import CliRunner
from pyarrow import parquet
from transformers import AutoTokenizer

from peer.cli.main import group
from peer.errors import ConfigError
from peer.lm.data import loader
from peer.lm.data.loader import SourceLoader
from peer.lm.data.sampler import Cursor, Tokens
from peer.lm.manifest import Manifest
from peer.lm.models.chat import ChatConfig
from peer.lm.models.packing import UNLABELED, token_ids
from peer.lm.models.tokenizer import load_tokenizer
from tests.lm.chat_templates import ROWS, answer, call, chat_run, published, result, tool, turns
from tests.lm.fake_huggingface_hub import FakeHub
from tests.lm.join_command import start
from tests.support.messages import collect_messages

Row = dict[str, Any]
LENGTH = 256
QA = turns("Q", "A")
SECOND_ONLY = [*turns("Q", "WRONG"), *turns("R", "B")]
"""A conversation whose first answer must not be trained on."""


def share_gpt(*contents: str, **first_answer: Any) -> list[Row]:
    messages = [{"from": ("human", "gpt")[at % 2], "value": each} for at, each in enumerate(contents)]
    return [messages[0], messages[1] | first_answer, *messages[2:]]


def parts(*texts: str) -> list[Row]:
    return [{"type": "text", "text": each} for each in texts]


LAYOUTS: dict[str, tuple[Row, list[Row]]] = {
    "messages": ({"messages": turns("Q", "A", "R", "B", system="S")}, turns("Q", "A", "R", "B", system="S")),
    "content parts": (
        {"messages": [QA[0] | {"content": parts("H", "i")}, QA[1] | {"content": parts("A")}]},
        turns("Hi", "A"),
    ),
    "weight": ({"messages": [QA[0], SECOND_ONLY[1] | {"weight": 0}, *SECOND_ONLY[2:]]}, SECOND_ONLY),
    "train": ({"conversations": share_gpt("Q", "WRONG", "R", "B", train=False)}, SECOND_ONLY),
    "developer": ({"messages": [{"role": "developer", "content": "S"}, *QA]}, turns("Q", "A", system="S")),
    "no tools": ({"messages": QA, "tools": "[]", "images": None}, QA),
    "rendered copy": ({"text": "Q A", "prompt": "Q", "messages": QA}, QA),
    "sharegpt": (
        {"system": "Be a pirate.", "conversations": share_gpt("Hi", "Arr")},
        turns("Hi", "Arr", system="Be a pirate."),
    ),
    "pygmalion": ({"conversations": [{"role": "human", "value": "Q"}, {"role": "model", "value": "A"}]}, QA),
    "prompt-completion": ({"prompt": "Q", "completion": "A"}, QA),
    "conversational prompt-completion": ({"prompt": SECOND_ONLY[:3], "completion": SECOND_ONLY[3:]}, SECOND_ONLY),
    "desirable completion": ({"prompt": "Q", "completion": "A", "label": True}, QA),
    "alpaca": ({"instruction": "Q", "input": "I", "output": "A", "text": "Q I A"}, turns("Q\n\nI", "A")),
    "alpaca without input": ({"instruction": "Q", "input": "", "output": "A"}, QA),
    "alpaca with history": (
        {"system": "S", "history": [["Q", "A"], ["R", "B"]], "instruction": "T", "output": "C"},
        turns("Q", "A", "R", "B", "T", "C", system="S"),
    ),
    "history as JSON": ({"history": '[["Q", "A"]]', "prompt": "R", "response": "B"}, turns("Q", "A", "R", "B")),
    "history of messages": ({"history": QA, "prompt": "R", "response": "B"}, turns("Q", "A", "R", "B")),
    "empty history": ({"history": [], "instruction": "Q", "output": "A"}, QA),
    "history that is no dialog": ({"history": "A smoker.", "question": "Q", "answer": "A"}, QA),
    "dolly": ({"instruction": "Code?", "context": "It is 7.", "response": "7"}, turns("It is 7.\n\nCode?", "7")),
    "jeopardy": ({"question": "Q", "category": "C", "answer": "A"}, QA),
    "oasst": ({"INSTRUCTION": "Q", "RESPONSE": "A"}, QA),
    "gpteacher": ({"instruction": "Q", "input": "I", "response": "A"}, turns("Q\n\nI", "A")),
    "reflection": ({"instruction": "Q", "output": "A", "reflection": "R", "corrected": "C"}, turns("Q", "A\n\nR\n\nC")),
    "explainchoice": (
        {"question": "Q", "choices": ["x", "y"], "solution": "y", "explanation": "E"},
        turns("Q\n\nx\ny", "y\n\nE"),
    ),
    "summarizetldr": ({"article": "Q", "summary": "A"}, QA),
    "camel_ai": ({"message_1": "Q", "message_2": "A"}, QA),
    "open_orca": ({"system_prompt": "S", "question": "Q", "response": "A"}, turns("Q", "A", system="S")),
    "context_qa": ({"article": "C", "question": "Q", "answer": "A"}, turns("C\n\nQ", "A")),
    "context_qa v2": ({"question": "Code?", "context": "It is 7.", "answer": 7}, turns("It is 7.\n\nCode?", "7")),
    "creative_acr": ({"instruction": "Q", "revision": "A"}, QA),
    "metharme": ({"prompt": "Q", "generation": "A"}, QA),
    "#prompt=the subject+mail.body,completion=reply,system=tone": (
        {"the subject": "Q", "mail": {"body": "I"}, "reply": "A", "tone": "S", "text": "other"},
        turns("Q\n\nI", "A", system="S"),
    ),
    "#prompt=prompt,completion=chosen": ({"prompt": QA[:1], "chosen": QA[1:], "rejected": SECOND_ONLY[1:2]}, QA),
    "#prompt=question,completion=answers.text.0": ({"question": "Q", "answers": {"text": ["A", "B"]}}, QA),
    "#history=past,prompt=q,completion=a": ({"past": [["Q", "A"]], "q": "R", "a": "B"}, turns("Q", "A", "R", "B")),
    "#messages=dialog": ({"dialog": QA, "function": "sqrt"}, QA),
    "#dialog": ({"dialog": QA, "system": "S"}, turns("Q", "A", system="S")),
}
"""Each row with the conversation that it stands for. A name that begins with "#" is appended to the source."""


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Manifest:
    return chat_run(tmp_path_factory.mktemp("chat"))


@pytest.fixture(scope="module")
def reference(run: Manifest) -> Any:
    return AutoTokenizer.from_pretrained(Path(run.tokenizer).parent)


@pytest.fixture(scope="module")
def sources(run: Manifest) -> SourceLoader:
    return SourceLoader(run.load_tokenizer(), LENGTH, 1, 0, None)


def write(path: Path, rows: list[Row]) -> str:
    path.parent.mkdir(parents=True, exist_ok=True)
    if path.suffix == ".parquet":
        parquet.write_table(pyarrow.Table.from_struct_array(pyarrow.array(rows)), path)
    else:
        path.write_text("".join(json.dumps(each) + "\n" for each in rows))
    return str(path)


def ids_and_labels(tokens: Tokens) -> tuple[list[int], list[int]]:
    return token_ids(tokens).tolist(), np.where(tokens < UNLABELED, tokens.astype(np.int64), -100).tolist()


def expected(reference: Any, messages: list[Row]) -> tuple[list[int], list[int]]:
    """Label what each answer adds to its generation prompt."""
    ids = reference.apply_chat_template(messages, return_dict=False)
    labels = [-100] * len(ids)
    for at, message in enumerate(messages):
        if message["role"] == "assistant" and message["content"] != "WRONG":
            start = len(reference.apply_chat_template(messages[:at], add_generation_prompt=True, return_dict=False))
            end = len(reference.apply_chat_template(messages[: at + 1], return_dict=False))
            labels[start:end] = ids[start:end]
    return ids, labels


@pytest.mark.parametrize("suffix", ["jsonl", "parquet"])
@pytest.mark.parametrize("name", LAYOUTS)
def test_a_layout_has_the_ids_and_labels_of_the_chat_template(
    name: str, suffix: str, sources: SourceLoader, reference: Any, tmp_path: Path
) -> None:
    row, messages = LAYOUTS[name]
    source = write(tmp_path / f"a.{suffix}", [row]) + name * name.startswith("#")
    ids, labels = expected(reference, messages)
    assert ids_and_labels(sources.read(source, LENGTH)[: len(ids)]) == (ids, labels)
    assert [ids_and_labels(each) for each in sources.examples(source, 9)] == [(ids, labels)]


TOOLS = [tool("weather", "city"), tool("clock", "zone")]
CALLS = [call("weather", city="Rome"), call("clock", 2, zone="Z")]
RESULTS = [result('{"sky": "clear"}', "weather"), result("noon", "clock", 2)]
WITH_TOOLS: Row = {"messages": [QA[0], answer("", tool_calls=CALLS), *RESULTS, QA[1]], "tools": TOOLS}
REASONED: Row = {"messages": [QA[0], answer("A", reasoning_content="R")]}
AS_STRINGS = [
    each | {"function": each["function"] | {"arguments": json.dumps(each["function"]["arguments"])}} for each in CALLS
]
SHARE_GPT_TOOLS = [
    {"from": "human", "value": "Q"},
    {"from": "function_call", "value": json.dumps([each["function"] for each in CALLS])},
    *({"from": "observation", "value": each["content"]} for each in RESULTS),
    {"from": "gpt", "value": "A"},
]
VARIANTS: dict[str, tuple[Row, Row]] = {
    "tool calls": (WITH_TOOLS, WITH_TOOLS),
    "strings": (
        {"messages": [QA[0], {"role": "assistant", "tool_calls": AS_STRINGS}, *RESULTS, QA[1]]}
        | {"tools": json.dumps(TOOLS)},
        WITH_TOOLS,
    ),
    "sharegpt": ({"conversations": SHARE_GPT_TOOLS, "tools": json.dumps(TOOLS)}, WITH_TOOLS),
    "reasoning_content": (REASONED, REASONED),
    "thinking": ({"messages": [QA[0], answer("A", thinking="R")]}, REASONED),
    "reasoning": ({"messages": [QA[0], answer("A", reasoning="R")]}, REASONED),
    "column": ({"question": "Q", "reasoning": "R", "answer": "A"}, REASONED),
    "part": (
        {
            "messages": [
                QA[0] | {"content": parts("Q")},
                QA[1] | {"content": [{"type": "thinking", "thinking": "R"}, *parts("A")]},
            ]
        },
        REASONED,
    ),
    "variables": (ROWS["thinking off"], ROWS["thinking off"]),
}
"""Rows with reasoning or tools, each with the row in the form of transformers that it stands for."""


@pytest.fixture(scope="module")
def reasoning_run(tmp_path_factory: pytest.TempPathFactory) -> Manifest:
    return chat_run(tmp_path_factory.mktemp("reasoning"), "{{ enable_thinking }}" + published("qwen3"))


@pytest.mark.parametrize("suffix", ["jsonl", "parquet"])
@pytest.mark.parametrize("name", VARIANTS)
def test_reasoning_and_tools_reach_the_template(
    name: str, suffix: str, reasoning_run: Manifest, tmp_path: Path
) -> None:
    row, meant = VARIANTS[name]
    tokenizer, messages = reasoning_run.load_tokenizer(), collect_messages()
    (tokens,) = SourceLoader(tokenizer, 4096, 1, 0, None).examples(write(tmp_path / f"a.{suffix}", [row]), 9)
    variables = {"tools": meant.get("tools"), **meant.get("chat_template_kwargs", {})}
    theirs = AutoTokenizer.from_pretrained(Path(reasoning_run.tokenizer).parent)
    assert tokenizer.decode(token_ids(tokens)) == theirs.apply_chat_template(
        meant["messages"], tokenize=False, **variables
    )
    assert messages == []


def test_messages_are_read_from_json_in_a_csv_file(sources: SourceLoader, reference: Any, tmp_path: Path) -> None:
    with (tmp_path / "a.csv").open("w", newline="") as file:
        csv.writer(file).writerows([["messages"], [json.dumps(QA)]])
    assert ids_and_labels(sources.examples(file.name, 1)[0]) == expected(reference, QA)


@pytest.mark.parametrize(
    "row",
    [
        {"segments": [{"label": False, "text": "ab"}, {"label": True, "text": "cd"}, {"label": False, "text": "e"}]},
        {"input_ids": [*b"abcde", 0], "attention_mask": [1] * 5 + [0], "labels": [-100, -100, *b"cd", -100, 0]},
        {"input_ids": [*b"abcde"], "completion_mask": [0, 0, 1, 1, 1], "assistant_masks": [0, 1, 1, 1, 0]},
    ],
)
@pytest.mark.parametrize("small_bytes", [0, loader.SMALL_BYTES])
def test_formatted_examples_keep_their_labels_and_need_no_template(
    row: Row, small_bytes: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loader, "SMALL_BYTES", small_bytes)
    sources = SourceLoader(load_tokenizer("bytes"), 5, 1, 0, tmp_path)
    with closing(sources.open([write(tmp_path / "a.jsonl", [row] * 9)])) as mixture:
        window = mixture.read(Cursor(), 1)[0][0, :5]
    assert ids_and_labels(window) == ([*b"abcde"], [-100, -100, *b"cd", -100])  # type: ignore[arg-type]


def test_an_excluded_answer_is_never_trained_on(run: Manifest, tmp_path: Path) -> None:
    source = write(tmp_path / "a.jsonl", [LAYOUTS["weight"][0]])
    tokenizer = replace(run, chat=ChatConfig(loss="all")).load_tokenizer()
    (tokens,) = SourceLoader(tokenizer, LENGTH, 1, 0, None).examples(source, 1)
    trained = tokenizer.decode(tokens[tokens < UNLABELED])
    assert "user\nQ" in trained and "WRONG" not in trained and "assistant\nB" in trained
    with pytest.raises(ConfigError, match="chat template"):
        SourceLoader(load_tokenizer("bytes"), LENGTH, 1, 0, None).open([source])


CALL = {"role": "assistant", "content": None, "tool_calls": [{"function": {"name": "look"}}]}
PICTURE = {"role": "user", "content": [*parts("Q"), {"type": "image_url", "image_url": {"url": "a.png"}}]}


@pytest.mark.parametrize(
    ("row", "words"),
    [
        ({"messages": [QA[0], CALL]}, "does not render tool calls"),
        ({"messages": QA, "tools": "weather"}, '"tools" is not a list'),
        ({"conversations": [{"from": "function_call", "value": '{"a": 1}'}]}, 'no "name"'),
        ({"messages": [QA[0], answer("", tool_calls=[{"name": "f", "arguments": "{"}])]}, "not a JSON object"),
        ({"messages": QA, "chat_template_kwargs": {"chat_template": "A"}}, 'must not set "chat_template"'),
        ({"messages": [PICTURE, QA[1] | {"content": parts("A")}]}, 'images .*"image_url"'),
        ({"question": "Q", "answer": "A", "image": "a.png"}, 'images .*"image"'),
        ({"conversations": share_gpt("Q", "A", train_detail=[{"begin_offset": 0}])}, '"train_detail"'),
        ({"conversations": share_gpt("Q", "A", weight=0.5)}, '"weight" .* 0 or 1'),
        ({"conversations": share_gpt("Q", "A", weight=0)}, "every answer is excluded"),
        ({"messages": [QA[0] | {"train": True}, QA[1]]}, "only the assistant's"),
        ({"messages": [QA[0] | {"role": "Ann"}, QA[1]]}, "role 'Ann'"),
        ({"system": "T", "messages": turns("Q", "A", system="S")}, "two system prompts"),
        ({"prompt": "Q", "completion": "WRONG", "label": False}, "undesirable"),
        ({"prompt": "Q", "completion": "WRONG", "label": 0}, "undesirable"),
        ({"question": "Q", "choices": ["x", "Bay"], "answer": "B"}, "no letters"),
        ({"history": ["Q", "A"], "instruction": "R", "output": "B"}, '"history" is neither'),
        ({"question": "Q", "answer": ["A", "B"]}, "completion=answer.0"),
        ({"messages": [QA[0], QA[1] | {"content": " "}]}, "an answer is empty"),
        ({"question": "Q", "choices": ["x", "y"], "answer": 1}, "index"),
        ({"prompt": "Q", "chosen": "A", "rejected": "B"}, "prompt=prompt,completion=chosen"),
        ({"input_ids": [1, 2], "labels": [2, 3]}, "do not shift"),
        ({"input_ids": [1, 9999]}, "token 9999"),
    ],
)
@pytest.mark.parametrize("suffix", ["jsonl", "parquet"])
def test_what_cannot_be_trained_on_is_refused_by_name(
    row: Row, words: str, suffix: str, sources: SourceLoader, tmp_path: Path
) -> None:
    with pytest.raises(ConfigError, match=words):
        sources.open([write(tmp_path / f"a.{suffix}", [row] * 3)])


@pytest.mark.parametrize("suffix", ["jsonl", "parquet"])
def test_every_ignored_column_and_every_reason_to_skip_is_named(
    suffix: str, sources: SourceLoader, tmp_path: Path
) -> None:
    rows: list[Row] = [{"messages": QA, "topic": "T"}] * 200
    rows += [{"messages": [QA[0] | {"name": "Ann"}, QA[1]], "late": 1}, *[{"messages": [QA[0], CALL]}] * 2]
    rows += [{"messages": QA, "images": ["a.png"]}]
    messages = collect_messages()
    sources = replace(sources, cache=tmp_path)
    sources.open([write(tmp_path / f"a.{suffix}", rows)]).close()
    ignored = " ".join(each for each in messages if "ignored columns" in each)
    assert ignored.count("topic") == ignored.count("messages.name") == 1 and "late" in ignored
    assert any(
        "2 because the chat template does not render tool calls" in each and "1 because images" in each
        for each in messages
    )
    messages.clear()
    sources.open([str(shutil.copy(tmp_path / f"a.{suffix}", tmp_path / f"cached.{suffix}"))]).close()
    assert any("ignored columns" in each and "topic" in each for each in messages)


@pytest.mark.parametrize("suffix", ["jsonl", "parquet"])
def test_a_mapping_does_not_select_undesirable_answers(suffix: str, sources: SourceLoader, tmp_path: Path) -> None:
    rows: list[Row] = [{"q": "Q", "a": "WRONG", "label": False}, {"q": "Q", "a": "A", "label": True}]
    messages = collect_messages()
    (tokens,) = sources.examples(write(tmp_path / f"a.{suffix}", rows) + "#prompt=q,completion=a", 9)
    assert "WRONG" not in sources.tokenizer.decode(token_ids(tokens))
    assert not any("ignored columns" in each for each in messages)


# ------------------------------------------------------------------ previews


SYSTEM = "Be a pirate. " * 12
PIRATE = {"system": SYSTEM, "conversations": share_gpt("Hi\x1b", "Nay", "Ü?", "Arr 😀", weight=0), "id": 1}
SHOWN = f"""<|im_start|>system
  | {SYSTEM}<|im_end|>
  | <|im_start|>user
  | Hi\\x1b<|im_end|>
  | <|im_start|>assistant
  | Nay<|im_end|>
  | <|im_start|>user
  | Ü?<|im_end|>
  | <|im_start|>assistant
  | ⟦Arr 😀<|im_end|>
  | ⟧"""


@pytest.mark.parametrize("place", ["tokenized", "streamed", "hub"])
def test_one_whole_example_is_shown_before_training(
    place: str, sources: SourceLoader, fake_hub: FakeHub, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loader, "SMALL_BYTES", loader.SMALL_BYTES * (place == "tokenized"))
    path = write(fake_hub.folder / "some/chats/train.jsonl", [PIRATE] * 9)
    messages = collect_messages()
    with closing(sources.open(["hf:some/chats" if place == "hub" else path])) as mixture:
        mixture.read(Cursor(), 3)
    assert [each.count(SHOWN) for each in messages if "⟦" in each] == [1]


def test_the_preview_command_needs_neither_the_weights_nor_a_run(
    run: Manifest, fake_hub: FakeHub, tmp_path: Path
) -> None:
    folder = Path(shutil.copytree(Path(run.tokenizer).parent, fake_hub.folder / "some/chat"))
    (folder / "model.safetensors").write_bytes(bytes(1_000_000))
    (tmp_path / "a.txt").write_text("Plain text.\n" * 500)
    arguments = ["preview", "--init", "hf:some/chat", "--lora", "4", "--home", str(tmp_path / "home")]
    arguments += ["--data", write(tmp_path / "a.jsonl", [PIRATE] * 9), "--data", str(tmp_path / "a.txt")]
    messages = collect_messages()
    output = CliRunner().invoke(group, [*arguments, "--examples", "7"], catch_exceptions=False).stdout
    assert output.count(SHOWN) == 7 and "P⟦lain text.\n  | Plain text." in output
    assert any("ignored columns: id" in each for each in messages)
    assert fake_hub.sent_bytes < 100_000 and not (tmp_path / "home").exists()


@pytest.mark.parametrize(
    ("content", "words"),
    [
        ("text\n" + "A tide.\n" * 2000 + '"A" tide.\n', "line 2,002"),
        ("question,answer\n" + "Q,A\n" * 1500 + "Q,\n" * 2000, "only 42% usable"),
        ("text\nA tide.\n", "too small"),
    ],
    ids=["malformed", "mostly skipped", "too small"],
)
def test_the_preview_refuses_what_training_refuses(content: str, words: str, tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text(content)
    options = ["--model", "gpt-nano", "--data", str(tmp_path / "a.csv")]
    with pytest.raises(ConfigError, match=words) as in_preview:
        group.main(["preview", *options, "--home", str(tmp_path / "unused")], standalone_mode=False)
    with pytest.raises(ConfigError) as in_training:
        start(str(tmp_path / "home"), shlex.join(options))
    assert str(in_preview.value) == str(in_training.value)


def test_the_preview_names_the_files_and_shows_every_character(tmp_path: Path) -> None:
    text = "no\u00a0break 👩\u200d🔬 می\u200cخواهم\u3000\U0001fae9"
    for name in ("train", "test"):
        write(tmp_path / "data" / f"{name}.jsonl", [{"text": f"A {text}" + "潮" * 999}] * 9)
    arguments = ["preview", "--model", "gpt-nano", "--data", str(tmp_path / "data"), "--home", str(tmp_path / "home")]
    used, left_out, examples = CliRunner().invoke(group, arguments, catch_exceptions=False).stdout.split("\n\n", 2)
    assert "train.jsonl" in used and "test.jsonl" in left_out
    assert text in examples and "\ufffd" not in examples


def test_a_preview_reports_a_bad_row_once(tmp_path: Path) -> None:
    rows = (f"question {number},answer {number}" for number in range(100))
    (tmp_path / "rows.csv").write_text("\n".join(["prompt,completion", "a,b,c", *rows]))
    messages = collect_messages()
    options = ["--model", "gpt-nano", "--data", str(tmp_path / "rows.csv"), "--home", str(tmp_path / "home")]
    group.main(["preview", *options], standalone_mode=False)
    assert sum("line 2" in each for each in messages) == 1
