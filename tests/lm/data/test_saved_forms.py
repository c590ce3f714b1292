"""A table gives the same examples however it was saved, or is refused with its line and the cause."""

import csv
import json
import random
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import datasets
import pandas
import pytest

from peer.errors import ConfigError
from peer.lm.data import json_files, loader
from peer.lm.data.layouts import RecordReader
from peer.lm.data.loader import SourceLoader
from peer.lm.data.token_files import TokenizedSource, tokenize_source
from peer.lm.models.packing import token_ids
from peer.lm.models.tokenizer import Tokenizer, load_tokenizer
from tests.lm.chat_templates import ROWS, chat_run, published, turns
from tests.support.messages import collect_messages

Row = dict[str, Any]
Save = Callable[[list[Row], Path], object]
BYTES = load_tokenizer("bytes")

WORDS = (
    *("tide", "a, b", "c;d", "e\tf", "two\nlines", "\n\n", '"Quoted" first', 'six feet 2"', "it's", "C:\\new\\", "''"),
    *(
        "naïve",
        "潮汐",
        "👩\u200d🔬",
        "no\u00a0break",
        "\u2028",
        "  indented",
        "007",
        "1e5",
        "=1+1",
        "#",
        "[1, 2]",
        "{}",
    ),
    *("None", "null", "NA", "NaN", "True", "[{'a': 1} {'b': 2}]"),
)
"""Texts that a writer or a reader of some format treats specially."""


def phrase(draw: random.Random) -> str:
    return " ".join(draw.choices(WORDS, k=draw.randint(1, 3))) + draw.choice(["", "", "."])


def instruction(draw: random.Random) -> tuple[Row, list[Row] | str | None]:
    system, more = (draw.choice([None, f"{phrase(draw)}!"]) for _ in range(2))
    prompt, answer = f"{phrase(draw)}?", draw.choice([*WORDS[-6:], *[f"{phrase(draw)}."] * 9, None, None])
    row = {"system": system, "instruction": prompt, "input": more, "output": answer}
    return row, answer and turns(f"{prompt}\n\n{more}" if more else prompt, answer, system=system or "")


def rated_completion(draw: random.Random) -> tuple[Row, list[Row] | str | None]:
    messages, is_good = turns(f"{phrase(draw)}?", f"{phrase(draw)}."), draw.random() < 0.8
    return {"prompt": messages[:1], "completion": messages[1:], "label": is_good}, messages if is_good else None


def chat(draw: random.Random) -> tuple[Row, list[Row] | str | None]:
    messages = turns(*(f"{phrase(draw)}." for _ in range(draw.choice([2, 4])))) if draw.random() < 0.9 else None
    return {"id": draw.randrange(99), "messages": messages}, messages


def document(draw: random.Random) -> tuple[Row, list[Row] | str | None]:
    text = f"{phrase(draw)}." if draw.random() < 0.8 else None
    return {"text": text}, text


TABLES = (instruction, rated_completion, chat, document)
"""Functions that draw a row, together with what it stands for, or None if it has to be skipped."""


def by_hand(encoding: str = "utf-8", name: Callable[[str], str] = str, head: str = "", **dialect: Any) -> Save:
    """Write a CSV file as a spreadsheet does, with lists as JSON."""

    def save(rows: list[Row], path: Path) -> None:
        with path.open("w", encoding=encoding, newline="") as file:
            file.write(head)
            cells = ([json.dumps(v) if isinstance(v, list) else v for v in row.values()] for row in rows)
            csv.writer(file, **dialect).writerows([map(name, rows[0]), *cells])

    return save


def as_text(render: Callable[[list[Row]], str], **options: Any) -> Save:
    return lambda rows, path: path.write_text(render(rows), **{"encoding": "utf-8"} | options)


def with_pandas(method: str, **options: Any) -> Save:
    return lambda rows, path: getattr(pandas.DataFrame(rows), method)(path, **options)


