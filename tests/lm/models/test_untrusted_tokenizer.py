"""A chat template and a tokenizer's configuration come from the organizer, and must not harm a peer."""

import json
import os
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import psutil
import pytest

from peer.errors import ConfigError
from peer.lm.models.chat import MAX_CONVERSATION_BYTES, MAX_MESSAGES
from peer.lm.models.tokenizer import Tokenizer, load_tokenizer
from tests.lm.chat_templates import CHATML, chat_run, published, tool, turns

LOOP = "{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}"
DOUBLING = "{% set n = namespace(s='a') %}{% for i in range(99) %}{% set n.s = n.s + n.s %}{% endfor %}"


def with_template(folder: Path, source: str) -> Tokenizer:
    return chat_run(folder, source).load_tokenizer()


def find_worker() -> psutil.Process:
    (worker,) = (each for each in psutil.Process().children() if "chat_worker" in " ".join(each.cmdline()))
    return worker


@pytest.mark.slow
@pytest.mark.parametrize(
    ("attack", "limit"),
    [
        (LOOP, "CPU time"),
        ("{{ 10 ** (10 ** 10) }}", "CPU time"),
        ("{{ 'a' * 10 ** 10 }}", "memory"),
        ("{{ 'a' | center(10 ** 10) }}", "memory"),
        (DOUBLING, "memory"),
        ("{{ 'a' * 10 ** 6 }}", "output"),
    ],
    ids=["loops", "power", "repetition", "filter", "doubling", "output"],
)
def test_a_template_that_exceeds_a_limit_is_stopped(attack: str, limit: str, tmp_path: Path) -> None:
    tokenizer = with_template(tmp_path, "{% if 'now' in messages[0].content %}" + attack + "{% endif %}" + CHATML)
    with pytest.raises(ConfigError, match=limit):
        tokenizer.chat_text(turns("now", "A"))


@pytest.mark.parametrize(
    ("attack", "reason"),
    [
        ("{% macro f() %}{{ f() }}{% endmacro %}{{ f() }}", "recursion"),
        ("{{ " + "(" * 9999 + "1" + ")" * 9999 + " }}", "recursion"),
        ("{{ cycler.__init__.__globals__.os.getcwd() }}", "unsafe"),
        ("{% include '/etc/passwd' %}", "no loader"),
        ("{{ raise_exception('\x1b[2J' * 9999) }}", "fails"),
        ("{# " + "a" * 300_000 + " #}", "characters"),
    ],
    ids=["recursion", "nesting", "escape", "include", "message", "size"],
)
def test_a_hostile_template_is_refused_and_plain_text_still_works(attack: str, reason: str, tmp_path: Path) -> None:
    tokenizer = with_template(tmp_path, attack + CHATML)
    with pytest.raises(ConfigError, match=reason) as error:
        tokenizer.chat_text(turns("Q", "A"))
    assert str(error.value).isprintable() and len(str(error.value)) < 500
    assert tokenizer.encode("Q").tolist() == [ord("Q")] and tokenizer.stop_ids == [tokenizer.end_of_text]


