"""Undoes what saving a table does to its cells and column names, so that every format yields the same records."""

import ast
import json
import math
import re
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Any

PLACEHOLDERS = frozenset({"nan", "<NA>", "NaT", "#N/A", "\\N"})
"""What pandas, spreadsheets and databases write for an empty cell, and nobody means as text."""

OPTIONAL_PLACEHOLDERS = PLACEHOLDERS | {"NaN", "None", "null", "NULL", "NA", "N/A"}
"""Placeholders in a column that may be empty. As a prompt or an answer, the additional words are text."""

FORMULA_ERRORS = frozenset({"#NAME?", "#VALUE!", "#REF!", "#DIV/0!", "#NUM!", "#ERROR!"})
"""What a spreadsheet saves instead of a text that it has taken for a formula, such as one that begins with "-"."""

MAX_LITERAL_CHARACTERS = 1 << 20
"""Longest cell that is read as a Python literal, whose syntax tree needs hundreds of bytes per character."""

SURROGATE = re.compile("[\ud800-\udfff]")

JSON = json.JSONDecoder(parse_constant=lambda name: None if name == "NaN" else float(name))
"""Reads the NaN that Python writes for an empty cell of pandas as null."""

_NESTED = re.compile(r"\s*[\[{]")
_CHAT = re.compile(
    r"""\s*(\{\s*["'](messages|conversations?)["']\s*:\s*)?\[\s*\{"""
    r""".*?["'](role|from)["']\s*:\s*["'](user|human|assistant|gpt)["']""",
    re.DOTALL | re.IGNORECASE,
)
_ITEM_END = re.compile(r"""('(?:[^'\\]|\\.)*+'?|"(?:[^"\\]|\\.)*+"?|[\]}\d])(\s++(?=['"\[{\d-]))?""", re.DOTALL)
"""The end of an item, and the space before the next one. NumPy prints the items of an array without commas."""


def is_blank(value: object) -> bool:
    """Return whether a cell is null, NaN or only whitespace."""
    if isinstance(value, str):
        return not value or value.isspace()
    return value is None or (isinstance(value, float) and math.isnan(value))


def fold_name(name: str) -> str:
    """Return the name of a column or a role without the differences of letter case and spacing."""
    return "_".join(name.lower().split())


def match_names(names: Collection[str], known: Iterable[str]) -> list[str]:
    """Respell each name as the first known name that differs from it only as `fold_name` allows, and is not taken."""
    spellings: dict[str, str] = {}
    for name in known:
        spellings.setdefault(fold_name(name), name)
    free = {folded: name for folded, name in spellings.items() if name not in names}
    return [name if name in known else free.pop(fold_name(name), name) for name in names]


def clean_text(text: str) -> str:
    """Return a text with Unix line ends, and with U+FFFD for lone surrogates, which JSON allows but UTF-8 does not."""
    return replace_surrogates(text.replace("\r\n", "\n").replace("\r", "\n") if "\r" in text else text)


def replace_surrogates(text: str) -> str:
    """Replace lone surrogates with U+FFFD."""
    return text if text.isascii() else SURROGATE.sub("\ufffd", text)


def is_serialized_chat(value: object) -> bool:
    """Return whether a value is a string that holds a list of messages, in the notation of JSON or Python."""
    return isinstance(value, str) and bool(_CHAT.match(value))


def decode_nested(value: object) -> Any:
    """Decode a string that holds a list or an object, or return the value unchanged.

    Many datasets store such values as JSON. In a CSV file, pandas and `datasets` print them as Python and NumPy do.
    """
    if not (isinstance(value, str) and _NESTED.match(value)):
        return value
    with suppress(ValueError, RecursionError):
        return JSON.decode(value)
    if len(value) <= MAX_LITERAL_CHARACTERS:
        with suppress(ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
            literal = _ITEM_END.sub(lambda found: found[1] + ("," if found[2] else ""), value.strip())
            return JSON.decode(json.dumps(ast.literal_eval(literal)))
    return value


def without_nulls(value: object) -> Any:
    """Remove the null fields that Arrow adds so that all messages, tool calls and tools have the same fields."""
    if isinstance(value, dict):
        return {key: without_nulls(each) for key, each in value.items() if each is not None}
    return list(map(without_nulls, value)) if isinstance(value, list) else value
