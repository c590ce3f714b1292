"""Play a long run with a server, in which the organizer changes the data twice, upgrades, and rolls back.

The organizer trains only on the first evening, and then hands its amendments to the server. The exit code is 1 if less
than 90% of the donated time is in the final model, apart from the time that was rolled back.

To make a month affordable, its rounds stand for six minutes by default. Downloads and sweeps take as long by the clock
as those of gpt-720m do. A step stands for two or three minutes, and the library's timeouts for six times their length.
"""

import argparse
import asyncio
import math
import random
import sys
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median_low
from typing import NamedTuple
from unittest.mock import patch

import torch
from torch import Tensor

from benchmarks.harness import Report, log
from peer.replica.checkpoints import checkpoint_list
from peer.run import organizer
from peer.run.amendment import Amendment
from peer.run.amendment_store import AmendmentStore
from peer.simulation.virtual_runtime import EPOCH_S
from peer.system import runtime
from peer.system.tasks import background
from tests.histories.task import Model
from tests.histories.timeline import format_history
from tests.histories.week import schedule
from tests.histories.week.invariants import finishers_succeed, no_count_is_in_doubt, nobody_is_refused_as_harmful
from tests.histories.week.scale import ROUND_S, ROUNDS_PER_HOUR
from tests.histories.week.schedule import Session, Volunteer, Week
from tests.histories.week.task import TracedTask
from tests.histories.week.world import Observations, _Host, _WeekWorld, run_week
from tests.histories.world import Process

MIN_DONATED = 0.9
NEXT_RELEASE = "77.0.0"

UPGRADE_HOURS = 0.3
"""Time that a volunteer takes to notice the message and to upgrade. It counts as donated."""

ROLLBACK_HOURS = 3.0
"""Minimum age of the checkpoint to which the organizer returns."""

DATA_SHIFT = 0.3
"""Distance by which each change of data moves the optimum of each weight."""

MAX_TRACED_SESSIONS = 250
"""Beyond this many sessions, only a sample of the steps is traced, because every tracer enlarges the model."""

INVARIANTS = (finishers_succeed, nobody_is_refused_as_harmful, no_count_is_in_doubt)
"""Those of a week that neither a rollback, nor a change of data, nor the sampling of steps affects."""

COLUMNS = {
    "volunteers": ("volunteers", "d"),
    "days": ("days", "d"),
    "donated hours": ("hours", ",.0f"),
    "spent training": ("training", ".1%"),
    "in the final model": ("donated", ".1%"),
}


class Month(NamedTuple):
    """The outcome of a run.

    Attributes:
        donated: See `tests.histories.week.invariants.Result`. The time that was rolled back does not count.
        training: Likewise.
        upgraded: Number of peers that have stopped for the upgrade.
        problems: What has gone wrong.
    """

    donated: float
    training: float
    upgraded: int
    problems: list[str]
    seen: Observations


def generate(volunteers: int, days: int, rounds_per_hour: int, seed: int = 0) -> Week:
    """Return a run whose members come on most evenings, in three time zones."""
    rng = random.Random(f"month {seed}")
    last_evening = 24.0 * days
    hours = [[Session(0.0, 6.0)]]
    for _ in range(volunteers):
        evenings = schedule._draw_evenings(rng, range(days), rng.choice((0, 4, 8)))
        hours.append([*evenings, Session(last_evening + rng.uniform(0, 0.5))])
    members = [Volunteer(tuple(schedule._in_rounds(each, rounds_per_hour)), rng.choice((2, 2, 3))) for each in hours]
    shortened = schedule._shorten_gaps(members, schedule.MAX_GAP_HOURS * rounds_per_hour)
    end = max(each.sessions[-1].start for each in shortened) + 2 * rounds_per_hour
    return Week(
        shortened,
        schedule._estimate_progress(shortened, True, int(end))[1],
        has_auxiliary=True,
        seed=seed,
        real_round_s=3600 / rounds_per_hour,
        steps_per_tracer=math.ceil(sum(map(len, hours)) / MAX_TRACED_SESSIONS),
    )


