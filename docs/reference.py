"""Generate the reference tables of the documentation from the code: `python -m docs.reference`.

A page marks each of them with a function of this module and its arguments:

    <!-- reference: keys(peer.run.definition.OuterConfig) -->
    <!-- /reference -->

In docs/limits.md, each row gets the value of the constant that it names.
"""

import re
import typing
from collections.abc import Callable, Iterable, Iterator
from dataclasses import fields, is_dataclass
from functools import cache
from pathlib import Path
from pkgutil import resolve_name

import griffe

from docs.figures import ROOT, bullets, markdown, paragraphs, wrap
from peer.errors import REASONS
from peer.events import Event
from peer.monitoring.prometheus import METRICS

BLOCK = re.compile(
    r"(?ms)^(?P<marker><!-- reference: (?P<function>\w+)\((?P<names>.*?)\) -->)$.*?^<!-- /reference -->$"
)
LIMITS_PAGE = ROOT / "docs" / "limits.md"
LIMIT = re.compile(r"(?m)\| [\d,]+ \| `(?P<constant>peer\.[\w.]+)` \|$")

JSON_TYPES: dict[object, str] = {
    int: "integer",
    float: "number",
    str: "string",
    bool: "boolean",
    bool | None: "boolean or null",
    int | None: "integer or null",
    float | None: "number or null",
    str | None: "string or null",
    tuple[str, ...]: "array of strings",
    dict[str, typing.Any]: "object",
}

NOT_KEYS = {"config", "task", "implied", "retired", "model", "unit", "version"}
"""Fields of a manifest that are internal, or that docs/manifest.md explains in its text."""

SECTION_TITLES = {"parameters": "Arguments", "attributes": "Attributes", "returns": "Returns", "raises": "Raises"}


@cache
def sources() -> griffe.ModulesCollection:
    """Return the definitions and docstrings of the package by their dotted names."""
    return griffe.load("peer", search_paths=[ROOT], docstring_parser="google").modules_collection


def describe_fields(kind: type) -> dict[str, str]:
    """Return the descriptions under "Attributes" in the docstrings of a class and its bases."""
    return {
        attribute.name: attribute.description
        for base in reversed(kind.__mro__[:-1])
        for section in griffe.Docstring(base.__doc__ or "").parse("google", warnings=False)
        if isinstance(section, griffe.DocstringSectionAttributes)
        for attribute in section.value
    }


def table(headings: Iterable[str], rows: Iterable[Iterable[str]]) -> str:
    """Return a table whose first column is code."""
    columns = {heading: (heading, "") for heading in headings}
    cells = [[f"`{name}`", *map(one_line, others)] for name, *others in rows]
    return markdown(columns, [dict(zip(columns, row, strict=True)) for row in cells])


def one_line(text: str) -> str:
    """Join the lines of a description, and of the items of a list in it."""
    return " ".join(re.sub(r"(?m)^ *\* ", "", text).replace("``", "`").split())


def keys(name: str) -> str:
    """Return the keys of a manifest's section, given the name of its class. Nested sections are left out."""
    kind = resolve_name(name)
    descriptions = describe_fields(kind)
    types = typing.get_type_hints(kind)
    rows = [
        (field.name, descriptions[field.name])
        for field in fields(kind)
        if field.name not in NOT_KEYS
        and not any(map(is_dataclass, typing.get_args(types[field.name]) or [types[field.name]]))
    ]
    return table(("Key", "Description"), rows)


def events() -> str:
    """Return a section for each event."""
    parts = []
    for kind in Event.__subclasses__():
        summary, _, rest = griffe.Docstring(kind.__doc__ or "").value.partition("\n")
        descriptions = dict(re.findall(r"(?m)^(\w+): (.*(?:\n .*)*)", rest))
        types = typing.get_type_hints(kind)
        rows = [(field.name, JSON_TYPES[types[field.name]], descriptions[field.name]) for field in fields(kind)]
        parts += [f"### `{kind.kind}`", summary, table(("Field", "Type", "Description"), rows)]
    return paragraphs(*parts)


