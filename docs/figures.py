"""Generate the tables and charts of the documentation from benchmarks/results: `python -m docs.figures`.

A page marks each of them with a function of this module and the names of its results:

    <!-- figure: table(exchange) -->
    <!-- end -->

The text in between is replaced by the function's output and its source. It is left alone until all of its results have
been recorded.
"""

from __future__ import annotations

import json
import os
import re
import textwrap
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

ROOT = Path(__file__).resolve().parents[1]
PAGES = ("README.md", "docs/*.md", "benchmarks/README.md")
RESULTS = Path("benchmarks", "results")
PICTURES = Path("docs", "pictures")
BLOCK = re.compile(
    r"(?ms)^(?P<marker><!-- figure: (?P<figure>\w+)\((?P<names>[\w, ]+)\) -->)$(?P<text>.*?)^<!-- end -->$"
)

Result = Mapping[str, Any]
"""What a benchmark prints with `--json`, usually a `benchmarks.harness.Report`."""

Row = Mapping[str, Any]


class Chart(NamedTuple):
    """A picture, which is saved under the name of its function, and the text that stands in for it."""

    svg: str
    description: str


# ---------------------------------------------------------------- figures


def table(report: Result) -> str:
    """Return a report as the benchmark prints it, with its notes and failed checks."""
    remarks = [*report["notes"], *(f"**Failed check:** {each}" for each in report["failures"])]
    parts = [wrap(f"{report['title']}:"), markdown(report["columns"], report["rows"]), bullets(remarks)]
    return "\n\n".join(filter(None, parts))


FIGURES: dict[str, Callable[..., str | Chart]] = {each.__name__: each for each in (table,)}


# ---------------------------------------------------------------- Markdown


def markdown(columns: Mapping[str, Sequence[str]], rows: Sequence[Row]) -> str:
    """Return a table. `columns` maps each heading to a row key and a format. Columns without values are left out."""
    used = {name: column for name, column in columns.items() if any(row.get(column[0]) is not None for row in rows)}
    rule = ["---" if any(isinstance(row.get(key), str) for row in rows) else "---:" for key, _ in used.values()]
    cells = [[cell(row.get(key), form) for key, form in used.values()] for row in rows]
    return "\n".join(f"| {' | '.join(line)} |" for line in (used, rule, *cells))


def cell(value: object, form: str) -> str:
    """Format a value for a table."""
    if value is None:
        return ""
    if isinstance(value, bool):
        return "yes" if value else "no"
    return format(value, form).replace("|", "\\|")


def bullets(lines: Sequence[str]) -> str:
    """Return a list."""
    return "\n".join(wrap(f"- {line}", indent="  ") for line in lines)


def wrap(text: str, indent: str = "") -> str:
    """Break a paragraph into lines."""
    return textwrap.fill(text, 120, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)


def source(recorded: Mapping[str, Any], link: str) -> str:
    """Return a line that says how a result was measured."""
    version = recorded["version"] + (" with uncommitted changes" if recorded["is_dirty"] else "")
    return f"<sub>[Measured]({link}) with {version} by `{recorded['command']}`</sub>"


# ---------------------------------------------------------------- pages


def pages(root: Path = ROOT) -> list[Path]:
    """Return the files that may contain figures."""
    return sorted(path for pattern in PAGES for path in root.glob(pattern))


def result_files(block: re.Match[str], root: Path = ROOT) -> list[Path]:
    """Return the paths of a block's results, whether or not they have been recorded."""
    return [root / RESULTS / f"{name.strip()}.json" for name in block["names"].split(",")]


def generate_page(page: Path, root: Path) -> dict[Path, str]:
    """Return the contents that a page and its charts should have."""
    files = {}

    def replace(block: re.Match[str]) -> str:
        function = FIGURES[block["figure"]]
        paths = result_files(block, root)
        if not all(path.exists() for path in paths):
            return block[0]
        records = {path: json.loads(path.read_text()) for path in paths}
        figure = function(*(each["result"] for each in records.values()))
        if isinstance(figure, Chart):
            picture = root / PICTURES / f"{block['figure']}.svg"
            files[picture] = figure.svg
            figure = f"![{figure.description}]({os.path.relpath(picture, page.parent)})"
        sources = "<br>\n".join(source(each, os.path.relpath(path, page.parent)) for path, each in records.items())
        return "\n\n".join([block["marker"], figure, sources, "<!-- end -->"])

    files[page] = BLOCK.sub(replace, page.read_text())
    return files


def updated_files(root: Path = ROOT) -> dict[Path, str]:
    """Return the new contents of each page and chart that is out of date."""
    files = {path: text for page in pages(root) for path, text in generate_page(page, root).items()}
    return {path: text for path, text in files.items() if not path.exists() or path.read_text() != text}


if __name__ == "__main__":
    for file, content in updated_files().items():
        file.write_text(content)
