"""Bugs, most of which the library once had. Each context manager puts one in, to show that the histories find it."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from unittest.mock import patch

from peer.membership.quorum import Quorum
from peer.net.records.summary import StateSummary
from peer.node import ending
from peer.node.health import HealthMonitor
from peer.node.life_cycle import LifeCycle
from peer.node.verdict import Outcome, Verdict, has_agreed
from peer.progress.fingerprint import Projection
from peer.progress.stage import Stage
from peer.replica import fingerprinting, replica
from peer.replica.state import State, Tensors
from peer.run.access import AccessList
from peer.statesync import server
from peer.system.error_alarm import ErrorAlarm

Mutation = Callable[[], AbstractContextManager[None]]


@contextmanager
def success_by_default() -> Iterator[None]:
    """A peer that resumes after the others have finished skips the final averaging, and reports success."""
    real_resume = LifeCycle._resume

    async def resume(life: LifeCycle) -> None:
        parts = life._parts
        if not life._gate.closed.is_set():
            return await real_resume(life)
        await life._gate.wait()
        await life.members.refresh()
        if all(each.summary.stage is Stage.TRAINING for each in life.members.live):
            return await real_resume(life)
        parts.ending._verdict = Verdict(Outcome.ONE_MODEL, "")
        await parts.replica.queue.run(lambda _: parts.replica.set_round(parts.replica.status.rounds))
        await parts.replica.queue.run(lambda _: parts.replica.conclusion.record(Stage.FINAL))

    with patch.object(LifeCycle, "_resume", resume):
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
        patch.object(server.StateServer, "_has_stopped", property(lambda self: self._replica.stage is Stage.FINAL)),
        patch.object(server, "SNAPSHOT_BYTES_PER_S", 1),
    ):
        yield


@contextmanager
def verdict_from_one_slice() -> Iterator[None]:
    """The verdict rests on a part of the model, which confirms different models if training has not changed it."""
    real_project = fingerprinting.project_parameters

    def project_last(weights: Tensors) -> Projection:
        return real_project({max(weights): weights[max(weights)]})

    with (
        patch.object(replica, "project_parameters", project_last),
        patch.object(fingerprinting, "project_parameters", project_last),
    ):
        yield


@contextmanager
def no_final_averaging() -> Iterator[None]:
    """A peer that completes the run skips the final averaging, and keeps the weights of its last step."""

    def agrees(quorum: Quorum, finishers: Mapping[str, StateSummary], own: StateSummary, origin: Projection) -> bool:
        return own.stage is Stage.ENDED or has_agreed(quorum, finishers, own, origin)

    with patch.object(ending, "has_agreed", agrees):
        yield


@contextmanager
def first_final_model_wins() -> Iterator[None]:
    """A peer gives up its model for the final one, however much more work it has."""
    with patch.object(StateSummary, "has_clearly_more_work", lambda *_: False):
        yield


@contextmanager
def buffers_hide_differences() -> Iterator[None]:
    """The fingerprint sums the parameters and the running statistics."""
    with patch.object(fingerprinting, "is_statistic", lambda _: False):
        yield


@contextmanager
def ignored_block() -> Iterator[None]:
    """A member that the organizer has blocked is still believed."""
    with patch.object(AccessList, "check", lambda *_: None):
        yield


@contextmanager
def rollback_keeps_the_count() -> Iterator[None]:
    """A rollback restores the weights, but not their counter."""
    real_catch_up = replica.Replica.catch_up

    def catch_up(own: replica.Replica, state: State) -> None:
        is_rollback = state.generation > own.state.generation
        real_catch_up(own, replace(state, counter=own.state.counter) if is_rollback else state)

    with patch.object(replica.Replica, "catch_up", catch_up):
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
    buffers_hide_differences,
)
DISHONEST_MUTATIONS: tuple[Mutation, ...] = (ignored_block, rollback_keeps_the_count)
"""These bugs need a dishonest peer."""
