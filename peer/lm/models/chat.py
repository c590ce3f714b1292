"""Renders conversations with a model's own chat template.

A chat template is a Jinja program, and a peer receives it from the run's organizer. It is therefore executed only in a
sandboxed process (see `chat_worker`), where `chat_labels` also locates the tokens to train on.
"""

import itertools
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Literal

from peer.errors import ConfigError
from peer.lm.models.chat_labels import Messages as Messages
from peer.lm.models.chat_labels import ends_with_reasoning, split_reasoning
from peer.system.sandbox import LimitExceeded, Sandbox

Variables = Mapping[str, Any]
"""What a template receives in addition to the messages, such as ``tools`` or ``enable_thinking``."""

MAX_TEMPLATE_CHARACTERS = 1 << 18

MAX_MESSAGES, MAX_CONVERSATION_BYTES = 256, 4 << 20
"""Larger conversations are skipped, so that an honest template stays far below the limits of the sandbox."""

MAX_ADDED_BYTES, MAX_GROWTH = 1 << 15, 8
"""The output of a template is limited to `MAX_ADDED_BYTES` plus `MAX_GROWTH` times the size of the conversation."""

_ARGUMENTS = frozenset(
    {"messages", "conversations", "chat_template", "add_generation_prompt", "continue_final_message"}
    | {"return_assistant_tokens_mask"}
)
"""Arguments of the renderer, which a row must not set."""

_ADVICE = "train on plain text, or create a run with another model or another chat_template.jinja"
_SANDBOX = Sandbox("peer.lm.models.chat_worker")


class Conversation(str):
    """A conversation rendered as text.

    Attributes:
        spans: The character ranges to train on.
        omitted: What the source record contains but the template has left out, such as "reasoning".
        record_bytes: The approximate size of the source record.
    """

    spans: list[tuple[int, int]]
    omitted: Sequence[str] = ()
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
class ChatConfig:
    """The [chat] section of a manifest.

    Attributes:
        loss: "assistant" (the default) trains on the assistant's turns, and "all" on all tokens.
    """

    loss: Literal["assistant", "all"] = "assistant"