def with_datasets(method: str) -> Save:
    return lambda rows, path: getattr(datasets.Dataset.from_list(rows), method)(str(path))


def with_splits(rows: list[Row], path: Path) -> None:
    splits = {"train": rows, "test": rows[:3], "validation": rows[3:6]}
    datasets.DatasetDict({name: datasets.Dataset.from_list(each) for name, each in splits.items()}).save_to_disk(path)


def lines(rows: list[Row], **options: Any) -> str:
    return "".join(json.dumps(row, **options) + "\n" for row in rows)


def with_nan(rows: list[Row]) -> list[Row]:
    return [{name: float("nan") if cell is None else cell for name, cell in row.items()} for row in rows]


FORMS: dict[str, Save] = {
    "lines.jsonl": as_text(lines),
    "lines.json": as_text(lines),
    "nan.jsonl": as_text(lambda rows: lines(with_nan(rows))),
    "nan.json": as_text(lambda rows: json.dumps(with_nan(rows))),
    "notepad.JSONL": as_text(lambda rows: lines(rows, ensure_ascii=False) + "\n", encoding="utf-8-sig", newline="\r\n"),
    "mac.jsonl": as_text(lines, newline="\r"),
    "indented.jsonl": as_text(lambda rows: lines(rows, indent=2)),
    "array.jsonl": as_text(lambda rows: json.dumps(rows, indent=2), newline="\r\n"),
    "wrapped.json": as_text(lambda rows: json.dumps({"version": 1, "data": rows}, indent=1)),
    "columns.json": as_text(lambda rows: json.dumps({name: [row[name] for row in rows] for name in rows[0]})),
    "capitals.jsonl": as_text(lambda rows: re.sub(r'"(\w+)":|"user"', lambda each: each[0].title(), lines(rows))),
    "excel.csv": by_hand("utf-8-sig"),
    "german.csv": by_hand("utf-8-sig", delimiter=";"),
    "declared.csv": by_hand(head="sep=|\r\n", delimiter="|"),
    "quoted.csv": by_hand(name=lambda name: f" {name.upper()} ", quoting=csv.QUOTE_ALL),
    "excel.tsv": by_hand(delimiter="\t"),
    "windows.csv": as_text(lambda rows: pandas.DataFrame(rows).to_csv(index=False), newline="\r\n"),
    "placeholders.csv": with_pandas("to_csv", index=False, na_rep="nan"),
    "pandas.csv": with_pandas("to_csv"),
    "pandas.csv.gz": with_pandas("to_csv", index=False),
    "pandas.tsv": with_pandas("to_csv", sep="\t"),
    "pandas.parquet": with_pandas("to_parquet"),
    "pandas.jsonl": with_pandas("to_json", orient="records", lines=True),
    "pandas.json": with_pandas("to_json"),
    **{f"{each}.json": with_pandas("to_json", orient=each) for each in ("records", "split", "index", "table")},
    "datasets.jsonl": with_datasets("to_json"),
    "datasets.csv": with_datasets("to_csv"),
    "datasets.parquet": with_datasets("to_parquet"),
    "dataset": with_datasets("save_to_disk"),
    "splits": with_splits,
}


@pytest.fixture(scope="module")
def tokenizer(tmp_path_factory: pytest.TempPathFactory) -> Tokenizer:
    return chat_run(tmp_path_factory.mktemp("chat")).load_tokenizer()


def read(path: Path, tokenizer: Tokenizer = BYTES, mapping: str = "", cache: Path | None = None) -> TokenizedSource:
    return tokenize_source(str(path), tokenizer, cache, RecordReader(mapping, tokenizer.chat_text, str(path)), False)


def text_of(path: Path, content: str, mapping: str = "") -> str:
    path.write_text(content, encoding="utf-8")
    return BYTES.decode(read(path, mapping=mapping).tokens).replace("<|endoftext|>", "|")


