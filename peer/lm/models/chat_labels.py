"""Finds the assistant's turns in a rendered conversation, without knowing the chat template.

A turn is what the model would generate: it starts where the generation prompt ends, and it ends where the conversation
would end if the turn were the last. Comparing rendered prefixes is not enough to find these positions, because many
templates rewrite earlier turns, for example to remove their reasoning. So a marker is put into every user and tool
message, and renderings are compared only from the marker that precedes the turn.

Some templates are written only for prompting. They render a finished answer without the thought that their generation
prompt begins, or without its reasoning. Both are restored in the answers to the last user message, so that these
continue the prompt that the model receives at inference. Earlier answers stay as they are, since they are part of it.

A conversation whose turns cannot be located with certainty raises `ValueError`.
"""

import itertools
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

Message = Mapping[str, Any]
Messages = Sequence[Message]
"""Messages in the format of transformers. An answer with ``"train": False`` is excluded from the loss."""

Render = Callable[[Messages, Messages, bool], str]
"""Applies a chat template to messages and the definitions of tools, with or without the generation prompt."""

Span = tuple[int, int]

REASONING = "reasoning_content"
_THINK = re.compile(r"\s*(?:<think>)?(.*?)</think>\s*", re.DOTALL)
_ABOUT_THINKING = re.compile(r"think|thought|channel")
_END_OF_THOUGHT = {"<think>": "\n</think>\n\n", "<|channel>thought": "\n<channel|>"}
"""The text that closes a thought, by the text that opens it."""

_PIECE = re.compile(r"<[^<>\s]{1,64}>|\[/?[A-Z_]{1,64}\]|\w+|.", re.DOTALL)
_MARKER = re.compile("\ue000([0-9]+)\ue001")


@dataclass(frozen=True)
class Traits:
    """What `probe` has found out about a template.

    Attributes:
        tokens: The added tokens that the template uses.
        end_of_turn: The token that ends an answer if a user message follows.
        stop_tokens: The tokens at which generation stops.
        trailer: Text after the last answer that is not part of it, such as an unconditional generation prompt.
        needs_reasoning_field: Whether the template renders the reasoning field, but takes a <think> block for a part
            of the answer.
        removes_reasoning: Whether the template renders neither the field nor a <think> block, even in the last answer.
        is_thinking_off: Whether the template renders reasoning, but its default generation prompt closes the thought.
    """

    tokens: list[str]
    end_of_turn: str
    stop_tokens: list[str]
    trailer: str
    needs_reasoning_field: bool
    removes_reasoning: bool
    is_thinking_off: bool


@dataclass(frozen=True)
class Labeled:
    """A rendered conversation.

    Attributes:
        text: The output of the template, with the thoughts that have been restored.
        spans: The character range of each answer.
        omitted: What the messages contain but the text does not, such as "the reasoning".
    """

    text: str
    spans: list[Span]
    omitted: list[str]


@dataclass(frozen=True)
class _Turn:
    """An answer in a rendered conversation.

    Attributes:
        start: The position of its first character.
        end: The position after its last character.
        prefill: The end of the generation prompt, if the rendered answer lacks it.
    """

    start: int
    end: int
    prefill: str


