#!/usr/bin/env python3
"""Measure what one faulty member costs a small swarm, with equal and unequal members, and with a server.

The table includes the cases that are not contained. Exits with 1 only if an alarm names a healthy peer.
"""

import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import torch

from benchmarks.harness import Report, log, run_benchmark
from tests.support.letter_swarm import Fault, Machine, Reader, Setting, train

SWARMS = {
    "5 equal": Setting(5),
    "5 unequal": Setting(5, is_unequal=True),
    "5 and a server": Setting(5, has_server=True),
    "2 equal": Setting(2),
}

COLUMNS = {
    "healthy peers": ("swarm", ""),
    "fault": ("fault", ""),
    "change in loss": ("change", "+.1%"),
    "named by an alarm": ("named", ""),
    "refused among healthy peers": ("refused", ".1%"),
    "healthy peers named": ("accused", "d"),
    "their models replaced": ("replacements", "d"),
}


def hold_garbage(reader: Reader) -> None:
    """Overwrite the weights after each step with random ones of the same size."""

    def scramble() -> None:
        for each in reader.model.parameters():
            each.detach().normal_(0.0, each.detach().square().mean().sqrt().item())

    reader.after_step = scramble


def hold_stale_weights(reader: Reader) -> None:
    """Put the initial weights back after each step, with enough noise that they do not count as frozen."""
    initial = [each.detach().clone() for each in reader.model.parameters()]

    def restore() -> None:
        for each, old in zip(reader.model.parameters(), initial, strict=True):
            each.detach().copy_(old + 1e-3 * torch.randn_like(old))

    reader.after_step = restore


def ascend_gradient(reader: Reader) -> None:
    """Make a peer maximize the loss."""
    reader.sign = -1.0


FAULTS: dict[str, tuple[Fault, Machine]] = {
    "garbage": (hold_garbage, Machine()),
    "stale weights": (hold_stale_weights, Machine()),
    "gradient ascent": (ascend_gradient, Machine()),
}

OTHER_MACHINES: dict[str, tuple[Fault, Machine]] = {
    "ascent, twice the batch": (ascend_gradient, Machine(2.6, 64)),
    "ascent, slow steps": (ascend_gradient, Machine(5.0, 64)),
}
"""Faulty members that differ from the healthy ones. They join only the swarm whose members are otherwise equal."""


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--swarm", action="append", choices=SWARMS, help="repeatable (default: all)")
    parser.add_argument("--rounds", type=int, default=20, help="(default: %(default)s)")
    parser.add_argument("--seed", type=int, default=0, help="(default: %(default)s)")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return one row per swarm and fault."""
    rows = [row for name in options.swarm or SWARMS for row in measure_swarm(name, options.rounds, options.seed)]
    failures = [f"{row['swarm']}, {row['fault']}: a healthy peer is named" for row in rows if row["accused"]]
    return Report(f"One faulty member, {options.rounds} rounds, seed {options.seed}", COLUMNS, rows, failures=failures)


def measure_swarm(name: str, rounds: int, seed: int) -> Iterator[dict[str, Any]]:
    """Yield the rows of one swarm. Each loss is compared with that of its healthy peers alone."""
    setting = replace(SWARMS[name], rounds=rounds, seed=seed)
    baseline = train(setting)
    log(f"{name}: {baseline}")
    for label, (fault, machine) in (FAULTS | OTHER_MACHINES if name == "5 equal" else FAULTS).items():
        outcome = train(setting, fault, [machine])
        log(f"{name}, {label}: {outcome}")
        yield outcome._asdict() | {
            "swarm": name,
            "fault": label,
            "change": outcome.loss / baseline.loss - 1,
            "named": "yes" if outcome.is_named else "no",
        }


if __name__ == "__main__":
    main()
