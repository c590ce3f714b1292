#!/usr/bin/env python3
"""Run a benchmark, and save its result as results/NAME.json, from which `make docs` generates tables and charts.

The command runs in the repository's root, and must accept `--json`. Without a command, the recorded one is repeated.

    python benchmarks/record.py exchange python benchmarks/exchange.py
    python benchmarks/record.py exchange
"""

import json
import os
import re
import shlex
import subprocess
import sys
import time
from argparse import REMAINDER, ArgumentParser, RawDescriptionHelpFormatter
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

from benchmarks.harness import ROOT, BenchmarkError, describe_machine
from peer import __version__

RESULTS = ROOT / "benchmarks" / "results"
WITHOUT_EFFECT = (":!benchmarks/results", ":!docs", ":!*.md")
"""Pathspecs of the files that cannot change a result."""

_FOLDERS = re.compile(r"(?<![\w.:/)%])/(?:[\w.@+-]+/)+(?=[\w.])")


def main() -> None:
    """Run the command."""
    parser = ArgumentParser(description=__doc__, formatter_class=RawDescriptionHelpFormatter)
    parser.add_argument("name", metavar="NAME", help="letters, digits and underscores")
    parser.add_argument("command", nargs=REMAINDER, metavar="COMMAND", help="starts with `python` or `peer`")
    options = parser.parse_args()
    path = RESULTS / f"{options.name}.json"
    if not re.fullmatch(r"\w+", options.name):
        parser.error("the name may only have letters, digits and underscores")
    if not options.command and not path.exists():
        parser.error(f"{options.name} has not been recorded yet, so give its command")
    try:
        recorded = record(options.command or shlex.split(json.loads(path.read_text())["command"]))
    except BenchmarkError as error:
        sys.exit(f"{parser.prog}: {error}")
    RESULTS.mkdir(exist_ok=True)
    path.write_text(json.dumps(recorded, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")
    print(f"saved {path.relative_to(ROOT)}; now run: make docs")


def record(command: Sequence[str]) -> dict[str, Any]:
    """Run a command with `--json`, and return its result together with all that is needed to repeat it.

    A result is returned even if the benchmark's own checks fail, because it lists those failures.

    Raises:
        BenchmarkError: If the command prints no JSON object.
    """
    about = {
        "command": shlex.join(map(remove_folders, command)),
        "version": __version__,
        "commit": git("rev-parse", "HEAD"),
        "is_dirty": bool(git("status", "--porcelain", "--", *WITHOUT_EFFECT)),
        "date": datetime.now(UTC).isoformat(timespec="seconds"),
    }
    # `python` and `peer` are those of this environment.
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    began_s = time.monotonic()
    ended = subprocess.run([*command, "--json"], cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True)
    duration_s = round(time.monotonic() - began_s, 1)
    # Libraries may print before the result. NaN and infinity are not valid JSON, and become null.
    found = re.search(r"(?ms)^\{$.*^\}$", remove_folders(ended.stdout))
    if not found:
        raise BenchmarkError(f"the command has exited with {ended.returncode} and no result\n{ended.stdout}")
    result = json.loads(found[0], parse_constant=lambda _: None)
    machine = result.pop("machine", None) or describe_machine()
    return about | {"machine": machine, "duration_s": duration_s, "exit_status": ended.returncode, "result": result}


def remove_folders(text: str) -> str:
    """Make the repository's paths relative, and shorten all other absolute paths to their last part."""
    return _FOLDERS.sub("", text.replace(f"{ROOT}/", ""))


def git(*arguments: str) -> str:
    """Return the output of a git command in the repository."""
    return subprocess.run(["git", *arguments], cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


if __name__ == "__main__":
    main()
