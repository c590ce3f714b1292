"""Declarative chat formats.

A chat template is a Jinja program. Only the peer that creates a run executes the template (see `extract_format`). The
other peers only concatenate the strings that were extracted from the template.
"""

from __future__ import annotations

import itertools
import json
import logging
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import Field

from peer.lm.models.packing import Ids, token_ids

logger = logging.getLogger(__name__)

# Llama's chat templates insert the current date. A fixed date is used instead so that the run id does not change daily.
_TEMPLATE_DATE = "26 Jul 2024"

Messages = Sequence[Mapping[str, Any]]
"""Messages with a "role" and a "content". An answer with ``"train": False`` is excluded from the loss."""

_Preamble = Annotated[str, Field(max_length=1 << 14)]
_Separator = Annotated[str, Field(max_length=256)]


class Conversation(str):
    """A conversation rendered as text.

    In addition to the text, this class stores the character ranges to train on and the approximate size of the source
    record.
    """

    spans: list[tuple[int, int]]
    record_bytes: int


class TokenizedExample(Conversation):
    """An example that the dataset stores as token ids. Its text only serves to identify it."""

    ids: list[int]
    is_labeled: list[bool]

    @classmethod
    def of(cls, ids: list[int], is_labeled: list[bool]) -> TokenizedExample:
        """Create an example from its token ids, and whether each token contributes to the loss."""
        example = cls(" ".join(map(str, ids)))
        example.ids = ids
        example.is_labeled = is_labeled
        return example