def reasons() -> str:
    """Return the reasons for which an exchange or a download is refused or fails."""
    return table(("Reason", "Reported by", "Meaning"), ((name, *each) for name, each in REASONS.items()))


def metrics() -> str:
    """Return the Prometheus metrics."""
    return table(("Name", "Type", "Description"), ((f"peerloom_{name}", *each) for name, each in METRICS.items()))


def api(name: str, *members: str) -> str:
    """Return the section of a public class or function, followed by those of the given methods and properties."""
    found = sources()[name]
    found = found.final_target if found.is_alias else found
    parts = [f"## `{name}`", *document(found)]
    for member in members:
        parts += [f"### `{found.name}.{member}`", *document(found[member])]
    return paragraphs(*parts)


def document(found: griffe.Object) -> Iterator[str]:
    """Yield the signature and the sections of the docstring."""
    if isinstance(found, griffe.Class | griffe.Function):
        yield f"```python\n{signature(found)}\n```"
    assert found.docstring, f"{found.path} is public, but has no docstring"
    for section in found.docstring.parse("google", warnings=False, returns_multiple_items=False):
        if isinstance(section, griffe.DocstringSectionText):
            yield section.value.replace("``", "`") if "```" not in section.value else section.value
        elif isinstance(section, griffe.DocstringSectionAdmonition):
            yield paragraphs(f"**{section.title}:**", section.value.contents)
        elif isinstance(section, griffe.DocstringSectionReturns):
            yield wrap(f"**Returns:** {one_line(section.value[0].description)}")
        else:
            items = [f"{label(each)}: {one_line(each.description)}" for each in section.value]
            yield paragraphs(f"**{SECTION_TITLES[section.kind.value]}:**", bullets(items))


def label(item: griffe.DocstringElement) -> str:
    """Return an argument with its type, an attribute or an exception."""
    if isinstance(item, griffe.DocstringParameter) and item.annotation:
        return f"`{item.name}` (`{item.annotation}`)"
    return f"`{getattr(item, 'name', item.annotation)}`"


def signature(found: griffe.Class | griffe.Function) -> str:
    """Return a call with the parameters and their defaults."""
    parameters: list[str] = []
    for each in found.parameters:
        if each.kind is griffe.ParameterKind.keyword_only and not any(name[0] == "*" for name in parameters):
            parameters.append("*")
        if stars := {"variadic positional": "*", "variadic keyword": "**"}.get(each.kind.value if each.kind else ""):
            parameters.append(stars + each.name)
        elif each.name not in ("self", "cls"):
            parameters.append(each.name if each.default is None else f"{each.name}={each.default}")
    returns = f" -> {found.returns}" if isinstance(found, griffe.Function) else ""
    return wrap(f"{found.name}({', '.join(parameters)}){returns}", indent="    ")


TABLES: dict[str, Callable[..., str]] = {each.__name__: each for each in (keys, events, reasons, metrics, api)}


def generate_page(text: str) -> str:
    """Return a page with its reference tables up to date."""

    def replace(block: re.Match[str]) -> str:
        content = TABLES[block["function"]](*re.findall(r"[\w.]+", block["names"]))
        return paragraphs(block["marker"], content, "<!-- /reference -->")

    return BLOCK.sub(replace, text)


def generate_limits(text: str) -> str:
    """Return a table of limits with the present values of its constants."""
    return LIMIT.sub(lambda row: f"| {resolve_name(row['constant']):,.0f} | `{row['constant']}` |", text)


def updated_files() -> dict[Path, str]:
    """Return the new contents of each page that is out of date."""
    pages = {path: generate_page(path.read_text()) for path in sorted(ROOT.glob("docs/*.md"))}
    pages[LIMITS_PAGE] = generate_limits(pages[LIMITS_PAGE])
    return {path: text for path, text in pages.items() if path.read_text() != text}


if __name__ == "__main__":
    for file, content in updated_files().items():
        file.write_text(content)
