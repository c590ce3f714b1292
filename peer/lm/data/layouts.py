"""Converts the records of a dataset to documents.

A *layout* says which columns of a record hold its text, its conversation, or its prompt and completion. The layouts of
TRL and axolotl are detected from the column names. Other layouts are given as SOURCE#ROLE=COLUMN,...
"""

import json
import logging
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property, lru_cache
from typing import Any

from peer.lm.data import cells
from peer.lm.data.cells import clean_text, decode_nested, is_serialized_chat, replace_surrogates
from peer.lm.data.row_count import NO_TEXT
from peer.lm.data.source import Columns, parse_columns
from peer.lm.models.chat import Conversation, Messages, TokenizedExample, Variables
from peer.lm.models.chat_labels import REASONING
from peer.lm.models.packing import IGNORE_INDEX

logger = logging.getLogger(__name__)

RawRecord = Mapping[str, Any]

_PAIRS = (
    ("prompt", "completion"),
    ("prompt", "response"),
    ("prompt", "generation"),
    ("instruction", "output"),
    ("instruction", "response"),
    ("instruction", "revision"),
    ("instruction", "answer"),
    ("question", "answer"),
    ("question", "response"),
    ("question", "solution"),
    ("question", "explanation"),
    ("problem", "solution"),
    ("article", "summary"),
    ("message_1", "message_2"),
    ("input", "output"),
)
"""Names of a prompt column and its completion column."""

LAYOUTS: tuple[Columns, ...] = (
    {"messages": ("messages",)},
    {"messages": ("conversations",)},
    {"messages": ("conversation",)},
    *({"prompt": (prompt,), "completion": (completion,)} for prompt, completion in _PAIRS),
    {"text": ("text",)},
    {"text": ("content",)},
    {"segments": ("segments",)},
    {"input_ids": ("input_ids",)},
)
"""The required columns of each layout that is detected, by role. The first layout that matches a record is used."""

_REQUIRED = [(layout, frozenset(name for (name,) in layout.values())) for layout in LAYOUTS]

_SYSTEM = ("system", "system_prompt")
_BEFORE_PROMPT = ("context", "article")
_AFTER_PROMPT = ("input", "choices")
_AFTER_COMPLETION = {"output": ("reflection", "corrected"), "solution": ("explanation",)}
_MASKS = ("labels", "attention_mask", "completion_mask", "assistant_masks")

_UNSUPPORTED = {
    **dict.fromkeys(("tool_calls", "function_call"), "tool calls outside of a message"),
    **dict.fromkeys(("tool_use", "tool_result"), "tool calls as parts of the content"),
    **dict.fromkeys(("image", "images", "image_url", "input_image"), "images"),
    **dict.fromkeys(("audio", "audios", "input_audio"), "audio clips"),
    **dict.fromkeys(("video", "videos"), "videos"),
    **dict.fromkeys(("train_detail", "training_detail"), "masks within a message"),
}
"""Features that cannot be trained on, by the name of a column, a message's key or a type of content."""

_TOOLS = ("tools", "functions")
_VARIABLES = "chat_template_kwargs"
_REASONING_KEYS = (REASONING, "thinking", "reasoning")

_ROLES = {
    "human": "user",
    "developer": "system",
    **dict.fromkeys(("gpt", "model", "bot", "ai", "function_call"), "assistant"),
    **dict.fromkeys(("function", "ipython", "observation", "function_response"), "tool"),
}
_TRAIN_KEYS = ("weight", "train", "training")
_MESSAGE_KEYS = {"role", "from", "content", "value", *_TRAIN_KEYS}
_KEYS_BY_ROLE = {"assistant": {"tool_calls", "function_call", *_REASONING_KEYS}, "tool": {"name", "tool_call_id"}}

_LISTS = ("messages", "conversations", "conversation", "history")
_NESTED = frozenset({*_LISTS, "choices", "segments", "input_ids", *_MASKS})
"""Columns that hold lists, which a CSV file stores as text."""

_OPTIONAL = frozenset({*_SYSTEM, *_BEFORE_PROMPT, *_AFTER_PROMPT, "history"})
_SUPPLEMENTS = frozenset({*_BEFORE_PROMPT, "choices", *(name for each in _AFTER_COMPLETION.values() for name in each)})
_COLUMNS = (
    *(name for _, names in _REQUIRED for name in names),
    *(*_OPTIONAL, *_SUPPLEMENTS, *_MASKS, *_UNSUPPORTED, *_TOOLS, _VARIABLES, *_REASONING_KEYS, "label"),
)
"""Every column that has a meaning."""