@pytest.mark.parametrize("seed", [0, *(pytest.param(each, marks=pytest.mark.slow) for each in (1, 2, 3))])
@pytest.mark.parametrize("table", TABLES)
def test_every_form_of_a_table_gives_the_same_tokens(
    table: Callable[[random.Random], tuple[Row, list[Row] | str | None]],
    seed: int,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(json_files, "_CHUNK_CHARACTERS", 1 + 7 * seed)  # Values are cut at every position.
    draw = random.Random(seed)
    rows, meant = zip(*(table(draw) for _ in range(30)), strict=True)
    texts = [
        each if isinstance(each, str) else "\n\n".join(f"{turn['role']}: {turn['content']}" for turn in each)
        for each in filter(None, meant)
    ]
    for name, save in FORMS.items():
        save(list(rows), tmp_path / name)
        found = read(tmp_path / name)
        assert found.tokens.tolist() == [token for text in texts for token in (*text.encode(), 256)], name
        assert (found.rows.valid, found.rows.total) == (len(texts), len(rows)), name


@pytest.mark.parametrize("form", ["datasets.jsonl", "datasets.parquet", "dataset", "pandas.csv", "pandas.parquet"])
def test_tool_calls_survive_the_nulls_that_a_table_adds(form: str, tmp_path_factory: pytest.TempPathFactory) -> None:
    folder = tmp_path_factory.mktemp("tools")
    tokenizer = chat_run(folder, published("qwen3")).load_tokenizer()
    rows = [{"messages": row["messages"], "tools": row.get("tools")} for row in ROWS.values() if "tools" in row]
    for name in ("lines.jsonl", form):
        FORMS[name](rows, folder / name)
    expected = tokenizer.decode(token_ids(read(folder / "lines.jsonl", tokenizer).tokens))
    assert "<tool_call>" in expected
    assert tokenizer.decode(token_ids(read(folder / form, tokenizer).tokens)) == expected


def test_fields_that_datasets_stores_as_json_are_decoded(tmp_path: Path) -> None:
    features = datasets.Features(messages=datasets.List(datasets.Json()))
    datasets.Dataset.from_list([{"messages": turns("Q", "A")}], features).to_parquet(tmp_path / "a.parquet")
    assert BYTES.decode(read(tmp_path / "a.parquet").tokens) == "user: Q\n\nassistant: A<|endoftext|>"


QA = json.dumps(turns("Q", "A"))
CELL = '"' + QA.replace('"', '""') + '"'


@pytest.mark.parametrize(
    ("name", "content", "mapping"),
    [
        ("a.csv", "Question, Answer\nQ, A\n", ""),
        ("a.csv", "\nquestion,answer,\nQ,A,\n  \n", ""),
        ("a.csv", "question,answer,notes\nQ,A\n", ""),
        ("a.csv", "instruction,input,output\nQ,None,A\n", ""),
        ("a.csv", "Frage,Antwort\nQ,A\n", "prompt=frage,completion=ANTWORT"),
        ("a.csv", f"text\n{CELL}\n", "messages=text"),
        ("a.csv", "q,a\nQ,\"{'text': ['A', 'B']}\"\n", "prompt=q,completion=a.text.0"),
        ("a.jsonl", '{"conversations": [{"from": " Human", "value": "Q"}, {"from": "GPT", "value": "A"}]}', ""),
        ("a.jsonl", '{"prompt": "Q", "completion": "A<|endoftext|>\\n"}', ""),
        ("a.json", f"[{QA}]", ""),
        ("a.json", f'{{\n"messages": {QA}\n}}', ""),
    ],
)
def test_a_row_that_was_written_by_hand_is_read(name: str, content: str, mapping: str, tmp_path: Path) -> None:
    assert text_of(tmp_path / name, content, mapping) == "user: Q\n\nassistant: A|"


GOOD = 'question,answer\nQ,"two\nlines"\nQ,A\n'


@pytest.mark.parametrize(
    ("name", "content", "words"),
    [
        ("a.csv", GOOD + "Q,Well, yes\n", r"3 cells.*header has 2.*\[line 5\]"),
        ("a.csv", GOOD + "Q\n", r"1 cell\b.*\[line 5\]"),
        ("a.csv", GOOD + "Q,\n", r'"answer" is empty \[line 5\]'),
        ("a.csv", GOOD + ",\n", r"no text \[line 5\]"),
        ("a.csv", GOOD + "Q,#NAME?\n", r"#NAME\? of a spreadsheet.*\[line 5\]"),
        ("a.csv", GOOD + "Qué,Sí\nQ,caf\udce9\n", r"not UTF-8.*\[line 6\]"),
        ("a.csv", "question,answer,explanation\nQ,A,E\nQ,,E\n", r'"answer" is empty \[line 3\]'),
        ("a.csv", "context,question,answer\nC,Q,A\nC,,A\n", r'"question" is empty \[line 3\]'),
        ("a.csv", "prompt,completion,text\nQ,A,QA\nQ,,Qnan\n", r'"completion" is empty \[line 3\]'),
        ("a.jsonl", '{"text": "a"}\n\n{"text": " "}\n{"text": ""}\n', r"2 because .* no text \[line 3, line 4\]"),
        ("a.jsonl", lines([{"messages": turns(each, "A")} for each in "Q "]), r"user is empty \[line 2\]"),
        ("a.jsonl", '{"text": "a"}\n{"text": "b"},\n', r"invalid JSON \(Extra data\) \[line 2\]"),
        ("a.json", '[\n{"text": "a"},\n\n{"body":\n"b"}]', r"columns are body \[line 4\]"),
    ],
)
def test_a_skipped_row_is_reported_with_its_line_even_from_the_cache(
    name: str, content: str, words: str, tmp_path: Path
) -> None:
    (tmp_path / name).write_text(content, "utf-8", "surrogateescape")
    for _ in range(2):
        assert re.search(words, read(tmp_path / name, cache=tmp_path / "cache").rows.problems)


@pytest.mark.parametrize(
    ("name", "content", "words"),
    [
        ("a.tsv", 'question\tanswer\nQ\tA\nQ\t"No," she said.\nQ\tA\n', "line 3, a cell begins with a double quote"),
        ("a.csv", GOOD + 'Q,"open\nQ,A\n', "line 5, a cell begins with a double quote"),
        ("a.csv", "Our answers,\n,\n" + GOOD, "line 1, must name the columns.*Our answers"),
        ("a.csv", "question,answer,Answer\nQ,A,B\n", 'line 1 has the column "answer" twice'),
        ("a.csv", (GOOD + "Q,café\n").encode("cp1252"), "line 5 .* not UTF-8.*CSV UTF-8"),
        ("a.csv", GOOD.encode("utf-16"), "line 1 .* not UTF-8"),
        ("a.xlsx", b"PK\x03\x04", "CSV UTF-8"),
        ("a.csv", f"text\n{CELL}\n", "line 2: .*SOURCE#messages=text"),
        ("a.jsonl", json.dumps({"text": repr(turns("Q", "A"))}), "line 1: .*SOURCE#messages=text"),
        ("a.csv", "messages\n\"[{'role': 'user', 'content': array([1])}]\"\n", "line 2: .*save the data as JSON Lines"),
        ("a.json", QA, 'line 1: .*single message.*"messages"'),
        ("a.json", '[\n{"text": "a"}\n{"text": "b"}]', "line 3 is invalid JSON .*comma"),
        ("a.json", '[\n{"text": "a"},\n{"text": \'b\'}]', "line 3 is invalid JSON"),
        ("a.json", '[\n{"text": "a"},\n{"text": "b', "line 3 is invalid JSON"),
        ("a.json", '[\n{"text": "a"},\n', "line 3 is invalid JSON"),
        ("a.json", '{"train": [{"text": "a"}], "test": [{"text": "b"}]}', r"several lists of rows \(train, test\)"),
        ("a.jsonl.txt", f'{{"messages": {QA}}}\n', "extension .jsonl"),
        ("a.txt", '{"prompt": "Q", "completion": "A"}\n', "extension .jsonl"),
        ("a.txt", "Question\tAnswer\r\nQ\tA\r\n", "extension .csv"),
    ],
)
def test_an_ambiguous_file_is_refused_with_its_line_and_the_cause(
    name: str, content: str | bytes, words: str, tmp_path: Path
) -> None:
    (tmp_path / name).write_bytes(content.encode() if isinstance(content, str) else content)
    with pytest.raises(ConfigError, match=words):
        read(tmp_path / name)


def test_a_streamed_file_is_refused_if_its_sample_is_malformed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loader, "SMALL_BYTES", 0)
    (tmp_path / "a.csv").write_text(GOOD + 'Q,"No," she said.\n')
    with pytest.raises(ConfigError, match="line 5"):
        SourceLoader(BYTES, 8, 1, 0, None).open([str(tmp_path / "a.csv")])