def probe(render: Render, source: str, added_tokens: Iterable[str], eos_token: str) -> Traits:
    """Find out how a template ends an answer, and check that a plain conversation can be labeled.

    Args:
        render: Applies the template.
        source: The template's text.
        added_tokens: The tokens that the tokenizer never splits.
        eos_token: The tokenizer's end-of-text token.
    """
    chat = [{"role": ("user", "assistant")[at % 2], "content": f"Message{at}"} for at in range(4)]
    text = render(chat, (), False)
    if not (found := re.search("Message1(.*)Message2.*Message3(.*)", text, re.DOTALL)):
        raise ValueError("it drops or changes messages")
    tokens = [each for each in added_tokens if each.strip() and (each in source or each in text)]
    between, closing = (_tokens_in(each, tokens) for each in found.groups())
    if not (between and closing):
        raise ValueError("it has no end-of-turn token, so the model would not learn to stop")
    rest = found[2].partition(closing[0])[2].lstrip()
    trailer = "" if rest.strip() == eos_token or found[1].startswith(found[2]) else rest
    reasoned = inline = ""
    with suppress(ValueError):
        reasoned = render([chat[0], chat[1] | {REASONING: "Thought"}], (), False).partition("Message0")[2]
        inline = render([chat[0], chat[1] | {"content": "<think>\nThought\n</think>\n\nMessage1"}], (), False)
    # A token that also ends the reasoning must not stop generation.
    after_reasoning = reasoned.partition("Thought")[2].partition("Message1")[0]
    ends = [each for each in (closing[0], between[0]) if each not in after_reasoning]
    inline = inline.partition("Message0")[2]
    reads_field = "Thought" in reasoned
    traits = Traits(
        tokens,
        end_of_turn=between[0],
        stop_tokens=list(dict.fromkeys(ends or closing[-1:])),
        trailer=trailer,
        needs_reasoning_field=reads_field and inline.count("<think>") > reasoned.count("<think>"),
        removes_reasoning=not reads_field and "Message1" in inline and "Thought" not in inline,
        is_thinking_off=reads_field and _ends_thought(render(chat[:1], (), True)),
    )
    label(render, chat, (), traits)
    return traits


def label(render: Render, messages: Messages, tools: Messages, traits: Traits) -> Labeled:
    """Render a conversation, and locate its answers."""
    if traits.needs_reasoning_field:
        messages = [_with_separate_reasoning(each) for each in messages]
    marked = [_mark(messages, at) for at in range(len(messages))]
    text, anchors = _remove_markers(render(marked, tools, False))
    if text != render(messages, tools, False):
        raise ValueError("the chat template rewrites messages, so the answers cannot be located")
    for at, message in enumerate(messages):
        if marked[at] is not message and at not in anchors:
            raise ValueError(f"the chat template drops messages with the role {message['role']!r}")
    answers = [at for at, each in enumerate(messages) if each["role"] == "assistant"]
    # One tool stands for all of them, which would otherwise be rendered twice for every turn.
    turns = {at: _locate_turn(render, marked, tools[:1], at, text, anchors, traits) for at in answers}
    text, spans = _restore_thoughts(text, messages, turns, traits)
    omitted = set(_check_turns([messages[at] for at in answers], [text[start:end] for start, end in spans]))
    if not all(_contains(text, each["content"]) for each in messages if each["role"] == "system"):
        omitted.add("the system prompt")
    prompts = "".join(text[end:start] for (_, end), (start, _) in itertools.pairwise([(0, 0), *spans]))
    if not all(_name_of_tool(each) in prompts for each in tools):
        omitted.add("the list of tools")
    return Labeled(text, spans, sorted(omitted))


def split_reasoning(message: Message) -> tuple[str, str]:
    """Return the reasoning of an answer, from its field or its <think> block, and the rest of its text."""
    content = message["content"]
    if "</think>" in content and (found := _THINK.match(content)):
        return message.get(REASONING) or found[1].strip("\n"), content[found.end() :]
    return message.get(REASONING, ""), content


def ends_with_reasoning(messages: Messages) -> bool:
    """Return whether an answer to the last user message has reasoning."""
    return any(split_reasoning(messages[at])[0].strip() for at in _final_answers(messages))


def _final_answers(messages: Messages) -> list[int]:
    """Return the indices of the answers to the last user message. There are several if tools are called."""
    last_user = max((at for at, each in enumerate(messages) if each["role"] == "user"), default=-1)
    return [at for at in range(last_user + 1, len(messages)) if messages[at]["role"] == "assistant"]