_KEYS = (*_MESSAGE_KEYS, *(key for keys in _KEYS_BY_ROLE.values() for key in keys))
_RATINGS = {"true": True, "false": False, "1": 1, "0": 0, "1.0": 1, "0.0": 0}
"""The values of "label" as a CSV file has them."""

_MAY_BE_AN_INDEX = '"{}" is a number, which may be an index into "choices"; replace it with text'
MAPPING_ADVICE = "select columns as in SOURCE#body or SOURCE#prompt=context+question,completion=answer"
_PREFERRED = "to train on the preferred answers, use SOURCE#prompt=prompt,completion=chosen or SOURCE#messages=chosen"

MAX_ROW_BYTES = 16 << 20
"""Maximum size of a row in bytes. Longer rows are skipped to limit memory use."""

MAX_REPORTED_COLUMNS = 100
_reported: defaultdict[str, set[str]] = defaultdict(set)
"""The ignored columns that have been logged for each source. A process opens the same source several times."""

_warnings: set[tuple[str, str]] = set()


@dataclass(frozen=True)
class BadRow:
    """An unusable row, with a reason such as "the row is invalid JSON", and its line, or 0 if that is unknown."""

    reason: str
    line: int = field(default=0, compare=False)

    def at(self, line: int) -> BadRow:
        """Return a copy with the given line."""
        return replace(self, line=line)


Row = str | BadRow

EMPTY = BadRow(NO_TEXT)
TOO_LONG = BadRow(f"the row is longer than {MAX_ROW_BYTES >> 20} MB")
NOT_UTF8 = BadRow("the row is not UTF-8 text")


