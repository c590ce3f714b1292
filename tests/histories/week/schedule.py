"""Derives from a seed who is online during a week, and when. Times are in rounds since the start of the run."""

import math
import random
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

from tests.histories.generate import draw_batches
from tests.histories.week.scale import DOWNLOAD_ROUNDS, PRESET_ROUND_S, ROUNDS_PER_HOUR

FIRST_LARGE_SEED = 1000
"""The weeks from this seed on have 20 to 40 peers, and the earlier ones have 2 to 8."""

DAYS = 7
SESSION_HOURS = 4.0
LAST_EVENING = 24.0 * DAYS - SESSION_HOURS
"""The hour at which the regular members come online to finish the run."""

MAX_GAP_HOURS = 2.0
"""Periods in which no volunteer is online are cut to this length, because idle peers are costly to simulate."""

HABITS = ("shift", "time zones", "new keys", "visitors", "exodus", "growth", "absent organizer")

Departure = Literal["pause", "goodbye", "vanish", "suspend"]
DEPARTURES: tuple[Departure, ...] = ("pause", "goodbye", "vanish", "suspend")


class Session(NamedTuple):
    """A period in which a machine is online, and the way in which it ends."""

    start: float
    end: float = math.inf
    departure: Departure = "goodbye"


class Cut(NamedTuple):
    """A period in which a machine has lost only its streams, or only the DHT."""

    start: float
    end: float
    condition: Literal["no-streams", "no-dht"]


@dataclass(frozen=True)
class Volunteer:
    """One key and its home folder. A person who returns with a new key is another volunteer.

    Attributes:
        batch: The work in one step.
        eval_rounds: Duration of an evaluation.
    """

    sessions: tuple[Session, ...]
    steps_per_round: float = 2
    batch: int = 1
    eval_rounds: float = 0.0
    cuts: tuple[Cut, ...] = ()

    @property
    def speed(self) -> float:
        """The work per round."""
        return self.batch * self.steps_per_round

    def is_online(self, time: float) -> bool:
        """Return whether one of the sessions includes a time."""
        return any(each.start <= time < each.end for each in self.sessions)


@dataclass(frozen=True)
class Week:
    """Everything that determines a history. The first volunteer is the organizer.

    Once a peer has completed the run, nobody else comes, and those who are online stay until their scripts exit.

    Attributes:
        rounds: See `peer.Run`.
        tokens: The run's budget of work, if any.
        validation: See `tests.histories.generate.Plan`.
        habits: The entries of `HABITS` from which the sessions were drawn.
        real_round_s: The time for which a round stands in transfers and in the checkpoints' write budget.
        steps_per_tracer: Only one in this many steps of each peer is traced, and stands for all of them.
    """

    volunteers: tuple[Volunteer, ...]
    rounds: int
    has_auxiliary: bool
    tokens: int | None = None
    validation: Literal["none", "own", "shared"] = "shared"
    non_iid: bool = False
    habits: tuple[str, ...] = ()
    seed: int = 0
    real_round_s: float = PRESET_ROUND_S
    steps_per_tracer: int = 1