@pytest.mark.slow
def test_an_honest_template_renders_the_largest_conversation(tmp_path: Path) -> None:
    """Gemma 4's template takes quadratic time in the messages, and is slow for tools."""
    tokenizer = with_template(tmp_path, published("gemma4_v5").replace("<turn|>", "<end_of_turn>"))
    messages = turns(*["word " * (MAX_CONVERSATION_BYTES // MAX_MESSAGES // 6)] * MAX_MESSAGES)
    variables = {"tools": [tool(f"tool{number}", "city") for number in range(200)]}
    assert tokenizer.chat_text(messages, variables).count("<|turn>model") == MAX_MESSAGES // 2
    with pytest.raises(ValueError, match="more than"):
        tokenizer.chat_text([*messages, *turns("Q", "A")], variables)


def test_a_template_sees_neither_the_date_nor_chance(tmp_path: Path) -> None:
    tokenizer = with_template(tmp_path, "{{ strftime_now('%d %b %Y %H:%M') }} {{ range(9999) | random }}" + CHATML)
    first, second = (tokenizer.chat_text(turns("Q", "A")) for _ in range(2))
    assert first == second and first.startswith("26 Jul 2024 00:00")


def test_the_template_is_part_of_the_run_id(tmp_path: Path) -> None:
    sources = {"a": CHATML, "b": CHATML, "c": " " + CHATML}
    first, same, other = (chat_run(tmp_path / name, source).run_id for name, source in sources.items())
    assert first == same != other


def test_threads_receive_their_own_conversations(tmp_path: Path) -> None:
    tokenizer = with_template(tmp_path, CHATML)
    with ThreadPoolExecutor(4) as pool:
        texts = pool.map(lambda number: tokenizer.chat_text(turns("Q", f"A{number}.")), range(100))
    assert all(f"A{number}." in text for number, text in enumerate(texts))


@pytest.mark.slow
def test_the_worker_cannot_open_files_and_is_replaced_if_it_is_killed(tmp_path: Path) -> None:
    tokenizer = with_template(tmp_path, CHATML)
    expected, worker = tokenizer.chat_text(turns("Q", "A")), find_worker()
    assert worker.rlimit(psutil.RLIMIT_NOFILE) == worker.rlimit(psutil.RLIMIT_FSIZE) == (0, 0)
    worker.kill()
    os.waitid(os.P_PID, worker.pid, os.WEXITED | os.WNOWAIT)
    assert tokenizer.chat_text(turns("Q", "A")) == expected


@pytest.fixture(scope="module")
def opened() -> Iterator[list[str]]:
    """The paths that Python code opens. An audit hook cannot be removed, so it is only deactivated."""
    paths: list[str] = []
    is_active = True
    sys.addaudithook(lambda event, values: paths.append(str(values[0])) if is_active and event == "open" else None)
    yield paths
    is_active = False


@pytest.mark.parametrize("file", ["tokenizer_config.json", "special_tokens_map.json"])
@pytest.mark.parametrize("kind", ["TokenizersBackend", "GPT2Tokenizer", "BertJapaneseTokenizer", "AutoModel"])
def test_a_configuration_cannot_name_files_or_code(kind: str, file: str, tmp_path: Path, opened: list[str]) -> None:
    folder, private = tmp_path / "run", tmp_path / "private"
    load_tokenizer("bytes").save(folder)
    load_tokenizer("bytes").save(private)
    secret = private / "tokenizer.4.0.0.json"
    secret.write_text(
        (private / "tokenizer.json").read_text().replace('"a": 97', '"a": 98').replace('"b": 98', '"b": 97')
    )
    (folder / "code.py").write_text(f"open({str(tmp_path / 'executed')!r}, 'w')")
    hostile: dict[str, Any] = dict.fromkeys(
        ("tokenizer_file", "vocab_file", "gguf_file", "vocab", "merges"), str(secret)
    )
    hostile |= {"fast_tokenizer_files": [str(secret)], "init_inputs": [str(secret)]}
    hostile |= {"auto_map": {"AutoTokenizer": ["code.Tokenizer", None]}, "trust_remote_code": True}
    settings = {"eos_token": "<|endoftext|>", "tokenizer_class": kind}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    (folder / file).write_text(json.dumps(settings | hostile))
    opened.clear()
    assert load_tokenizer(str(folder)).encode("ab").tolist() == [97, 98]
    assert opened and not any("private" in each for each in opened) and not (tmp_path / "executed").exists()


def test_a_flood_of_special_tokens_is_refused(tmp_path: Path) -> None:
    load_tokenizer("bytes").save(tmp_path)
    flood = {"extra_special_tokens": [f"<{number}>" for number in range(20_000)]}
    (tmp_path / "tokenizer_config.json").write_text(json.dumps(flood))
    with pytest.raises(ConfigError, match="special tokens"):
        load_tokenizer(str(tmp_path))