def test_an_object_that_is_too_large_to_parse_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(json_files, "MAX_VALUE_CHARACTERS", 100)
    rows = [{"text": "a"}] * 50
    assert text_of(tmp_path / "a.json", json.dumps(rows)) == "a|" * 50
    with pytest.raises(ConfigError, match="one row per line"):
        text_of(tmp_path / "a.json", json.dumps({"data": rows}))


def test_a_quoted_cell_that_is_too_long_names_the_limit(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"line 5.*within 16 MB"):
        text_of(tmp_path / "a.csv", GOOD + 'Q,"' + 17 * ("a" * (1 << 20) + "\n") + '"\n')


def test_rows_that_two_stray_quotes_join_are_reported(tmp_path: Path) -> None:
    messages = collect_messages()
    text_of(tmp_path / "code.tsv", 'question\tanswer\nQ\t"def f():\n\treturn 1"\n')
    assert messages == []
    text_of(tmp_path / "a.tsv", 'question\tanswer\nQ\t"Well\nQ\tA\nQ\tIt is 5"\n')
    assert ["lines 2 to 4" in each for each in messages] == [True]


def test_empty_rows_do_not_make_a_source_unusable(tmp_path: Path) -> None:
    assert text_of(tmp_path / "a.csv", "id,text\n" + ",\n" * 200 + "1,a\n") == "a|"


