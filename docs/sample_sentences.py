"""Print 50 random sentences from the documentation, docstrings and messages for a style review.

Run ``python docs/sample_sentences.py SEED`` in the root of the repository. ``{}`` marks a value in a message.
"""

import ast
import random
import re
import subprocess
from argparse import ArgumentParser
from collections.abc import Iterator
from pathlib import Path

SOURCES = ("peer", "cli", "docs", "README.md", "CONTRIBUTING.md")
SAMPLE_SIZE = 50
MIN_WORDS = 5


def strings(source: str) -> Iterator[str]:
    """Yield the string literals of a Python module, including docstrings and f-strings."""
    parts: set[ast.AST] = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.JoinedStr):
            parts.update(node.values)
            yield "".join(str(part.value) if isinstance(part, ast.Constant) else "{}" for part in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in parts:
            yield node.value


def texts(path: Path) -> Iterator[str]:
    """Yield the prose in a file, excluding code blocks and generated modules."""
    if path.suffix == ".md":
        yield re.sub(r"```.*?```|\n    [^\n]*", "", path.read_text(), flags=re.DOTALL)
    elif path.suffix == ".py" and "wire" not in path.parts:
        yield from strings(path.read_text())


def sentences(text: str) -> Iterator[str]:
    """Split text into sentences, skipping tables, headings and short fragments."""
    for paragraph in re.split(r"\n\s*\n|\n\s*[-*] |\n\s+\w+: ", text):
        for sentence in re.split(r"(?<=[.!?])\s+(?=[A-Z`])", " ".join(paragraph.split())):
            if len(sentence.split()) >= MIN_WORDS and not sentence.startswith(("|", "#")):
                yield sentence


def main() -> None:
    """Print each sampled sentence with the path of its file."""
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("seed", type=int, help="seed of the random sample")
    generator = random.Random(parser.parse_args().seed)
    paths = subprocess.check_output(["git", "ls-files", *SOURCES], text=True).splitlines()
    lines = [f"{path} | {each}" for path in paths for text in texts(Path(path)) for each in sentences(text)]
    print("\n".join(generator.sample(lines, SAMPLE_SIZE)))


if __name__ == "__main__":
    main()
