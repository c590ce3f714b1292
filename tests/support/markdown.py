"""Sections and tables of the pages in docs/."""

from pathlib import Path

ROOT = Path(__file__).parents[2]
SIMULATOR_PAGE = "../benchmarks/README.md"


def section(page: str, heading: str) -> str:
    """Return the text between a heading and the next heading."""
    text = (ROOT / "docs" / page).read_text()
    assert f"# {heading}\n" in text
    return text.partition(f"# {heading}\n")[2].partition("\n#")[0]


def rows(page: str, heading: str) -> list[list[str]]:
    """Return the rows of a section's table, excluding the header."""
    lines = [line for line in section(page, heading).splitlines() if line.startswith("|")]
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in lines[2:]]