class ChatTemplate:
    """A model's chat template. Its methods raise `ConfigError` if the template is unusable or exceeds a limit.

    Args:
        sources: The Jinja text under the name "default", and optionally another one for "tool_use".
        special_tokens: The tokenizer's special tokens by name, such as "bos_token".
        added_tokens: All tokens that the tokenizer never splits.
    """

    def __init__(self, sources: Mapping[str, str], special_tokens: Variables, added_tokens: Sequence[str]) -> None:
        self._sources = sources
        self._special_tokens = special_tokens
        self._added_tokens = added_tokens

    @property
    def is_usable(self) -> bool:
        """Whether the answers of a plain conversation can be located."""
        return "error" not in self._traits

    @property
    def stop_tokens(self) -> list[str]:
        """The tokens that end an answer. The list is empty if the template is unusable."""
        return list(self._traits.get("stop_tokens", ()))

    def render(self, messages: Messages, variables: Variables, config: ChatConfig) -> Conversation:
        """Render a conversation as ``apply_chat_template`` does, and select the characters to train on.

        The result differs where the last answers would not continue their generation prompt (see `chat_labels`).

        Raises:
            ValueError: If the template refuses this conversation, or its answers cannot be located.
        """
        if reason := self._traits.get("error"):
            raise ConfigError(f"the model's chat template cannot be trained with ({reason}); {_ADVICE}")
        _check_conversation(messages, variables)
        if self._traits["is_thinking_off"] and ends_with_reasoning(messages):
            variables = {"enable_thinking": True, **variables}
        result = self._call("label", messages, variables, traits=self._traits)
        if "error" in result:
            raise ValueError(result["error"])
        if not result["text"].isascii():
            result["text"].encode()  # Raise a ValueError for lone surrogates, which tokenizers cannot encode.
        text = Conversation(result["text"])
        text.omitted = result["omitted"]
        is_trained = [each.get("train", True) for each in messages if each["role"] == "assistant"]
        if config.loss == "assistant":
            text.spans = [(start, end) for start, end in itertools.compress(result["spans"], is_trained)]
        else:
            excluded = (span for span, is_kept in zip(result["spans"], is_trained, strict=True) if not is_kept)
            cuts = [0, *itertools.chain(*excluded), len(text)]
            text.spans = list(zip(cuts[::2], cuts[1::2], strict=True))
        return text

    def prompt(self, message: str) -> str:
        """Return the text that the model completes in order to answer a user message."""
        result = self._call("prompt", [{"role": "user", "content": message}], {})
        if "error" in result:
            raise ConfigError(f"{result['error']}; add --raw to complete the prompt as plain text")
        return str(result["text"])

    @cached_property
    def _traits(self) -> dict[str, Any]:
        """The fields of `chat_labels.Traits`, or else the reason why the template is unusable under "error"."""
        eos_token = self._special_tokens.get("eos_token", "")
        try:
            return self._call("probe", [], {}, tokens=self._added_tokens, eos_token=eos_token)
        except ConfigError as error:
            return {"error": f"it {error.__cause__}"}

    def _call(self, action: str, messages: Messages, variables: Variables, **arguments: object) -> dict[str, Any]:
        source = self._sources.get("tool_use" if "tools" in variables else "default", self._sources["default"])
        request = {"action": action, "template": source, "messages": messages, **arguments}
        request["variables"] = {**self._special_tokens, **variables}
        try:
            if len(source) > MAX_TEMPLATE_CHARACTERS:
                raise LimitExceeded(f"has more than {MAX_TEMPLATE_CHARACTERS:,} characters")
            max_bytes = MAX_ADDED_BYTES + MAX_GROWTH * _size_bytes(messages, variables)
            return dict(_SANDBOX.call(json.dumps(request).encode(), max_bytes))
        except LimitExceeded as error:
            raise ConfigError(f"the model's chat template {error} for one conversation; {_ADVICE}") from error


def render_plain(messages: Messages, variables: Variables) -> str:
    """Render a conversation as a document, for a model that has no chat template.

    Raises:
        ValueError: If the conversation needs a template.
    """
    if not all(each.get("train", True) for each in messages if each["role"] == "assistant"):
        raise ValueError("an answer is excluded from the loss, which requires a model with a chat template")
    if "tools" in variables or any("tool_calls" in each for each in messages):
        raise ValueError("tool calls require a model with a chat template")
    turns = []
    for message in messages:
        reasoning, answer = split_reasoning(message)
        content = f"<think>\n{reasoning}\n</think>\n\n{answer}" if reasoning else message["content"]
        turns.append(f"{message['role']}: {content}")
    return "\n\n".join(turns)


def _size_bytes(messages: Messages, variables: Variables) -> int:
    return len(json.dumps([messages, variables]))


def _check_conversation(messages: Messages, variables: Variables) -> None:
    answers = [each for each in messages if each["role"] == "assistant"]
    if unknown := {each["role"] for each in messages} - {"system", "user", "assistant", "tool"}:
        raise ValueError(f"the role {min(unknown)[:50]!r} is not system, user, assistant or tool")
    if not answers:
        raise ValueError("the conversation has no message of the assistant")
    if not any(each.get("train", True) for each in answers):
        raise ValueError("every answer is excluded from the loss")
    if len(messages) > MAX_MESSAGES or _size_bytes(messages, variables) > MAX_CONVERSATION_BYTES:
        raise ValueError(f"the conversation has more than {MAX_MESSAGES} messages or {MAX_CONVERSATION_BYTES >> 20} MB")
    if reserved := _ARGUMENTS & variables.keys():
        raise ValueError(f'"chat_template_kwargs" must not set "{min(reserved)}"')