def generate(seed: int, rounds_per_hour: int = ROUNDS_PER_HOUR) -> Week:
    """Return the week of a seed. An odd seed has the volunteers of the seed before it, and an auxiliary peer."""
    rng = random.Random(f"week {seed // 2}")
    peers = rng.choice((20, 30, 40) if seed >= FIRST_LARGE_SEED else (2, 3, 4, 5, 6, 8))
    min_peers = {"new keys": 4, "visitors": 3, "exodus": 4, "growth": 20, "absent organizer": 3}
    habits = tuple(each for each in HABITS if rng.random() < 0.5 and peers >= min_peers.get(each, 0))
    volunteers = tuple(
        Volunteer(tuple(_in_rounds(sessions, rounds_per_hour)), rng.choice((2, 2, 3, 6)))
        for sessions in _draw_sessions(rng, peers, habits)
    )
    has_auxiliary = bool(seed % 2)
    week = Week((), 0, has_auxiliary, habits=habits, seed=seed)
    week = replace(week, validation=rng.choice(("none", "own", "shared")), non_iid=rng.random() < 0.3)
    has_budget = rng.random() < 0.4
    hardware = random.Random(f"hardware of week {seed // 2}")
    volunteers = _vary_hardware(hardware, volunteers, has_budget)
    tokens, rounds = _estimate_progress(volunteers, has_auxiliary, 24 * DAYS * rounds_per_hour)
    if not has_auxiliary:  # Who gets the model depends on luck, which must not end the run in the middle of the week.
        tokens = round(1.1 * tokens)
    volunteers = _add_cuts(hardware, _shorten_gaps(volunteers, MAX_GAP_HOURS * rounds_per_hour))
    week = replace(week, volunteers=volunteers, rounds=rounds)
    return replace(week, rounds=2 * rounds, tokens=tokens) if has_budget else week


def _vary_hardware(rng: random.Random, volunteers: Sequence[Volunteer], has_budget: bool) -> tuple[Volunteer, ...]:
    """Add unequal batches, and steps and evaluations that outlast a round."""
    chance = 0.4 / len(volunteers)
    volunteers = [
        replace(
            each,
            steps_per_round=rng.choice((0.4, 0.8)) if rng.random() < chance else each.steps_per_round,
            eval_rounds=rng.choice((1.2, 2.0)) if rng.random() < chance else 0.0,
        )
        for each in volunteers
    ]
    while True:
        batches = draw_batches(rng, [1 / each.steps_per_round for each in volunteers])
        varied = tuple(replace(each, batch=batch) for each, batch in zip(volunteers, batches, strict=True))
        # Much slower machines would need months for what a fast one has left of a budget.
        last_speed = sum(each.speed for each in varied if each.sessions[-1].end == math.inf)
        if not has_budget or 2 * last_speed >= max(each.speed for each in varied):
            return varied


def _add_cuts(rng: random.Random, volunteers: Sequence[Volunteer]) -> tuple[Volunteer, ...]:
    """Let up to two sessions lose their streams or the DHT, for a while or until they end."""
    varied = list(volunteers)
    for condition in ("no-streams", "no-dht"):
        index = rng.randrange(len(varied))
        sessions = [each for each in varied[index].sessions if each.start > 0 and each.end < math.inf]
        if sessions and rng.random() < 0.5:
            start, end, _ = rng.choice(sessions)
            times = (round(start + share * (end - start), 2) for share in (rng.uniform(0, 0.4), rng.choice((0.7, 1))))
            varied[index] = replace(varied[index], cuts=(*varied[index].cuts, Cut(next(times), next(times), condition)))
    return tuple(varied)


