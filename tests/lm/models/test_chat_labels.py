"""With every template that TRL ships, a conversation is either refused or labeled as TRL labels it.

An answer must also continue the generation prompt, even if the template renders a finished answer differently.
"""

import re
from collections import Counter
from collections.abc import Iterable
from typing import Any

import pytest
from transformers.utils.chat_template_utils import render_jinja_template

from peer.errors import ConfigError
from peer.lm.models.chat import ChatConfig, ChatTemplate, Conversation
from peer.lm.models.chat_worker import FixedDate
from tests.lm.chat_templates import PUBLISHED, ROWS, published

SPECIAL: dict[str, Any] = {"bos_token": "<bos>", "eos_token": "<eos>"}

UNUSABLE = "glm[^.]*(?<!_training)|(idefics[23]|llava_next|smolvlm)(_training)?"
"""Templates without an end-of-turn token, and those that accept only lists of parts as content."""

MORE_LABELS = "qwen3_5_nothink|laguna|deepseekv4_1|diffusion_gemma|minicpmv4_7|tinyllama"
"""Templates for which TRL does not label all that follows the generation prompt, such as unrequested reasoning."""


def characters(spans: Iterable[tuple[int, int]]) -> set[int]:
    return {at for start, end in spans for at in range(start, end)}


def load_template(name: str) -> ChatTemplate:
    source = published(name)
    tokens = {*re.findall(r"""<[^<>\s'"{}]+>|\[/?[A-Z_]+\]""", source), *SPECIAL.values()}
    return ChatTemplate({"default": source}, SPECIAL, sorted(tokens))


def variables_of(row: dict[str, Any]) -> dict[str, Any]:
    return {key: row[key] for key in row.keys() & {"tools"}} | dict(row.get("chat_template_kwargs", {}))


def render(name: str, row: dict[str, Any]) -> Conversation:
    return load_template(name).render(row["messages"], variables_of(row), ChatConfig())


def render_with_trl(name: str, row: dict[str, Any]) -> tuple[str, set[int]]:
    """Return the text and the labeled characters that TRL's training variant of a template gives."""
    rendered: Any = render_jinja_template(
        [row["messages"]],
        chat_template=published(f"{name}_training"),
        return_assistant_tokens_mask=True,
        **SPECIAL,
        **variables_of(row),
    )
    (text,), (spans,) = rendered
    return text, characters(spans)


def generation_prompt(name: str, row: dict[str, Any], **variables: Any) -> str:
    """Return what transformers gives the model in order to obtain a row's last answer."""
    (text,), _ = render_jinja_template(
        [row["messages"][:-1]],
        chat_template=published(name),
        add_generation_prompt=True,
        **SPECIAL,
        **variables_of(row) | variables,
    )
    return str(text)


@pytest.mark.parametrize(
    ("name", "row", "equivalent_row"),
    [
        ("deepseek_r1_distill", "think block", "think block"),
        ("deepseek_r1_distill", "reasoning field", "think block"),
        ("deepseek_r1_distill_v2", "think block", "think block"),
        ("gemma4_v10", "three turns", "three turns"),
        ("gemma4_v10", "tool call", "tool call"),
        ("gemma4_v10", "reasoning field", "thinking on"),
        ("gemma4_v10", "think block", "thinking on"),
    ],
)
def test_a_template_for_prompting_gives_the_result_of_its_training_variant(
    name: str, row: str, equivalent_row: str
) -> None:
    ours = render(name, ROWS[row])
    assert (ours, characters(ours.spans)) == render_with_trl(name, ROWS[equivalent_row])
    assert not ours.omitted


@pytest.mark.parametrize(
    ("name", "row", "trained", "omitted"),
    [
        ("deepseek_r1_distill", "three turns", "</think>\n\n4<", []),
        ("deepseek_r1_distill", "earlier reasoning", "cat\n</think>\n\nred<", ["the reasoning of earlier turns"]),
        ("olmo3_think", "reasoning field", "big dog\n</think>\n\nthe fish<", []),
        ("gemma4_v9", "reasoning field", "the fish<", ["the reasoning"]),
        ("deepseekv3_v5", "think block", "\n\nthe fish<", ["the reasoning"]),  # Its prompt closes the thought.
    ],
)
def test_the_last_answer_follows_the_prompt_of_inference_and_lost_reasoning_is_reported(
    name: str, row: str, trained: str, omitted: list[str]
) -> None:
    ours = render(name, ROWS[row])
    start, end = ours.spans[-1]
    assert ours[:start] == generation_prompt(name, ROWS[row])
    assert ours[start:end].startswith(trained) and end == len(ours)
    assert ours.omitted == omitted


@pytest.mark.slow
def test_no_published_template_is_mislabeled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("transformers.utils.chat_template_utils.datetime", FixedDate)
    outcomes = Counter[str]()
    for name in sorted(each.stem for each in PUBLISHED.glob("*.jinja")):
        template, original = load_template(name), name.removesuffix("_training")
        for row in (each for each in ROWS.values() if "messages" in each):
            try:
                ours = template.render(row["messages"], variables_of(row), ChatConfig())
            except ConfigError:
                assert re.fullmatch(UNUSABLE, name)
                outcomes["unusable template"] += 1
                continue
            except ValueError:
                assert "tools" in row or row["messages"][0]["role"] == "system", name
                outcomes["refused"] += 1
                continue
            assert not any("ASK" in ours[start:end] for start, end in ours.spans), name
            if len(row["messages"]) == 2:
                modes: list[dict[str, bool]] = [{}, {"enable_thinking": True}, {"enable_thinking": False}]
                assert any(ours.startswith(generation_prompt(name, row, **each)) for each in modes), (name, row)
            if not (PUBLISHED / f"{original}_training.jinja").exists():
                outcomes["no oracle"] += 1
                continue
            text, labels = render_with_trl(original, row)
            if text != ours:
                outcomes["other text"] += 1
            elif characters(ours.spans) == labels:
                outcomes["equal"] += 1
            else:
                assert re.match(MORE_LABELS, name) and characters(ours.spans) > labels, (name, row)
                outcomes["more labels"] += 1
    assert outcomes["equal"] > outcomes.total() / 2