@dataclass(frozen=True)
class RecordReader:
    """Extracts the document from a record.

    Attributes:
        mapping: The part of a source after "#" (see `parse_columns`). If it is empty, the layout is detected.
        chat: Function that renders a conversation as text.
        source: Name of the source. If it is given, each ignored column is logged once.
    """

    mapping: str
    chat: Callable[[Messages, Variables], str]
    source: str = ""

    def read(self, record: object) -> Row:
        """Return the document of a record, or a `BadRow` that explains why the record is unusable."""
        if isinstance(record, list) and record and all(map(_is_message, record)):
            record = {"messages": record}
        if not isinstance(record, dict):
            return BadRow("the row is not an object with named columns")
        try:
            return self._read_columns(dict(zip(self._match(record), record.values(), strict=True)))
        except ValueError as error:
            return BadRow(str(error))
        except RecursionError:
            return BadRow("the row is nested too deeply")

    def layout_of(self, names: Collection[str]) -> Columns | None:
        """Return the layout of a table with the given columns, or None if a required column is missing."""
        names = self._match(names)
        if self._mapped:
            return self._mapped if _top_level(self._mapped) <= {*names} else None
        return _detect(names, names)

    def explain_columns(self, names: Collection[str]) -> str:
        """Return what a table with the given columns lacks and what to do, or an empty string if it has a layout."""
        if self.layout_of(names):
            return ""
        wanted = f"the columns '{self.mapping}'" if self.mapping else "a known layout"
        advice = _PREFERRED if "chosen" in names else MAPPING_ADVICE
        return f"does not have {wanted}, only {join_names(names) or 'no text'}; {advice}"

    def needed_columns(self, names: Collection[str]) -> list[str]:
        """Return the columns of a table that `read` needs."""
        layout = self.layout_of(names) or {}
        matched = self._match(names)
        needed = _top_level(layout)
        if self._mapped:
            needed |= {*_SYSTEM, *_TOOLS, _VARIABLES}
        else:  # Rows whose preferred columns are empty fall back to another layout.
            needed |= {name for each in LAYOUTS if _top_level(each) <= {*matched} for name in _top_level(each)}
            if layout.keys() & {"messages", "prompt"}:
                needed |= {*_UNSUPPORTED, *_TOOLS, _VARIABLES, *_REASONING_KEYS}
        if layout.keys() & {"messages", "prompt"}:
            needed |= {"label"}
        return [name for name, match in zip(names, matched, strict=True) if match in needed]

    def select_columns(self, names: Collection[str]) -> list[str]:
        """Return `needed_columns`, and log the others as ignored."""
        needed = self.needed_columns(names)
        self.report_ignored({*names} - {*needed}, self.layout_of(names) or {})
        return needed

    def report_ignored(self, names: set[str], layout: Columns) -> None:
        """Log those of the ignored columns that have not been logged for this source."""
        reported = _reported[self.source]
        if self.source and len(reported) < MAX_REPORTED_COLUMNS and (new := sorted(names - reported)):
            reported.update(new)
            used = ",".join(f"{role}={'+'.join(columns)}" for role, columns in layout.items())
            logger.warning(
                f"data '{self.source}': ignored columns: {join_names(new)}. The data is read as SOURCE#{used}"
            )

    def _warn_once(self, message: str) -> None:
        if self.source and (self.source, message) not in _warnings:
            _warnings.add((self.source, message))
            logger.warning(f"data '{self.source}': {message}")

    @cached_property
    def _mapped(self) -> Columns:
        return parse_columns(self.mapping)

    def _match(self, names: Iterable[str]) -> list[str]:
        """Return the names of columns in the spelling of the mapping or of the layouts."""
        return _match_columns(tuple(names), self.mapping)

    def _read_columns(self, raw: RawRecord) -> Row:
        record = {name: _clean_cell(name, value) for name, value in raw.items()}
        names = {name for name, value in record.items() if _can_select(name, value)}
        layout = self._mapped or _detect(names, {name for name in names if record[name] is not None})
        if all(value is None for value in record.values()):
            return EMPTY
        if layout is None:
            return _explain_missing_layout(record)
        used = _top_level(layout)
        for name in used & raw.keys():
            placeholders = cells.OPTIONAL_PLACEHOLDERS if _is_optional(name, layout) else cells.PLACEHOLDERS
            if isinstance(raw[name], str) and raw[name] in placeholders:
                record[name] = None
                self._warn_once(f'"{raw[name]}" in the column "{name}" is read as an empty cell')
        unused = {name for name, value in record.items() if not _is_empty(value)} - used
        document = self._document(record, layout, unused)
        if isinstance(document, Conversation):
            document.record_bytes = len(repr(raw).encode())
            for what in document.omitted:
                self._warn_once(
                    f"the model's chat template leaves out {what}, so it is not trained on; check the rows with "
                    "`peer preview`, or use a model whose template supports it"
                )
        self.report_ignored(unused, layout)
        return document or EMPTY

    def _document(self, record: RawRecord, layout: Columns, unused: set[str]) -> str:
        """Return the document, and update `unused` with what else has been used or ignored."""
        if "segments" in layout:
            return _join_segments(record["segments"])
        if "input_ids" in layout:
            return _tokenized_example(record)
        if "text" in layout:
            first, *others = layout["text"]
            if others or not isinstance(_lookup(record, first), list):
                if not self._mapped and _is_message(record):
                    raise ValueError('the row is a single message; list those of a conversation under "messages"')
                return _join_columns(record, layout["text"], allow_numbers=False)
            # SOURCE#COLUMN may also select a conversation.
            layout = {"messages": (first,), "system": tuple(name for name in _SYSTEM if name in unused)}
            unused.difference_update(_SYSTEM)
        if not self._mapped:
            _refuse_unsupported(sorted(unused))
        # With a mapping, a numeric label is taken to be a class rather than a rating.
        if isinstance(label := record.get("label"), str):
            label = _RATINGS.get(label.strip().lower())
        if isinstance(label, bool) or (label in (0, 1) and not self._mapped):
            unused.discard("label")
            if not label and "label" not in _top_level(layout):
                raise ValueError(f'the completion is marked as undesirable ("label": {json.dumps(label)})')
        if _is_padded(record, layout):
            record = {name: cells.without_nulls(value) for name, value in record.items()}
        if "messages" in layout:
            messages = _parse_messages(record, layout["messages"], unused)
        else:
            prompt = _parse_turns(record, layout["prompt"], "user", unused)
            completion = _parse_turns(record, layout["completion"], "assistant", unused)
            history = _parse_history(record, layout.get("history", ()), unused)
            messages = [*history, *(each | {"train": False} for each in prompt), *completion]
            names = [name for name in _REASONING_KEYS if name in unused and isinstance(record[name], str)]
            if names and not self._mapped:
                unused.discard(names[0])
                messages[-1].setdefault(REASONING, _join_columns(record, names[:1]))
        system = _join_columns(record, layout.get("system", ()))
        if system and messages[0]["role"] != "system":
            messages.insert(0, {"role": "system", "content": system})
        elif system and system != messages[0]["content"]:
            raise ValueError(f'the row has two system prompts, in "{layout["system"][0]}" and in its messages')
        variables = _parse_variables(record, unused)
        return self.chat(messages, _replace_nested_surrogates(variables))