def _restore_thoughts(
    text: str, messages: Messages, turns: Mapping[int, _Turn], traits: Traits
) -> tuple[str, list[Span]]:
    """Make the final answers continue their generation prompts, and return the text and the span of each answer."""
    final_answers = _final_answers(messages)
    restored, spans, position = "", [], 0
    for at, turn in turns.items():
        restored += text[position : turn.start]
        answer = text[turn.start : turn.end]
        if at in final_answers and not _ends_thought(restored):
            prefill, answer = _continue_prompt(turn.prefill, answer, split_reasoning(messages[at])[0], traits)
            restored += prefill
        spans.append((len(restored), len(restored) + len(answer)))
        restored += answer
        position = turn.end
    return restored + text[position:], spans


def _continue_prompt(prefill: str, turn: str, reasoning: str, traits: Traits) -> tuple[str, str]:
    """Return the text to insert before a rendered turn, and the turn as the model should generate it from there."""
    lost_reasoning = "" if _contains(turn, reasoning) else reasoning.strip()
    if not prefill and lost_reasoning and traits.removes_reasoning:
        return "", f"<think>\n{lost_reasoning}{_END_OF_THOUGHT['<think>']}{turn.lstrip()}"
    opening = next((each for each in _END_OF_THOUGHT if prefill.lstrip().startswith(each)), None)
    # A turn that opens its own thought continues the prompt of the template's other mode, with thinking on or off.
    if opening is None or opening in turn:
        return "", turn
    if _ends_thought(prefill):
        return prefill, turn
    closing = _END_OF_THOUGHT[opening]
    if closing.strip() in turn:
        return prefill, lost_reasoning + turn
    # An empty thought gets no second newline, which would form one token with that of the prompt.
    return prefill, (lost_reasoning + closing).lstrip() + turn.lstrip()


def _ends_thought(text: str) -> bool:
    return text.rstrip().endswith(tuple(each.strip() for each in _END_OF_THOUGHT.values()))


def _locate_turn(
    render: Render, marked: Messages, tools: Messages, at: int, text: str, anchors: Mapping[int, int], traits: Traits
) -> _Turn:
    """Locate the answer with index ``at``, which lies in the gap between two markers."""
    if at - 1 not in anchors:
        raise ValueError("an answer does not follow a user, system or tool message")
    anchor = anchors[at - 1]
    gap = text[anchor : min((each for each in anchors.values() if each > anchor), default=None)]
    context = _context(marked, at)
    # Some templates put the text of a message with tool calls after the results, where it begins the next turn.
    before = [{**each, "content": ""} if "tool_calls" in each else each for each in context]
    prompt = _after_marker(render(before, tools, True), at - 1)
    start = _start_of_turn(gap, prompt)
    as_last = gap if at == len(marked) - 1 else _after_marker(render([*context, marked[at]], tools, False), at - 1)
    end = _end_of_turn(gap, start, as_last.removesuffix(traits.trailer), traits)
    return _Turn(anchor + start, anchor + end, prompt[start:])


def _start_of_turn(gap: str, prompt: str) -> int:
    """Return where the generation prompt ends, or its header if it opens a reasoning block that the turn lacks."""
    start = len(prompt)
    if gap.startswith(prompt):
        # In an empty block, both newlines form one token, which cannot follow the prompt's newline.
        return start + (prompt.endswith("<think>\n") and gap.startswith("\n</think>", start))
    for piece in reversed(_PIECE.findall(prompt)):
        if not (piece.isspace() or _ABOUT_THINKING.search(piece)):
            break
        start -= len(piece)
    if not gap.startswith(prompt[:start]):
        raise ValueError("the chat template's generation prompt differs from the beginning of an answer")
    return start + _shared_whitespace(gap[start:], prompt[start:])


def _end_of_turn(gap: str, start: int, as_last: str, traits: Traits) -> int:
    """Return where a turn ends, given its rendering as the last message. As in TRL, a final newline belongs to it."""
    if closing := _tokens_in(as_last[start:], traits.tokens)[-1:]:
        if gap.startswith(as_last):
            return len(as_last)
        token = closing[0] if closing[0] in gap[start:] else traits.end_of_turn
        if gap.count(token, start) == 1:
            end = gap.index(token, start) + len(token)
            _, found, following = as_last[start:].rpartition(token)
            return end + _shared_whitespace(gap[end:], following if found else "\n")
    raise ValueError("the end of an answer cannot be located")


