"""Replay one history with its timeline, or check many. The exit code is 1 if an invariant is violated."""

import argparse
import sys
import time
from collections import Counter, defaultdict
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, nullcontext
from multiprocessing import get_context

import torch

from tests.histories.generate import Plan, generate
from tests.histories.invariants import Violation, check, find_applied
from tests.histories.mutations import DISHONEST_MUTATIONS, MUTATIONS
from tests.histories.run import run_history
from tests.histories.timeline import format_history


def replay(plan: Plan, verbose: bool) -> bool:
    """Print the timeline and the violations of one history, and return whether it has passed."""
    history = run_history(plan)
    violations = check(history)
    print(*format_history(history, verbose), sep="\n")
    print(*(f"VIOLATED {each.invariant}: {each.detail}" for each in violations), sep="\n")
    return not violations


def check_seeds(seeds: range, jobs: int) -> bool:
    """Check many histories, print the failing seeds by invariant, and return whether all have passed."""
    failures: dict[str, list[int]] = defaultdict(list)
    applied = Counter[str]()
    total_s = 0.0
    with ExitStack() as stack:  # A forked worker keeps the mutation.
        apply = stack.enter_context(ProcessPoolExecutor(jobs, get_context("fork"))).map if jobs > 1 else map
        for done, (seed, (violations, names, cpu_s)) in enumerate(
            zip(seeds, apply(_check_seed, seeds), strict=True), 1
        ):
            total_s += cpu_s
            applied.update(names)
            for invariant, detail in dict(reversed(violations)).items():
                failures[invariant].append(seed)
                print(f"seed {seed}: {invariant}: {detail}", flush=True)
            if done % 100 == 0 or done == len(seeds):
                print(f"{done} of {len(seeds)} histories, {total_s / done:.2f} CPU seconds each", flush=True)
    print("applied:", *(f"{name} {count}" for name, count in sorted(applied.items())), sep="\n  ")
    for invariant, failed in failures.items():
        print(f"{invariant} is violated by {len(failed)} seeds:", *failed)
    return not failures


def _check_seed(seed: int) -> tuple[list[Violation], set[str], float]:
    began_s = time.process_time()
    history = run_history(generate(seed))
    return check(history), find_applied(history), time.process_time() - began_s


def main() -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(prog="python -m tests.histories", description=__doc__)
    which = parser.add_mutually_exclusive_group(required=True)
    which.add_argument("seed", type=int, nargs="?", help="the history to replay")
    which.add_argument("--seeds", metavar="START:STOP", type=lambda text: range(*map(int, text.split(":"))))
    parser.add_argument("--jobs", type=int, default=1, help="number of processes for --seeds")
    parser.add_argument("--verbose", action="store_true", help="also show every exchange and checkpoint")
    mutations = {each.__name__: each for each in MUTATIONS + DISHONEST_MUTATIONS}
    parser.add_argument("--mutation", choices=mutations, help="a bug to put back")
    options = parser.parse_args()
    torch.set_num_threads(1)
    with mutations.get(options.mutation, nullcontext)():
        if options.seeds:
            has_passed = check_seeds(options.seeds, options.jobs)
        else:
            has_passed = replay(generate(options.seed), options.verbose)
    sys.exit(0 if has_passed else 1)


if __name__ == "__main__":
    main()