class _PhasedTask(TracedTask):
    """A task whose optimum follows the data that the calling peer has received."""

    def _errors(self, model: Model, optimum: Tensor) -> Tensor:
        process = runtime.current()
        has_model = isinstance(process, Process) and process.swarm._node and process.swarm.node.components
        phases = len(process.swarm.data_phases) if isinstance(process, Process) and has_model else 0
        return super()._errors(model, optimum + DATA_SHIFT * phases)


class _Organizer:
    """Amends the run after each fifth of it, and restarts the peers that have stopped for the upgrade.

    Attributes:
        undone_s: The period that has been rolled back.
        upgraded: The indices of the machines that have the next release.
    """

    def __init__(self, rounds_per_hour: int) -> None:
        self.undone_s = (0.0, 0.0)
        self.upgraded: set[int] = set()
        self._hour_s = rounds_per_hour * ROUND_S

    def needs_other_release(self, amendment: Amendment) -> bool:
        """Take the place of `Amendment.needs_other_release`, so that each machine has a version of its own."""
        process = runtime.current()
        return bool(amendment.release) and isinstance(process, Process) and process.machine.index not in self.upgraded

    async def run(self, world: _WeekWorld) -> None:
        """Act on a world until this coroutine is cancelled."""
        *members, server = world.hosts.values()
        fifth_s = max(each.sessions[-1].start for each in world.seen.week.volunteers) * ROUND_S / 5

        def change_data(name: str, draft: Amendment) -> Amendment:
            return organizer.with_data(draft, self._newest(server).round, False, [name])

        async with background(
            self._log_progress(world, server), *(self._upgrade_when_told(world, each) for each in members)
        ):
            await asyncio.sleep(fifth_s)
            self._amend(world, server, partial(change_data, "second"))
            await asyncio.sleep(fifth_s)
            self._amend(world, server, lambda draft: replace(draft, release=NEXT_RELEASE))
            await asyncio.sleep(UPGRADE_HOURS * self._hour_s)
            await server.stop()
            self.upgraded.add(server.index)
            server._come_online()
            await asyncio.sleep(fifth_s)
            self._amend(world, server, partial(self._roll_back, world, server))
            await asyncio.sleep(fifth_s)
            self._amend(world, server, partial(change_data, "third"))
            await asyncio.Event().wait()

    async def _log_progress(self, world: _WeekWorld, server: _Host) -> None:
        seen = world.seen
        while True:
            await asyncio.sleep(12 * self._hour_s)
            if server.is_online:
                held = server.read()
                steps = seen.week.steps_per_tracer * len(seen.task.ledger.peers)
                log(
                    f"after {world.now() / ROUND_S:.0f} rounds, the server holds {held.work.total} of {steps} steps, "
                    f"and counts {held.counted}; {len(seen.alarms)} alarms, {time.process_time():.0f} CPU seconds"
                )

    def _amend(self, world: _WeekWorld, server: _Host, revise: Callable[[Amendment], Amendment]) -> None:
        store = AmendmentStore(world.run, server.home.amendment(world.run.run_id))
        draft = organizer.draft_amendment(world.run, store.current, confirmed=True, start_over=False)
        organizer.sign_and_save(store, revise(draft), organizer.organizer_key(world.machines[0].home, world.run))

    def _newest(self, server: _Host) -> checkpoint_list.CheckpointEntry:
        return checkpoint_list.entries(server.home.path)[0]

    def _roll_back(self, world: _WeekWorld, server: _Host, draft: Amendment) -> Amendment:
        before_s = EPOCH_S + world.now() - ROLLBACK_HOURS * self._hour_s
        entry = next(each for each in checkpoint_list.entries(server.home.path) if each.time <= before_s)
        self.undone_s = (entry.time - EPOCH_S, world.now())
        return organizer.with_rollback(draft, world.run, entry.round, entry.sha256, server.peer_id)

    async def _upgrade_when_told(self, world: _WeekWorld, host: _Host) -> None:
        volunteer = world.seen.week.volunteers[host.index]
        while not host.has_failed:
            await asyncio.sleep(ROUND_S)
        self.upgraded.add(host.index)
        world.seen.online_s += volunteer.is_online(world.now() / ROUND_S) * UPGRADE_HOURS * self._hour_s
        await asyncio.sleep(UPGRADE_HOURS * self._hour_s)
        if host.process is None and volunteer.is_online(world.now() / ROUND_S):
            host._come_online()


