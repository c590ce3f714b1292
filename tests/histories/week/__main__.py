"""Replay one week with its timeline, or measure many.

The exit code is 1 if an invariant is violated, or if the weeks with an auxiliary peer keep under 97% of the work that
had time to be uploaded.
"""

import argparse
import sys
import time
from collections import Counter
from contextlib import nullcontext, redirect_stdout
from statistics import fmean

import torch

from benchmarks.harness import Report
from tests.histories.history import Entry
from tests.histories.mutations import discarded_downloads
from tests.histories.timeline import format_history
from tests.histories.week.invariants import MIN_KEPT, Result, judge
from tests.histories.week.scale import ROUNDS_PER_HOUR
from tests.histories.week.schedule import Week, generate
from tests.histories.week.world import Observations, run_week

COLUMNS = {
    "auxiliary peer": ("auxiliary", ""),
    "weeks": ("weeks", "d"),
    "donated time in the final model": ("donated", ""),
    "donated time spent training": ("training", ""),
}


def print_timeline(seen: Observations, verbose: bool) -> None:
    """Print the events, and once per round the traced work, the count and the loss of each model that is online."""
    timeline = seen.history.timeline
    for sample in seen.samples:
        if len(sample.online) > seen.week.has_auxiliary:
            models = ", ".join(
                f"{each.life.name} {each.work.total} (counts {each.counted}, {each.loss:.3f})" for each in sample.online
            )
            timeline.append(Entry(sample.time_s, "work", "process", models))
    timeline.sort(key=lambda each: each.time_s)
    print(*format_history(seen.history, verbose), sep="\n")


def print_result(week: Week, result: Result, cpu_s: float) -> None:
    """Print the figures of a week, and the first violation of each invariant."""
    options = {"auxiliary peer": week.has_auxiliary, "non_iid": week.non_iid, "token budget": week.tokens}
    options |= {cut.condition: True for each in week.volunteers for cut in each.cuts}
    options["slow evaluation"] = any(each.eval_rounds for each in week.volunteers)
    traits = [*week.habits, f"{week.validation} validation", *filter(options.get, options)]
    print(f"seed {week.seed}: {len(week.volunteers)} peers, {', '.join(traits)}")
    print("  work per round:", *(f"{each.steps_per_round:g}×{each.batch}" for each in week.volunteers))
    print(
        f"  {result.donated:.1%} of the time in the final model, {result.training:.1%} training, {result.kept:.1%} "
        f"of the work kept ({result.kept_in_time:.1%} of what was in time), "
        f"loss {result.loss:.3f} (ideal: {result.ideal_loss:.3f}), {cpu_s:.0f} CPU seconds"
    )
    counts = Counter(each.invariant for each in result.violations)
    for invariant, detail in dict(reversed(result.violations)).items():
        print(f"  VIOLATED {invariant} ({counts[invariant]} times): {detail}")
    sys.stdout.flush()


def summarize(results: dict[Week, Result]) -> Report:
    """Return the mean and the range of both shares, with and without an auxiliary peer."""

    def describe(shares: list[float]) -> str:
        return f"{fmean(shares):.1%}" + (f" ({min(shares):.1%} to {max(shares):.1%})" if len(shares) > 1 else "")

    rows = []
    for has_auxiliary in (True, False):
        if weeks := {week: result for week, result in results.items() if week.has_auxiliary == has_auxiliary}:
            names = ("donated", "training", "kept", "kept_in_time", "loss", "ideal_loss")
            figures = {name: [getattr(each, name) for each in weeks.values()] for name in names}
            rows.append(
                {
                    "auxiliary": "with" if has_auxiliary else "without",
                    "weeks": len(weeks),
                    "donated": describe(figures["donated"]),
                    "training": describe(figures["training"]),
                    "by_seed": {"seed": [week.seed for week in weeks], **figures},
                }
            )
    failures = [f"seed {week.seed} violates an invariant" for week, result in results.items() if result.violations]
    if fmean([result.kept_in_time for week, result in results.items() if week.has_auxiliary] or [1.0]) < MIN_KEPT:
        failures.append(f"the weeks with an auxiliary peer keep under {MIN_KEPT:.0%} of the work that was in time")
    sizes = sorted(len(week.volunteers) for week in results)
    peers = f"{sizes[0]} to {sizes[-1]}" if sizes[0] < sizes[-1] else sizes[0]
    return Report(f"Weeks of {peers} volunteers", COLUMNS, rows, failures=failures)


def main() -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(prog="python -m tests.histories.week", description=__doc__)
    which = parser.add_mutually_exclusive_group(required=True)
    which.add_argument("seed", type=int, nargs="?", help="the week to replay")
    which.add_argument("--seeds", metavar="START:STOP", type=lambda text: range(*map(int, text.split(":"))))
    parser.add_argument("--rounds-per-hour", type=int, default=ROUNDS_PER_HOUR, help="gpt-720m has 30")
    parser.add_argument("--verbose", action="store_true", help="also show every exchange and checkpoint")
    parser.add_argument("--json", action="store_true", help="print the summary as JSON, and all else on standard error")
    parser.add_argument("--discard", action="store_true", help="let returning peers discard 90%% of each download")
    options = parser.parse_args()
    torch.set_num_threads(1)
    results: dict[Week, Result] = {}
    with redirect_stdout(sys.stderr if options.json else sys.stdout):
        for seed in options.seeds or [options.seed]:
            began_s = time.process_time()
            week = generate(seed, options.rounds_per_hour)
            with discarded_downloads() if options.discard else nullcontext():
                seen = run_week(week)
            results[week] = judge(seen)
            if not options.seeds:
                print_timeline(seen, options.verbose)
            print_result(week, results[week], time.process_time() - began_s)
        cases = sum((each.cases for each in results.values()), Counter[str]())
        print("applied:", *(f"{name} {count}" for name, count in cases.items()), sep="\n  ")
    report = summarize(results)
    print(report.to_json() if options.json else report, flush=True)
    sys.exit("\n".join(report.failures) or None)


if __name__ == "__main__":
    main()