def _check_turns(answers: Messages, turns: Sequence[str]) -> Iterator[str]:
    """Verify that each turn has its answer and its tool calls, and yield what else the template has left out."""
    for at, (message, turn) in enumerate(zip(answers, turns, strict=True)):
        is_last = at == len(turns) - 1
        reasoning, answer = split_reasoning(message)
        if not all(call["function"]["name"] in turn for call in message.get("tool_calls", ())):
            raise ValueError("the chat template does not render tool calls")
        if not _contains(turn, reasoning):
            yield "the reasoning" if is_last else "the reasoning of earlier turns"
        if _contains(turn, answer):
            continue
        if "tool_calls" not in message:
            raise ValueError("the chat template changes an answer, so it cannot be located")
        if is_last or not _contains(turns[at + 1], answer):
            yield "the text beside a tool call"
        elif message.get("train", True) != answers[at + 1].get("train", True):
            raise ValueError("the chat template joins two answers, of which only one is excluded from the loss")


def _name_of_tool(tool: Message) -> str:
    function = tool.get("function")
    return str((function if isinstance(function, dict) else tool).get("name", ""))


def _shared_whitespace(first: str, second: str) -> int:
    """Return the length of the whitespace that two texts both begin with."""
    pairs = zip(first, second, strict=False)
    return len(list(itertools.takewhile(lambda pair: pair[0] == pair[1] and pair[0].isspace(), pairs)))


def _context(messages: Messages, at: int) -> Messages:
    """Return the messages that determine how an answer begins. Older ones would make the work quadratic."""

    def latest(role: str) -> int:
        return next((index for index in range(at - 1, -1, -1) if messages[index]["role"] == role), 0)

    user = latest("user")
    system = messages[:1] if user and messages[0]["role"] == "system" else []
    return [*system, messages[user], *messages[max(user + 1, latest("assistant")) : at]]


def _mark(messages: Messages, at: int) -> Message:
    """Put a marker after the first word of a message. Templates trim and inspect the ends of a message."""
    message = messages[at]
    is_answered = [each["role"] for each in messages[at + 1 : at + 2]] == ["assistant"]
    if message["role"] == "assistant" or (message["role"] == "system" and not is_answered):
        return message
    return {**message, "content": re.sub(r"\s*\S+|^", rf"\g<0>{_marker(at)}", message["content"], count=1)}


def _marker(at: int) -> str:
    return f"\ue000{at}\ue001"


def _remove_markers(marked: str) -> tuple[str, dict[int, int]]:
    """Return a text without its markers, and their positions in it by message."""
    parts = _MARKER.split(marked)
    positions = itertools.accumulate(map(len, parts[::2]))
    anchors = dict(zip(map(int, parts[1::2]), positions, strict=False))
    if len(anchors) < len(parts) // 2:
        raise ValueError("the chat template repeats a message, so the answers cannot be located")
    return "".join(parts[::2]), anchors


def _after_marker(marked: str, at: int) -> str:
    _, found, rest = marked.partition(_marker(at))
    if not found:
        raise ValueError("the chat template drops the last message of a prompt")
    return rest


def _tokens_in(text: str, tokens: Sequence[str]) -> list[str]:
    pattern = "|".join(map(re.escape, sorted(tokens, key=len, reverse=True)))
    return re.findall(pattern, text) if tokens else []


def _contains(text: str, part: str) -> bool:
    """Return whether a text contains a part, apart from whitespace."""
    return part.strip() in text or "".join(part.split()) in "".join(text.split())


def _with_separate_reasoning(message: Message) -> Message:
    if message["role"] != "assistant":
        return message
    reasoning, answer = split_reasoning(message)
    # Some templates render an empty field as an empty thought.
    return {**message, "content": answer} | ({REASONING: reasoning} if reasoning else {})
