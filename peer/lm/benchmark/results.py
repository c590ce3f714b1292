"""The results of the checks of `peer benchmark`, and the report that a user can publish."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

_PERSONAL = re.compile(r"(?<![\w)])~?(/[^\s'\"/]+){2,}|\b\d{1,3}(\.\d{1,3}){3}\b|peerloom:\w+|\b[a-z2-7]{32,}\b")
"""Paths, IPv4 addresses, join links and peer ids, which an error message may contain."""


@dataclass(frozen=True)
class CheckResult:
    """The result of one check.

    Attributes:
        status: "pass" or "fail" if a value was compared with a threshold, "measured" if the value has none, and
            "skipped" if this machine cannot run the check.
        detail: The value and its threshold, or the reason.
    """

    status: Literal["pass", "fail", "measured", "skipped"]
    detail: str


def compare(what: str, value: float, limit: float) -> CheckResult:
    """Return a result that passes if `value` is at most `limit`. NaN fails."""
    return CheckResult("pass" if value <= limit else "fail", f"{what} {value:.2g} (limit {limit:g})")


def write_report(machine: Mapping[str, str], results: Sequence[tuple[str, CheckResult]]) -> str:
    """Return a report in Markdown that contains no path, address or key."""
    failures = sum(result.status == "fail" for _, result in results)
    lines = [f"### peer benchmark: {f'{failures} FAILED' if failures else 'passed'}", ""]
    lines += [f"- {name}: {value}" for name, value in machine.items()]
    lines += ["", "| check | result | details |", "|---|---|---|"]
    for name, result in results:
        detail = _PERSONAL.sub("…", result.detail).replace("|", "\\|")
        lines.append(f"| {name} | {result.status} | {detail} |")
    return "\n".join(lines) + "\n"
