"""Models of peer churn, of the peers' connections, and of the transfer times of synchronous algorithms.

The transfer rate is limited only by the access links of the two peers. All links are full duplex. Packet loss, TCP slow
start, headers, jitter, shared bottlenecks and concurrent transfers are not modeled, so real transfers take longer.

Peers are numbered from 0 in the code, and from 1 in files and messages.
"""

import heapq
import math
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain, cycle, islice, pairwise, repeat
from pathlib import Path
from typing import Annotated, Any

import numpy as np
from pydantic import Field

from peer.errors import ConfigError
from peer.run.access import MAX_AUXILIARIES
from peer.system import toml

# ---------------------------------------------------------------- links


@dataclass(frozen=True)
class _PeerGroup:
    """A [[peers]] section of a links file."""

    count: Annotated[int, Field(ge=1, le=10**6)] = 1
    up_mbit: Annotated[float, Field(ge=1e-3)] = math.inf
    down_mbit: Annotated[float, Field(ge=1e-3)] = math.inf
    latency_ms: Annotated[float, Field(ge=0, le=60_000)] = 0.0
    speed: Annotated[float, Field(ge=1e-3, le=1e3)] = 1.0
    upload: Annotated[float, Field(ge=1e-3, le=1e6)] = 1.0
    gpus: Annotated[int, Field(ge=1, le=1024)] = 1
    auxiliary: bool = False

    def link(self, step_s: float) -> Link:
        """Return the link of each peer in this group, given the duration of a step at a speed of 1."""
        return Link(self.up_mbit, self.down_mbit, self.latency_ms / 1000, step_s / self.speed, self.upload, self.gpus)


@dataclass(frozen=True)
class _LinksFile:
    """Contents of a links file. `step_s` is the duration of an inner step on a peer with a relative speed of 1."""

    __pydantic_config__ = toml.CHECKED

    peers: Annotated[tuple[_PeerGroup, ...], Field(min_length=1)]
    step_s: Annotated[float, Field(ge=1e-6, le=1e6)] = 1.0


@dataclass(frozen=True)
class Link:
    """The upload and download bandwidth (in Mbit/s), one-way latency and inner step duration of a peer.

    Attributes:
        upload: The peer's multiple of the bandwidth that is passed to `Links.with_upload`.
        gpus: The multiple of the run's batch on which the peer trains in each step.
    """

    up_mbit: float = math.inf
    down_mbit: float = math.inf
    latency_s: float = 0.0
    step_s: float = 1.0
    upload: float = 1.0
    gpus: int = 1

    @property
    def batches_per_s(self) -> float:
        """The peer's speed, in units of the run's batch."""
        return self.gpus / self.step_s