def _draw_sessions(rng: random.Random, peers: int, habits: Sequence[str]) -> Iterator[list[Session]]:
    """Yield the sessions of each volunteer, in hours since the organizer's first evening."""
    visitors = max(1, peers // 5) if "visitors" in habits else 0
    new_keys = max(1, peers // 10) if "new keys" in habits else 0
    regulars = peers - visitors - new_keys
    founders = max(1, regulars // 10) if "growth" in habits else regulars
    zones = (0, 8, 15) if "time zones" in habits else (0,)
    shift_hour = rng.choice((3, 6, 12))
    growth_day = rng.randint(1, 3)
    exodus_day = rng.randint(4, 5)
    for index in range(regulars):
        has_quit = "exodus" in habits and 0 < index < regulars - max(2, regulars // 4)
        days = range(0 if index < founders else growth_day, exodus_day if has_quit else DAYS)
        if "shift" in habits and index % 3:
            sessions = [Session(24 * day + shift_hour, 24 * day + shift_hour + SESSION_HOURS, "pause") for day in days]
        else:
            sessions = list(_draw_evenings(rng, days, rng.choice(zones) if index else 0))
        if not index:
            has_quit = "absent organizer" in habits and regulars > 2
            # The organizer stays until the first members of every time zone could have joined.
            first = Session(0.0, max(*zones, shift_hour if "shift" in habits else 0) + SESSION_HOURS + 2)
            sessions = [
                first,
                *(each for each in sessions if 24 < each.start < 24 * (growth_day + 1 if has_quit else DAYS)),
            ]
        sessions = [each for each in sessions if each.end < LAST_EVENING - 0.5]
        if index >= regulars - new_keys:
            yield _quit(rng, sessions[:2])
            sessions = sessions[2:]
        yield _quit(rng, sessions) if has_quit else [*sessions, Session(LAST_EVENING + rng.uniform(0, 0.5))]
    for _ in range(visitors):
        start = 24 * rng.randrange(DAYS - 1) + rng.choice(zones) + rng.uniform(0.5, 8)
        yield _quit(rng, [Session(start, start + rng.uniform(0.2, 3))])


def _draw_evenings(rng: random.Random, days: range, zone_hours: float) -> Iterator[Session]:
    """Yield the sessions of somebody who comes on most evenings. A laptop is also closed briefly in between."""
    departure = rng.choice(DEPARTURES)
    for day in days:
        if day == days[0] or rng.random() < 0.6:
            start = 24 * day + zone_hours + rng.uniform(0.1, 3)
            end = start + SESSION_HOURS * rng.uniform(0.5, 1.5)
            if departure == "suspend":
                closed = rng.uniform(start + 0.1, end - 1)
                yield Session(start, closed, departure)
                start = closed + rng.choice((0.1, 0.4, 0.8))
            yield Session(start, end, departure)


def _quit(rng: random.Random, sessions: Sequence[Session]) -> list[Session]:
    return [*sessions[:-1], sessions[-1]._replace(departure=rng.choice(("goodbye", "vanish")))]


def _in_rounds(sessions: Iterable[Session], per_hour: int) -> Iterator[Session]:
    return (Session(round(per_hour * start, 2), round(per_hour * end, 2), how) for start, end, how in sessions)


def _shorten_gaps(volunteers: Sequence[Volunteer], max_gap: float) -> tuple[Volunteer, ...]:
    moved: dict[Session, Session] = {}
    skipped = 0.0
    last_end = 0.0
    for session in sorted(session for each in volunteers for session in each.sessions):
        skipped += max(0.0, session.start - last_end - max_gap)
        last_end = max(last_end, session.end)
        moved[session] = Session(session.start - skipped, session.end - skipped, session.departure)
    return tuple(replace(each, sessions=tuple(moved[session] for session in each.sessions)) for each in volunteers)


def _estimate_progress(volunteers: Sequence[Volunteer], has_auxiliary: bool, duration: int) -> tuple[int, int]:
    """Return about the work and the rounds that an ideal swarm completes, so that the run can last a week."""
    held = {0: (0.0, 0)}
    downloaded = [0.0] * len(volunteers)
    furthest = (0.0, 0)
    for time in range(duration):
        online = [index for index, each in enumerate(volunteers) if each.is_online(time)]
        furthest = max([furthest if has_auxiliary else (0, 0), *(held.get(index, (0, 0)) for index in online)])
        holders = [index for index in online if held.get(index) == furthest]
        if holders:
            furthest = (furthest[0] + sum(volunteers[index].speed for index in holders), furthest[1] + 1)
        for index in online:
            if index not in holders:
                downloaded[index] += 5 if has_auxiliary else min(3, len(holders) / (len(online) - len(holders)))
            if index in holders or downloaded[index] >= DOWNLOAD_ROUNDS:
                held[index] = furthest
                downloaded[index] = 0.0
    return int(furthest[0]), furthest[1]