def join_names(names: Iterable[object]) -> str:
    """Return column names as one printable line of bounded length."""
    return "".join(each if each.isprintable() else "?" for each in ", ".join(map(str, names))[:1000])


@lru_cache(maxsize=64)
def _match_columns(names: tuple[str, ...], mapping: str) -> list[str]:
    return cells.match_names(names, [*sorted(_top_level(parse_columns(mapping))), *_COLUMNS])


def _clean_cell(name: str, value: object) -> object:
    if cells.is_blank(value) or (isinstance(value, str) and value in cells.PLACEHOLDERS):
        return None
    return decode_nested(value) if name in _NESTED else value


def _detect(names: Collection[str], filled: Collection[str]) -> Columns | None:
    """Return the first layout whose required columns are present and not all empty, with its optional columns."""

    def present(*candidates: str) -> tuple[str, ...]:
        return tuple(name for name in dict.fromkeys(candidates) if name in names)

    candidates = (dict(each) for each, required in _REQUIRED if required.issubset(names) and required & {*filled})
    layout = next(candidates, None)
    if layout is None:
        return None
    if "input_ids" in layout:
        return {"input_ids": present("input_ids", *_MASKS)}
    if "prompt" in layout:
        (completion,) = layout["completion"]
        layout["prompt"] = present(*_BEFORE_PROMPT, *layout["prompt"], *_AFTER_PROMPT)
        layout["completion"] = present(completion, *_AFTER_COMPLETION.get(completion, ()))
        if history := present("history"):
            layout = {"history": history, **layout}
    if layout.keys() & {"messages", "prompt"} and (system := [name for name in _SYSTEM if name in filled]):
        return {"system": (system[0],), **layout}
    return layout


def _explain_missing_layout(record: RawRecord) -> BadRow:
    if (layout := _detect(record, record)) and (empty := sorted(n for n in _top_level(layout) if record[n] is None)):
        return EMPTY if "text" in layout else BadRow(f'"{empty[-1]}" is empty')
    if "chosen" in record:
        chosen = decode_nested(record["chosen"])
        is_whole = isinstance(chosen, list) and len(chosen) > 1
        mapping = "messages=chosen" if is_whole else "prompt=prompt,completion=chosen"
        return BadRow(f"preference pairs are not supported; to train on the preferred answers, use SOURCE#{mapping}")
    return BadRow(f"the row has no known layout; its columns are {join_names(record)}")


def _can_select(name: str, value: object) -> bool:
    """Return whether a column counts for the detection of a layout. A count of messages, for example, does not."""
    is_list = isinstance(value, list | None) or (isinstance(value, str) and value.lstrip().startswith("["))
    return is_list or name not in _LISTS


def _is_optional(name: str, layout: Columns) -> bool:
    """Return whether a row is complete without a column. The "input" is not optional if it is the whole prompt."""
    return name in _OPTIONAL and (name,) not in map(layout.get, ("prompt", "completion", "text"))


def _is_message(value: object) -> bool:
    role = (value.get("role") or value.get("from")) if isinstance(value, dict) else None
    return isinstance(role, str) and cells.fold_name(role) in ("system", "user", "human", "assistant", "gpt")


def _is_padded(record: RawRecord, layout: Columns) -> bool:
    """Return whether a row has passed through an Arrow table, which gives even a user's message null tool calls."""
    match record.get(layout["messages"][0]) if "messages" in layout else None:
        case [{"role": "system" | "user", "tool_calls": None}, *_]:
            return True
    return False


def _top_level(layout: Columns) -> set[str]:
    return {name.partition(".")[0] for columns in layout.values() for name in columns}


def _is_empty(value: object) -> bool:
    return value in (None, "", "[]", [], {})


