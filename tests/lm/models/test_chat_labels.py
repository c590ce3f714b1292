"""With every template that TRL ships, a conversation is either refused or labeled as TRL labels it."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable
from typing import Any

import pytest
from transformers.utils.chat_template_utils import render_jinja_template

from peer.errors import ConfigError
from peer.lm.models.chat import ChatConfig, ChatTemplate
from peer.lm.models.chat_worker import FixedDate
from tests.lm.chat_templates import PUBLISHED, ROWS, published

SPECIAL: dict[str, Any] = {"bos_token": "<bos>", "eos_token": "<eos>"}

UNUSABLE = "glm[^.]*(?<!_training)|(idefics[23]|llava_next|smolvlm)(_training)?"
"""Templates without an end-of-turn token, and those that accept only lists of parts as content."""

MORE_LABELS = "qwen3_5_nothink|laguna|deepseekv4_1|diffusion_gemma"
"""Templates for which TRL does not label all that follows the generation prompt, such as unrequested reasoning."""


def characters(spans: Iterable[tuple[int, int]]) -> set[int]:
    return {at for start, end in spans for at in range(start, end)}


@pytest.mark.long
def test_no_published_template_is_mislabeled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("transformers.utils.chat_template_utils.datetime", FixedDate)
    outcomes = Counter[str]()
    for name in sorted(each.stem for each in PUBLISHED.glob("*.jinja")):
        source, oracle = published(name), f"{name.removesuffix('_training')}_training"
        tokens = {*re.findall(r"""<[^<>\s'"{}]+>|\[/?[A-Z_]+\]""", source), *SPECIAL.values()}
        template = ChatTemplate({"default": source}, SPECIAL, sorted(tokens))
        for row in (each for each in ROWS.values() if "messages" in each):
            variables = {key: row[key] for key in row.keys() & {"tools"}} | row.get("chat_template_kwargs", {})
            try:
                ours = template.render(row["messages"], variables, ChatConfig())
            except ConfigError:
                assert re.fullmatch(UNUSABLE, name)
                outcomes["unusable template"] += 1
                continue
            except ValueError:
                assert "tools" in row or row["messages"][0]["role"] == "system", name
                outcomes["refused"] += 1
                continue
            assert not any("ASK" in ours[start:end] for start, end in ours.spans), name
            if not (PUBLISHED / f"{oracle}.jinja").exists():
                outcomes["no oracle"] += 1
                continue
            rendered: Any = render_jinja_template(
                [row["messages"]],
                chat_template=published(oracle),
                return_assistant_tokens_mask=True,
                **SPECIAL,
                **variables,
            )
            (text,), (spans,) = rendered
            if text != ours:
                outcomes["other text"] += 1
            elif characters(ours.spans) == characters(spans):
                outcomes["equal"] += 1
            else:
                assert re.match(MORE_LABELS, name) and characters(ours.spans) > characters(spans), (name, row)
                outcomes["more labels"] += 1
    assert outcomes["equal"] > outcomes.total() / 2