def run_month(volunteers: int, days: int, rounds_per_hour: int = ROUNDS_PER_HOUR, seed: int = 0) -> Month:
    """Carry out a run. The result depends only on the arguments."""
    owner = _Organizer(rounds_per_hour)
    with patch.object(Amendment, "needs_other_release", property(owner.needs_other_release)):
        seen = run_week(generate(volunteers, days, rounds_per_hour, seed), _PhasedTask, owner.run)
    told = [each for each in seen.history.lives if NEXT_RELEASE in str(each.error)]
    for life in told:
        life.error = None
    problems = [case for invariant in INVARIANTS for case in invariant(seen) if case]
    problems += [f"{each.name} has not followed the rollback" for each in seen.finishers if not each.generation]
    ledger = seen.task.ledger
    first_s, last_s = owner.undone_s
    wanted = ledger.select((ledger.periods * ROUND_S < first_s) | (last_s <= ledger.periods * ROUND_S)).steps
    undone_s = ROUND_S * sum(len(each.online) - 1 for each in seen.samples if first_s <= each.time_s < last_s)
    finals = [seen.task.measure_work(each.model).steps if each.model else 0 for each in seen.finishers]
    kept_s = median_low([ledger.sum_time_s(each & wanted) for each in finals] or [0.0])
    online_s = seen.online_s - undone_s
    return Month(kept_s / online_s, ledger.sum_time_s(wanted) / online_s, len(told), problems, seen)


def summarize(month: Month, days: int, rounds_per_hour: int) -> Report:
    """Return the shares of the donated time, and the alarms that were raised."""
    volunteers = month.seen.week.volunteers[1:]
    row = {
        "volunteers": len(volunteers),
        "days": days,
        "hours": month.seen.online_s / ROUND_S / rounds_per_hour,
        "donated": month.donated,
        "training": month.training,
        "upgraded": month.upgraded,
        "finishers": len(month.seen.finishers),
        "alarms": dict(Counter(each.record["what"] for each in month.seen.alarms)),
    }
    notes = [f"{month.upgraded} peers stopped to upgrade, and {len(month.seen.finishers)} were online at the end"]
    failures = [f"under {MIN_DONATED:.0%} of the donated time is in the final model"] * (month.donated < MIN_DONATED)
    title = "Two changes of data, an upgrade and a rollback"
    return Report(title, COLUMNS, [row], notes, failures + month.problems)


def main() -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(prog="python -m tests.histories.week.month", description=__doc__)
    parser.add_argument("--volunteers", type=int, default=40)
    parser.add_argument("--days", type=int, default=30)
    parser.add_argument("--rounds-per-hour", type=int, default=ROUNDS_PER_HOUR, help="gpt-720m has 30 by default")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--timeline", type=Path, metavar="FILE", help="file to which to write all events")
    parser.add_argument("--json", action="store_true", help="print JSON instead of a table")
    options = parser.parse_args()
    torch.set_num_threads(1)
    month = run_month(options.volunteers, options.days, options.rounds_per_hour, options.seed)
    report = summarize(month, options.days, options.rounds_per_hour)
    print(report.to_json() if options.json else report, flush=True)
    if options.timeline:
        options.timeline.write_text("\n".join(format_history(month.seen.history, verbose=True)))
    sys.exit("\n".join(report.failures) or None)


if __name__ == "__main__":
    main()