def _lookup(record: RawRecord, name: str) -> object:
    """Return a column's value. Dots in the name select nested fields, or the items of a list by their index."""
    value: object = record
    for key in name.split("."):
        if isinstance(value := decode_nested(value), list):
            value = {str(index): each for index, each in enumerate(value)}
        if not isinstance(value, dict) or key not in value:
            raise ValueError(f'the row has no "{name}", only {join_names(record) or "no columns"}')
        value = value[key]
    return value


def _refuse_unsupported(names: Iterable[object]) -> None:
    for name in map(str, names):
        if name in _UNSUPPORTED:
            raise ValueError(f'{_UNSUPPORTED[name]} are not supported ("{name}")')


def _replace_nested_surrogates(value: Any) -> Any:
    """Replace the lone surrogates in a JSON value. Other types that a table may have, such as dates, become text."""
    return json.loads(replace_surrogates(json.dumps(value, ensure_ascii=False, default=str))) if value else value


def _join_columns(record: RawRecord, columns: Iterable[str], allow_numbers: bool = True) -> str:
    """Join the nonempty columns with blank lines. The items of a list of strings are put on separate lines."""
    parts = []
    for name in columns:
        value = _lookup(record, name)
        if isinstance(value, list) and all(isinstance(each, str) for each in value):
            value = "\n".join(value)
        elif isinstance(value, int | float) and allow_numbers:
            if record.get("choices"):
                raise ValueError(_MAY_BE_AN_INDEX.format(name))
            value = None if cells.is_blank(value) else str(value)
        if not isinstance(value, str | None):
            raise ValueError(f'"{name}" is not text')
        if value in cells.FORMULA_ERRORS:
            raise ValueError(f'"{name}" is the error {value} of a spreadsheet; format its column as text')
        if is_serialized_chat(value):
            raise ValueError(f'"{name}" holds the messages of a chat; to train on the chat, use SOURCE#messages={name}')
        parts.append(value)
    return clean_text("\n\n".join(filter(None, parts)))


# ------------------------------------------------------------------ messages


def _parse_turns(record: RawRecord, columns: tuple[str, ...], role: str, unused: set[str]) -> list[dict[str, Any]]:
    """Return the messages of a prompt or a completion, which is either text or a list of messages."""
    values = [_lookup(record, name) for name in columns]
    if filled := {name: value for name, value in zip(columns, values, strict=True) if value is not None}:
        if all(isinstance(each, list) and each and isinstance(each[0], dict) for each in filled.values()):
            return _parse_messages(record, tuple(filled), unused)
        if all(map(is_serialized_chat, filled.values())):
            messages = _parse_messages(record, tuple(filled), unused)
            if role == "user" or messages[0]["role"] == role:
                return messages
    if role == "assistant":
        _check_answer(record, columns[0], values[0])
    # A context or an explanation does not make up for a missing question or answer.
    essential = [name for name in columns if name not in _SUPPLEMENTS] or columns
    if filled.keys().isdisjoint(essential) or not (content := _join_columns(record, columns)):
        raise ValueError(f'"{essential[0]}" is empty')
    return [{"role": role, "content": content}]


def _parse_history(record: RawRecord, columns: tuple[str, ...], unused: set[str]) -> list[dict[str, Any]]:
    """Return the turns before a prompt, which are messages or, as in Alpaca, pairs of a prompt and its answer."""
    messages = []
    for name in columns:
        match decode_nested(_lookup(record, name)):
            case None | "":
                pass
            case [dict(), *_]:
                messages += _parse_messages(record, (name,), unused)
            case list(pairs) if all(isinstance(each, list) and len(each) == 2 for each in pairs):
                for prompt, answer in pairs:
                    messages.append(_parse_message({"content": prompt}, "user"))
                    messages.append(_parse_message({"content": answer}, "assistant"))
            case _:
                raise ValueError(f'"{name}" is neither a list of [prompt, answer] pairs nor a list of messages')
    return messages


def _check_answer(record: RawRecord, name: str, answer: object) -> None:
    """Raise `ValueError` if the value of a completion column is not the text of one answer."""
    if isinstance(answer, list) and len(answer) > 1:
        raise ValueError(f'"{name}" is a list of answers; select the first one with completion={name}.0')
    choices = record.get("choices")
    if isinstance(answer, str) and answer.isdigit() and isinstance(choices, list) and choices and answer not in choices:
        raise ValueError(_MAY_BE_AN_INDEX.format(name))
    is_letter = isinstance(answer, str) and len(answer) == 1 and answer.isalpha()
    if is_letter and isinstance(choices, list) and not any(re.match(rf"\(?{answer}\b", str(each)) for each in choices):
        raise ValueError(f'"{name}" is a letter, but the "choices" have no letters; replace it with text')