@dataclass(frozen=True)
class Links:
    """The network links of the virtual peers that train, and those of the auxiliary peers."""

    peers: tuple[Link, ...]
    auxiliaries: tuple[Link, ...] = ()

    @classmethod
    def ideal(cls, peers: int) -> Links:
        """Return ideal links (unlimited bandwidth, zero latency) with a step time of 1 s."""
        return cls((Link(),) * peers)

    @classmethod
    def load(cls, source: Path | dict[str, Any], peers: int) -> Links:
        """Load links from a TOML file or parsed table that contains `step_s` and a list of [[peers]] groups.

        The list of groups is repeated or truncated to match the number of peers. Groups with ``auxiliary = true`` are
        added to these.

        Raises:
            ConfigError: If the file cannot be read or its contents are invalid.
        """
        text = toml.read(source) if isinstance(source, Path) else ""
        try:
            file = toml.validate(_LinksFile, toml.parse(text) if isinstance(source, Path) else source)
        except ConfigError as error:
            raise ConfigError(f"links '{source}': {error}") from error
        if any(each.auxiliary and (each.speed, each.gpus) != (1, 1) for each in file.peers):
            raise ConfigError(f"links '{source}': an auxiliary peer does not train; remove its speed and gpus")
        trainers = [each for each in file.peers if not each.auxiliary] or [_PeerGroup()]
        entries = chain.from_iterable(repeat(each.link(file.step_s), each.count) for each in trainers)
        auxiliaries = [each.link(file.step_s) for each in file.peers if each.auxiliary for _ in range(each.count)]
        if len(auxiliaries) > MAX_AUXILIARIES:
            raise ConfigError(f"links '{source}': a run can have at most {MAX_AUXILIARIES} auxiliary peers")
        return cls(tuple(islice(cycle(entries), peers)), tuple(auxiliaries))

    def with_upload(self, up_mbit: float) -> Links:
        """Return a copy in which each peer with an unlimited upload bandwidth has its multiple of the given one."""

        def limit(link: Link) -> Link:
            return replace(link, up_mbit=link.upload * up_mbit) if math.isinf(link.up_mbit) else link

        return Links(tuple(map(limit, self.peers)), tuple(map(limit, self.auxiliaries)))

    def round_s(self, steps: int) -> float:
        """Return the duration of `steps` inner steps on the peer with the median speed."""
        steps_s = sorted(link.step_s for link in self.peers)
        return steps * steps_s[len(steps_s) // 2]

    def transfer_s(self, source: int, target: int, size_bytes: float) -> float:
        """Return the duration of a transfer, from the first byte sent to the last byte received."""
        return self._latency_s(source, target) + self._sending_s(source, target, size_bytes)

    def bits_per_s(self, source: int, target: int) -> float:
        """Return the bandwidth from one peer to another, in bit/s."""
        return 1e6 * min(self.peers[source].up_mbit, self.peers[target].down_mbit)

    def allreduce_s(self, members: Sequence[int], size_bytes: float) -> float:
        """Return the duration of a butterfly all-reduce with load balancing, as in hivemind (arXiv:2106.10207).

        A member that averages a fraction f of the values sends and receives 1 + (n − 2) f times `size_bytes`. The
        fractions are chosen so that the last member finishes as early as possible.
        """
        if len(members) < 2:
            return 0.0
        rates = [self._duplex_bytes_per_s(each) for each in members]
        sending_s = size_bytes * max(1 / min(rates), 2 * (len(members) - 1) / sum(rates))
        return 2 * self._max_latency_s(members) + sending_s

    def parameter_server_s(self, members: Sequence[int], up_bytes: float, down_bytes: float) -> float:
        """Return the time in which `members` stream their updates to the auxiliary peers, and receive the mean."""
        links = [self.peers[each] for each in members]
        servers = self.auxiliaries
        up_mbit = min(sum(each.down_mbit for each in servers) / len(links), *(each.up_mbit for each in links))
        down_mbit = min(sum(each.up_mbit for each in servers) / len(links), *(each.down_mbit for each in links))
        latency_s = max(each.latency_s for each in links) + max(each.latency_s for each in servers)
        return 2 * latency_s + 8e-6 * max(up_bytes / up_mbit, down_bytes / down_mbit)

    def _duplex_bytes_per_s(self, peer: int) -> float:
        return self.bits_per_s(peer, peer) / 8

    def _max_latency_s(self, members: Sequence[int]) -> float:
        return sum(heapq.nlargest(2, (self.peers[each].latency_s for each in members)))

    def _latency_s(self, a: int, b: int) -> float:
        return self.peers[a].latency_s + self.peers[b].latency_s

    def _sending_s(self, source: int, target: int, size_bytes: float) -> float:
        return 8 * size_bytes / self.bits_per_s(source, target)


def allreduce_bytes(n: int, size_bytes: float) -> float:
    """Return the mean number of bytes that a peer sends in an all-reduce."""
    return 2 * (n - 1) / n * size_bytes


# ---------------------------------------------------------------- churn

AWAY_ROUNDS = 5.0
"""Mean duration of a peer's offline periods, in rounds."""

_WORDS = {"leave": False, "join": True}


@dataclass(frozen=True)
class Change:
    """An event in which a peer joins or leaves."""

    at_s: float
    peer: int
    present: bool


def churn(spec: str, peers: int, round_s: float, rounds: int, seed: int) -> tuple[Change, ...]:
    """Return join and leave events, generated from a rate (`churn_by_rate`) or read from a file (`churn_by_trace`)."""
    try:
        rate = float(spec)
    except ValueError:
        return churn_by_trace(Path(spec), peers)
    return churn_by_rate(rate, peers, round_s, rounds, seed)


def churn_by_rate(rate: float, peers: int, round_s: float, rounds: int, seed: int) -> tuple[Change, ...]:
    """Return random join and leave events for the first `round_s * rounds` seconds, sorted by time.

    `rate` is the probability that an online peer leaves within one round. Online and offline periods
    are exponentially distributed. The last remaining peer never leaves.
    """
    if not 0 <= rate < 1:
        raise ConfigError(f"churn must be a probability in [0, 1) or the path of a trace, but got {rate:g}")
    if rate == 0:
        return ()
    random = np.random.Generator(np.random.PCG64(seed))
    mean_s = {True: round_s / -math.log1p(-rate), False: AWAY_ROUNDS * round_s}
    present = set(range(peers))
    due = [(random.exponential(mean_s[True]), peer) for peer in range(peers)]
    heapq.heapify(due)
    changes = []
    while due[0][0] <= round_s * rounds:
        at_s, peer = due[0]
        # If this is the only online peer, it stays online and its departure time is resampled. Resampling is unbiased
        # because the exponential distribution is memoryless.
        if present != {peer}:
            present ^= {peer}
            changes.append(Change(at_s, peer, peer in present))
        heapq.heapreplace(due, (at_s + random.exponential(mean_s[peer in present]), peer))
    return tuple(changes)


def churn_by_trace(path: Path, peers: int) -> tuple[Change, ...]:
    """Read join and leave events from a trace file.

    Each line contains a time in seconds, a peer number, and "leave" or "join", for example "60 2 leave". Comments
    start with #. If a peer's first event is "join", the peer is initially offline.

    Raises:
        ConfigError: If the file cannot be read or the trace is invalid.
    """
    lines = list(_lines(path, peers))
    first = {change.peer: change for _, change in reversed(lines)}
    late = {peer for peer, change in first.items() if change.present}
    changes = [Change(0.0, peer, False) for peer in sorted(late)]
    present = set(range(peers)) - late
    now_s = 0.0
    for number, change in lines:
        place = f"churn trace '{path}', line {number}"
        if change.at_s < now_s:
            raise ConfigError(f"{place}: {change.at_s:g} s is listed after {now_s:g} s; sort the lines by time")
        # Events with the same timestamp are treated as simultaneous, so one peer can replace another.
        if change.at_s > now_s and not present:
            raise ConfigError(f"{place}: no peer is online before {change.at_s:g} s; keep at least one peer online")
        if change.present == (change.peer in present):
            state = "already online" if change.present else "already offline"
            raise ConfigError(f"{place}: peer {change.peer + 1} is {state}; remove the line")
        now_s = change.at_s
        present ^= {change.peer}
        changes.append(change)
    if not present:
        raise ConfigError(f"churn trace '{path}' ends with no peer online; keep at least one peer online")
    return tuple(changes)


class OnlineTimes:
    """Tracks which peers are online over time."""

    def __init__(self, changes: Sequence[Change], peers: int) -> None:
        self._changes = changes
        self._times = [change.at_s for change in changes]
        self._of: list[list[Change]] = [[] for _ in range(peers)]
        for change in changes:
            self._of[change.peer].append(change)

    def at(self, time_s: float) -> frozenset[int]:
        """Return the peers that are online at `time_s`. Events that occur exactly at `time_s` are included."""
        return frozenset(peer for peer, changes in enumerate(self._of) if _present(changes, time_s))

    def online_share(self, peer: int, end_s: float) -> float:
        """Return the fraction of the time until `end_s` during which a peer is online."""
        changes = self._of[peer]
        times_s = [0.0, *(change.at_s for change in changes if change.at_s < end_s), end_s]
        return sum(end - start for start, end in pairwise(times_s) if _present(changes, start)) / end_s

    def between(self, start_s: float, end_s: float) -> tuple[Change, ...]:
        """Return the join and leave events that occur after `start_s` and no later than `end_s`."""
        return tuple(self._changes[bisect_right(self._times, start_s) : bisect_right(self._times, end_s)])


def _present(changes: Sequence[Change], time_s: float) -> bool:
    done = bisect_right(changes, time_s, key=lambda change: change.at_s)
    return changes[done - 1].present if done else True


def _lines(path: Path, peers: int) -> Iterator[tuple[int, Change]]:
    try:
        text = path.read_text("utf-8")
    except (OSError, UnicodeDecodeError) as error:
        why = error.strerror if isinstance(error, OSError) else "the file is not valid UTF-8"
        raise ConfigError(
            f"cannot read the churn trace '{path}': {why}; "
            "pass a rate such as 0.05, or a file with lines such as: 60 2 leave"
        ) from error
    for number, line in enumerate(text.splitlines(), 1):
        words = line.partition("#")[0].split()
        if words:
            try:
                yield number, _change(words, peers)
            except ConfigError as error:
                raise ConfigError(f"churn trace '{path}', line {number}: {error}") from error


def _change(words: list[str], peers: int) -> Change:
    try:
        seconds, peer, word = words
        change = Change(float(seconds), int(peer) - 1, _WORDS[word])
    except ValueError, KeyError:
        raise ConfigError(f"'{' '.join(words)[:60]}' is invalid; expected a line such as '60 2 leave'") from None
    if not 0 <= change.at_s < math.inf:
        raise ConfigError(f"{seconds} is not a valid time; expected a non-negative number of seconds")
    if not 0 <= change.peer < peers:
        raise ConfigError(f"there is no peer {peer}; expected a number from 1 to {peers}")
    return change
