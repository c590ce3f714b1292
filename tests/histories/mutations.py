"""Bugs, most of which the library once had. Each context manager puts one in, to show that the histories find it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from unittest.mock import patch

from peer.membership.member_list import MemberList
from peer.net.records.fingerprint import Projection
from peer.node import ending
from peer.node.ending import Ending
from peer.node.health import HealthMonitor
from peer.node.node import Node
from peer.node.verdict import Outcome, Verdict
from peer.replica import replica
from peer.replica.fingerprinting import project_weights
from peer.replica.state import State, Tensors
from peer.statesync import replacement, server, witnesses
from peer.system.error_alarm import ErrorAlarm

Mutation = Callable[[], AbstractContextManager[None]]


@contextmanager
def success_by_default() -> Iterator[None]:
    """A peer that resumes after the others have finished skips the final averaging. No verdict counts as success."""
    real_resume = Node._resume
    real_verdict = vars(Ending)["verdict"].fget
    skipped: list[Ending] = []

    async def resume(node: Node) -> None:
        parts = node._parts
        await node._gate.wait()
        await node.members.refresh()
        if not any(each.summary.is_done for each in node.members.live) or parts.replica.status.has_run_ended:
            return await real_resume(node)
        status = parts.replica.status
        await parts.replica.queue.run(lambda _: parts.replica.set_round(status.rounds))
        await parts.replica.queue.run(lambda _: parts.replica.finalize())
        skipped.append(parts.ending)

    def verdict(ending: Ending) -> Verdict:
        return Verdict(Outcome.ONE_MODEL, "") if ending in skipped else real_verdict(ending)

    with patch.object(Node, "_resume", resume), patch.object(Ending, "verdict", property(verdict)):
        yield


@contextmanager
def unseen_codec_error() -> Iterator[None]:
    """An exception in the codec ends the averaging without an alarm."""
    with (
        patch.object(ErrorAlarm, "report", lambda *_: None),
        patch.object(HealthMonitor, "_check_exchanges", lambda *_: None),
    ):
        yield


@contextmanager
def outdated_snapshot() -> Iterator[None]:
    """A joiner that arrives during the final averaging gets the snapshot of an earlier export.

    The snapshot of a tiny model is reused for several minutes here, as that of a model with 125M parameters is.
    """
    with (
        patch.object(server.StateServer, "_is_done", property(lambda self: self._replica.status.is_final)),
        patch.object(server, "SNAPSHOT_BYTES_PER_S", 1),
    ):
        yield


@contextmanager
def verdict_from_one_slice() -> Iterator[None]:
    """The verdict rests on a part of the model, which confirms different models if training has not changed it."""

    def project_last(weights: Tensors) -> Projection:
        return project_weights({max(weights): weights[max(weights)]})

    with patch.object(replica, "project_weights", project_last):
        yield


@contextmanager
def no_final_averaging() -> Iterator[None]:
    """A peer skips the final averaging, and keeps the weights of its last step."""
    with patch.object(ending, "has_agreed", lambda *_: True):
        yield


@contextmanager
def highest_count_wins() -> Iterator[None]:
    """A peer follows whoever reports the most work, if that peer's model has a lower loss."""
    with (
        patch.object(replacement, "_find_margin", lambda *_: 0.0),
        patch.object(MemberList, "is_possible", lambda *_: True),
    ):
        yield


@contextmanager
def unchecked_download() -> Iterator[None]:
    """A joiner believes its donors."""
    with patch.object(witnesses, "find_supporters", lambda _, sketches: dict.fromkeys(sketches, True)):
        yield


@contextmanager
def discarded_downloads() -> Iterator[None]:
    """A member that returns with a model of its own moves only a tenth of the way to the one that it has downloaded."""
    real_catch_up = replica.Replica.catch_up

    def catch_up(own: replica.Replica, state: State) -> None:
        if own.weights_status == "trained" and not own.is_auxiliary:
            weights = {name: each.detach().lerp(state.weights[name], 0.1) for name, each in own.state.weights.items()}
            state = replace(state, weights=weights, anchor=weights)
        real_catch_up(own, state)

    with patch.object(replica.Replica, "catch_up", catch_up):
        yield


MUTATIONS: tuple[Mutation, ...] = (
    success_by_default,
    unseen_codec_error,
    outdated_snapshot,
    verdict_from_one_slice,
    no_final_averaging,
)
DISHONEST_MUTATIONS: tuple[Mutation, ...] = (highest_count_wins, unchecked_download)
"""These bugs need a dishonest peer."""