@dataclass(frozen=True, kw_only=True)
class ChatFormat:
    """The [chat] section of a manifest, which holds the text that a chat template inserts around messages.

    Attributes:
        loss: Whether to train on the assistant's tokens (including ``end_of_turn``) or on all tokens.
        start: Text before the first user message if there is no system prompt.
        system: Text before and after a system prompt, or None if the template does not support system prompts.
        before_answer: Text between a user message and its answer.
        before_last_answer: Text used instead of ``before_answer`` in the last turn.
        after_answer: Text between an answer and the next user message.
        end: Text after the last answer.
        end_of_turn: Text that the model generates to end its turn. This text is a prefix of both ``after_answer`` and
            ``end`` and ends with a special token.
        generation_prompt: Text appended to the user's message during inference.
        strip: Roles whose messages are stripped of surrounding whitespace. The special value "last" strips the leading
            newlines of the last answer.
        rewrites_reasoning: Whether the template modifies <think> blocks. If True, answers that contain such blocks are
            not supported.
        pipeline: JSON object containing the tokenizer.json entries that the model's transformers tokenizer class
            overrides.
    """

    loss: Literal["assistant", "all"] = "assistant"
    start: _Preamble
    system: tuple[_Preamble, _Preamble] | None = None
    before_answer: _Separator
    before_last_answer: _Separator
    after_answer: _Separator
    end: _Separator
    end_of_turn: _Separator
    generation_prompt: _Separator
    strip: tuple[str, ...] = ()
    rewrites_reasoning: bool = False
    pipeline: str = "{}"

    def render(self, messages: Messages) -> Conversation:
        """Render a conversation as text.

        Raises:
            ValueError: If this format cannot represent the conversation.
        """
        roles = [each["role"] for each in messages]
        contents = [each["content"].strip() if each["role"] in self.strip else each["content"] for each in messages]
        contents[-1] = contents[-1].lstrip("\n") if "last" in self.strip else contents[-1]
        is_trained = [each.get("train", True) for each in messages if each["role"] == "assistant"]
        text, spans = self.start, []
        if roles[0] == "system":
            if self.system is None:
                raise ValueError("the model's chat format has no system prompt")
            text, roles = contents.pop(0).join(self.system), roles[1:]
        if unknown := {*roles} - {"system", "user", "assistant"}:
            raise ValueError(f"the role {min(unknown)[:50]!r} is not system, user or assistant")
        if not roles or roles != ["user", "assistant"] * (len(roles) // 2):
            raise ValueError("roles must alternate between user and assistant and end with assistant")
        if not any(is_trained):
            raise ValueError("every answer is excluded from the loss")
        if self.rewrites_reasoning and any("</think>" in each for each in contents[1::2]):
            raise ValueError("the model's chat template rewrites <think> blocks")
        for at in range(0, len(contents), 2):
            is_last = at == len(contents) - 2
            before, after = (self.before_last_answer, self.end) if is_last else (self.before_answer, self.after_answer)
            first = len(text) + len(contents[at]) + len(_common_prefix(before, self.generation_prompt))
            text += contents[at] + before + contents[at + 1]
            spans.append((first, len(text) + len(self.end_of_turn)))
            text += after
        conversation = Conversation(text)
        if self.loss == "assistant":
            conversation.spans = list(itertools.compress(spans, is_trained))
        else:
            excluded = (span for span, is_kept in zip(spans, is_trained, strict=True) if not is_kept)
            cuts = [0, *itertools.chain(*excluded), len(text)]
            conversation.spans = list(zip(cuts[::2], cuts[1::2], strict=True))
        return conversation

    def prompt(self, message: str) -> str:
        """Return the prompt that the model completes in order to answer a user message."""
        return self.start + (message.strip() if "user" in self.strip else message) + self.generation_prompt


def extract_format(path: Path, make_encoder: Callable[[ChatFormat], Callable[[str], Ids]]) -> ChatFormat | None:
    """Extract a `ChatFormat` from a model's chat template, and verify it against ``apply_chat_template``.

    Args:
        path: Path to the tokenizer.json of a model chosen by the local user. This file must never come from another
            peer.
        make_encoder: Factory that takes a chat format and returns the run's encoding function.

    Returns:
        The chat format, or None if the template fails or cannot be represented. In that case, a warning is logged and
        the model can still be trained on plain text.
    """
    from transformers import AutoTokenizer

    try:
        reference: Any = AutoTokenizer.from_pretrained(path.parent, local_files_only=True, trust_remote_code=False)
        apply = partial(reference.apply_chat_template, date_string=_TEMPLATE_DATE, return_dict=False)
        stored, used = json.loads(path.read_bytes()), json.loads(reference.backend_tokenizer.to_str())
        pipeline = json.dumps({key: used[key] for key in ("normalizer", "pre_tokenizer") if used[key] != stored[key]})
        found = replace(_probe(partial(apply, tokenize=False), reference.get_added_vocab()), pipeline=pipeline)
        encode = make_encoder(found)
        for count, system in itertools.product((2, 4, 8), (False, bool(found.system))):
            messages = _sample(count, system, 'Is {} < 9?\n\n  "Café" & more.')
            if token_ids(encode(found.render(messages))).tolist() != apply(messages):
                raise ValueError("the template tokenizes a test conversation differently")
    except Exception as error:  # noqa: BLE001  (a template can raise anything)
        logger.warning(f"the chat template of '{path}' is not supported ({error}); use this model with plain text")
        return None
    return found


def _common_prefix(a: str, b: str) -> str:
    return next(a[:end] for end in range(len(a), -1, -1) if b.startswith(a[:end]))


def _sample(count: int, system: bool = False, content: str = "@@{}@@") -> list[dict[str, str]]:
    roles = ["system"] * system + (["user", "assistant"] * count)[:count]
    return [{"role": role, "content": content.format(index)} for index, role in enumerate(roles)]


def _probe(apply: Callable[..., str], special_tokens: Iterable[str]) -> ChatFormat:
    """Render placeholder messages and collect the text between them."""

    def separators(count: int, system: bool = False) -> list[str]:
        parts = re.split(r"@@(\d)@@", apply(_sample(count, system), add_generation_prompt=count == 1))
        if parts[1::2] != [str(index) for index in range(count + system)]:
            raise ValueError("the template drops or reorders messages")
        return parts[::2]

    start, before_answer, after_answer, before_last_answer, end = separators(4)
    closing = _common_prefix(after_answer, end)
    ends = [closing.index(token) + len(token) for token in special_tokens if token.strip() and token in closing]
    if not ends:
        raise ValueError("the template has no end-of-turn token")
    found = ChatFormat(
        start=start,
        before_answer=before_answer,
        before_last_answer=before_last_answer,
        after_answer=after_answer,
        end=end,
        end_of_turn=closing[: min(ends)],
        generation_prompt=separators(1)[1],
    )
    with suppress(Exception):  # Templates that do not support the system role raise an exception.
        before, after, *_ = separators(4, system=True)
        found = replace(found, system=(before, after))
    padded, reasoning = _sample(4, bool(found.system), "\n\n\n @@{}@@ \n"), _sample(4, content="<think>a</think>{}")
    edited = [each for each in padded if each["content"] not in apply(padded)]
    strip = sorted({"last" if each is padded[-1] else each["role"] for each in edited})
    return replace(found, strip=tuple(strip), rewrites_reasoning=found.render(reasoning) != apply(reasoning))