@pytest.mark.parametrize("end", ["<|im_end|>", "<|im_end|>\n", "<|endoftext|> \n"])
def test_an_end_token_is_never_doubled(end: str, tokenizer: Tokenizer, tmp_path: Path) -> None:
    text = f"<|im_start|>assistant\nA{end}"
    (tmp_path / "a.txt").write_text(text)
    for name, row in {"a.jsonl": {"text": text}, "b.jsonl": {"messages": turns("Q", f"A{end}")}}.items():
        (tmp_path / name).write_text(json.dumps(row))
    for name in ("a.txt", "a.jsonl"):
        assert tokenizer.decode(read(tmp_path / name, tokenizer).tokens) == text
    assert tokenizer.decode(token_ids(read(tmp_path / "b.jsonl", tokenizer).tokens)).endswith("\nA<|im_end|>\n")


def test_a_prompt_is_never_formatted_twice(tokenizer: Tokenizer, tmp_path: Path) -> None:
    prompt = "<|im_start|>user\nQ<|im_end|>\n<|im_start|>assistant\n"
    (tmp_path / "a.jsonl").write_text(json.dumps({"prompt": prompt, "completion": "A"}))
    with pytest.raises(ConfigError, match="already formatted"):
        SourceLoader(tokenizer, 64, 1, 0, None).open([str(tmp_path / "a.jsonl")])