def _parse_messages(record: RawRecord, columns: tuple[str, ...], unused: set[str]) -> list[dict[str, Any]]:
    """Parse lists of messages in the OpenAI or ShareGPT format, and add their unknown keys to `unused`."""
    messages = []
    for name in columns:
        match values := decode_nested(_lookup(record, name)):
            case None:
                raise ValueError(f'"{name}" is empty')
            case {"messages": inner} | {"conversations": inner} | {"conversation": inner}:
                values = inner
            case str() if values.lstrip().startswith("["):
                raise ValueError(f'"{name}" is neither valid JSON nor a plain Python list; save the data as JSON Lines')
        values = list(map(decode_nested, values)) if isinstance(values, list) else values
        if not (isinstance(values, list) and values and all(isinstance(each, dict) for each in values)):
            raise ValueError(f'"{name}" is neither text nor a list of messages')
        for written in values:
            value = dict(zip(_match_keys(tuple(written)), written.values(), strict=True))
            known = _MESSAGE_KEYS | _KEYS_BY_ROLE.get(role := _parse_role(value), set())
            others = {key for key, each in value.items() if not _is_empty(each)} - known
            _refuse_unsupported(sorted(others))
            unused.update(f"{name}.{key}" for key in others)
            messages.append(_parse_message(value, role))
    return messages


@lru_cache(maxsize=64)
def _match_keys(keys: tuple[str, ...]) -> list[str]:
    return cells.match_names(keys, _KEYS)


def _parse_role(value: RawRecord) -> str:
    role = value.get("role") or value.get("from")
    if not isinstance(role, str):
        raise ValueError('a message has neither a "role" nor a "from"')
    folded = cells.fold_name(role)
    return folded if folded in ("system", "user", "assistant", "tool") else _ROLES.get(folded, role)


def _parse_message(value: RawRecord, role: str) -> dict[str, Any]:
    content = value.get("value") if value.get("content") is None else value["content"]
    message: dict[str, Any] = {"role": role}
    if role == "assistant":
        message |= _parse_answer(value, content)
    elif role == "tool":
        message["content"] = _text_of_result(content)
        message |= {key: str(value[key]) for key in sorted(_KEYS_BY_ROLE[role]) if value.get(key)}
    else:
        message["content"] = _text_of_content(content)
    if role == "user" and cells.is_blank(message["content"]):
        raise ValueError("a message of the user is empty")
    if role != "tool" and message["content"] in cells.PLACEHOLDERS:
        raise ValueError(f'a message is "{message["content"]}", which stands for an empty cell')
    for key in _TRAIN_KEYS:
        if value.get(key) not in (None, 0, 1):
            raise ValueError(f'the "{key}" of a message must be 0 or 1')
        if value.get(key) and message["role"] != "assistant":
            raise ValueError(f'only the assistant\'s messages can be selected with "{key}"')
        if value.get(key) == 0:
            message["train"] = False
    return dict(_replace_nested_surrogates(message))


def _parse_answer(value: RawRecord, content: object) -> dict[str, Any]:
    """Return the content, the reasoning and the tool calls of a message of the assistant."""
    calls = decode_nested(value.get("tool_calls") or value.get("function_call"))
    if "function_call" in (value.get("role"), value.get("from")):  # ShareGPT stores the calls as the text.
        calls = decode_nested(content)
        content = ""
    reasoning = next((value[key] for key in _REASONING_KEYS if value.get(key)), "")
    if isinstance(content, list):
        thoughts = [each for each in content if isinstance(each, dict) and each.get("type") in _REASONING_KEYS]
        reasoning = reasoning or "".join(
            _text_of_content(each.get(each["type"], each.get("text"))) for each in thoughts
        )
        content = [each for each in content if each not in thoughts]
    answer: dict[str, Any] = {"content": _text_of_content("" if content is None and calls else content)}
    if not (calls or answer["content"].strip()):
        raise ValueError("an answer is empty")
    if not isinstance(reasoning, str):
        raise ValueError("the reasoning of an answer is not text")
    if reasoning:
        answer[REASONING] = reasoning
    if calls:
        answer["tool_calls"] = [_parse_call(each) for each in (calls if isinstance(calls, list) else [calls])]
    return answer


