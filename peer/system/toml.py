"""Utilities for reading, validating and writing TOML files.

Validation errors are raised as `ConfigError` and include the key, the invalid value and the allowed values.
"""

import difflib
import json
import re
import tomllib
from collections.abc import Callable, Iterable, Mapping
from dataclasses import fields
from functools import cache
from pathlib import Path
from typing import Any, get_args, get_type_hints

lazy import tomlkit
lazy from pydantic import ConfigDict, TypeAdapter, ValidationError
lazy from pydantic_core import ErrorDetails

from peer.errors import ConfigError
from peer.system.files import MAX_LEVELS, check_bounds

CHECKED: ConfigDict = {"extra": "forbid", "allow_inf_nan": False, "revalidate_instances": "always"}
"""Pydantic configuration for dataclasses passed to `validate`. It also applies to nested dataclasses."""

LIMIT_BYTES = 1 << 20
"""Maximum size of a TOML file, in bytes."""

_PART = r"""(?:[\w-]++|"(?:[^"\\\n]|\\.){0,99}+"|'[^'\n]{0,99}+')"""
_DEEP_KEY = re.compile(rf"(?<![\w-]){_PART}(?:[ \t]*+\.[ \t]*+{_PART}){{{MAX_LEVELS}}}")
"""Pattern that matches a dotted key (such as a.b.c) with too many parts.

Such keys are rejected because tomllib's parsing time is quadratic in the number of parts.
"""


def read(path: Path) -> str:
    """Read a TOML file as text.

    Raises:
        ConfigError: If the file cannot be read, is not valid UTF-8, or is larger than `LIMIT_BYTES`.
    """
    try:
        with path.open("rb") as file:
            raw = file.read(LIMIT_BYTES + 1)
    except OSError as error:
        raise ConfigError(f"cannot read '{path}': {error.strerror}; check the path and its permissions") from error
    if len(raw) > LIMIT_BYTES:
        raise ConfigError(f"'{path}' is larger than {LIMIT_BYTES >> 20} MiB; expected a TOML file")
    try:
        return raw.decode("utf-8-sig")  # Some editors on Windows write a byte order mark.
    except UnicodeDecodeError as error:
        raise ConfigError(f"'{path}' is not UTF-8 text; expected a TOML file") from error


def parse(text: str) -> dict[str, Any]:
    """Parse a TOML document.

    Raises:
        ConfigError: If the document is invalid. For syntax errors, the message includes the line number.
    """
    if _DEEP_KEY.search(text):
        raise ConfigError(f"a key has more than {MAX_LEVELS} parts; reduce the nesting")
    try:
        found = tomllib.loads(text)
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"invalid TOML: {error}") from error
    check_bounds(found)
    return found


def merge(below: Mapping[str, Any], above: Mapping[str, Any]) -> dict[str, Any]:
    """Merge two mappings, giving precedence to the values in `above`.

    Tables that appear in both mappings are merged one level deep.
    """
    both = {
        key: {**below[key], **value}
        for key, value in above.items()
        if isinstance(value, dict) and isinstance(below.get(key), dict)
    }
    return {**below, **above, **both}


def validate[T](kind: type[T], values: object) -> T:
    """Validate `values` and convert them to a dataclass of type `kind`.

    `values` can be a parsed table or an existing instance of `kind`.

    Raises:
        ConfigError: If a value is invalid. Only the first invalid value is reported.
    """
    try:
        found: T = _adapter(kind).validate_python(values)  # type: ignore[arg-type]
        return found
    except ValidationError as error:
        raise ConfigError(_explain(kind, error.errors()[0])) from error


def from_text[T](parse: Callable[[str], T]) -> Callable[[Any], T]:
    """Wrap a string parser for use as a pydantic validator.

    A `ConfigError` from the parser is converted to `ValueError`, so that the validation error includes the key.
    """

    def convert(value: Any) -> T:
        try:
            return parse(value if isinstance(value, str) else str(value))
        except ConfigError as error:
            raise ValueError(str(error)) from error

    return convert


def match(pattern: str, allowed: str) -> Callable[[str], str]:
    """Return a pydantic string validator that reports the allowed values, rather than the pattern, on failure."""

    def check(text: str) -> str:
        if not re.fullmatch(pattern, text):
            raise ValueError(f"'{text}' is not allowed; expected {allowed}")
        return text

    return check


def dump(table: Mapping[str, Any]) -> str:
    """Format a table as a TOML document. Its own values come first, followed by one section for each nested table."""

    def convert(value: Any) -> Any:
        if isinstance(value, dict):
            return {key: convert(each) for key, each in value.items()}
        if isinstance(value, str) and "\n" in value and "'''" not in value and value.replace("\n", "").isprintable():
            # Embedded JSON stays readable. `tomlkit.string` cannot begin the text on a line of its own.
            return tomlkit.value(f"'''\n{value}'''")
        return value

    return tomlkit.dumps(convert(dict(table)))


def as_tuple(value: object) -> object:
    """Wrap a string in a tuple, for settings that accept one or several strings."""
    return (value,) if isinstance(value, str) else value


def nearest(word: str, valid: Iterable[str]) -> str:
    """Return the valid word that is most similar to `word`."""
    return difflib.get_close_matches(word, list(valid), n=1, cutoff=0.0)[0]


@cache
def _adapter(kind: type) -> TypeAdapter[Any]:
    return TypeAdapter(kind)


def _explain(kind: type, error: ErrorDetails) -> str:
    """Format a pydantic validation error as a one-line message that includes the key."""
    # Drop "constrained-float", which is the label that pydantic adds for a member of a union type.
    location = [part for part in error["loc"] if part != "constrained-float"]
    *tables, key = location
    name = ".".join(map(str, tables if tables and isinstance(key, int) else location))
    if error["type"] == "unexpected_keyword_argument":
        for table in tables:
            kind = get_args(kind)[0] if isinstance(table, int) else get_type_hints(kind)[table]
            # Unwrap the type of an optional section.
            kind = get_args(kind)[0] if type(None) in get_args(kind) else kind
        valid = [field.name for field in fields(kind)]
        near = difflib.get_close_matches(str(key), valid, n=1)
        return f"unknown key '{name}'; " + (f"did you mean '{near[0]}'?" if near else f"valid keys: {', '.join(valid)}")
    if error["type"] == "missing":
        return f"{name} is missing"
    if error["type"] == "value_error":
        return f"{name}: {error['ctx']['error']}"
    text = json.dumps(error["input"], ensure_ascii=False, default=str)
    given = text if len(text) <= 60 else f"{text:.57}..."
    return f"{name} is {given}; {error['msg'].replace('Input should', 'the value must', 1)}"