def _parse_call(call: Any) -> dict[str, Any]:
    """Return a tool call in the form that transformers documents, in which the arguments are an object."""
    function = call.get("function", call) if isinstance(call, dict) else None
    if not (isinstance(function, dict) and isinstance(function.get("name"), str)):
        raise ValueError('a tool call has no "name"')
    arguments = decode_nested(function.get("arguments") or {})
    if not isinstance(arguments, dict):
        raise ValueError('the "arguments" of a tool call are not a JSON object')
    identifier = {"id": call["id"]} if call.get("id") else {}
    return identifier | {"type": "function", "function": {"name": function["name"], "arguments": arguments}}


def _parse_variables(record: RawRecord, unused: set[str]) -> dict[str, Any]:
    """Return the row's tools and its other variables for the chat template, and remove them from `unused`."""
    variables = decode_nested(record[_VARIABLES]) if _VARIABLES in unused else {}
    if not isinstance(variables, dict):
        raise ValueError(f'"{_VARIABLES}" is not an object')
    unused.discard(_VARIABLES)
    variables = {key: value for key, value in variables.items() if value is not None}
    column = next((name for name in _TOOLS if name in unused), "")
    unused.discard(column)
    tools = decode_nested(variables.pop("tools", None) or record.get(column)) or []
    if not (isinstance(tools, list) and all(isinstance(decode_nested(each), dict) for each in tools)):
        raise ValueError(f'"{column or "tools"}" is not a list of JSON schemas')
    return variables | ({"tools": list(map(decode_nested, tools))} if tools else {})


def _text_of_content(content: object) -> str:
    if isinstance(content, list):
        content = "".join(map(_text_of_part, content))
    if not isinstance(content, str):
        raise ValueError('a message has no text in "content" or "value"')
    return clean_text(content)


def _text_of_result(content: object) -> str:
    """Return the content of a tool's message, which may also be any JSON value."""
    match content:
        case None | str() | [{"type": "text" | "image" | "image_url"}, *_]:
            return _text_of_content(content)
    return json.dumps(content, ensure_ascii=False, default=str)


def _text_of_part(part: object) -> str:
    match part:
        case {"type": "text" | "input_text" | "output_text", "text": str(text)}:
            return text
        case {"type": str(kind)}:
            _refuse_unsupported([kind])
    raise ValueError('a part of a message is not {"type": "text", "text": ...}')


# ------------------------------------------------------------------ examples that are already formatted


def _join_segments(segments: object) -> Conversation:
    """Concatenate axolotl's template-free segments, and label those whose "label" is true."""
    text = ""
    spans = []
    for segment in segments if isinstance(segments, list) else [None]:
        match segment:
            case {"label": bool(is_labeled), "text": str(part)}:
                if is_labeled:
                    spans.append((len(text), len(text) + len(part)))
                text += replace_surrogates(part)
            case _:
                raise ValueError('"segments" is not a list of objects with a "label" and a "text"')
    conversation = Conversation(text)
    conversation.spans = spans
    return conversation


def _tokenized_example(record: RawRecord) -> TokenizedExample:
    columns = {name: record[name] for name in ("input_ids", *_MASKS) if record.get(name) is not None}
    ids = columns["input_ids"]
    for name, values in columns.items():
        if not (isinstance(values, list) and len(values) == len(ids) and all(type(each) is int for each in values)):
            raise ValueError(f'"{name}" is not a list with one integer per token')
    labels = columns.get("labels", ids)
    if any(label not in (token, IGNORE_INDEX) for token, label in zip(ids, labels, strict=True)):
        raise ValueError(f'each of the "labels" must equal its token or {IGNORE_INDEX}; do not shift them')
    masks = [columns[name] for name in ("completion_mask", "assistant_masks") if name in columns]
    kept = [at for at in range(len(ids)) if "attention_mask" not in columns or columns["attention_mask"][at]]
    is_labeled = [labels[at] != IGNORE_INDEX and all(mask[at] for mask in masks) for at in kept]
    return TokenizedExample.of([ids[at] for at in kept], is_labeled)
