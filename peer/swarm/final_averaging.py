"""The exchanges after a peer's last step, which remove most of the divergence between peers.

wait for the peers that are still training ─► exchange ─► check the validation loss ─► report the verdict
"""

from __future__ import annotations

import asyncio
import logging
import math
from functools import partial
from statistics import median_low

from peer.core.liveness import is_fresh
from peer.core.member import Member
from peer.swarm.components import Components
from peer.swarm.verdict import Evidence, Verdict, judge
from peer.system import runtime
from peer.system.progress import activity
from peer.units import counted

MIN_STRAGGLER_S, MAX_STRAGGLER_S = 30.0, 300.0
"""Bounds on the wait for peers that have not finished, which is otherwise `max_lag` rounds."""

TARGET_DIVERGENCE = 0.002
HALVING_S, MAX_EXTENSION_S = 30.0, 300.0
"""After the planned duration, exchanges continue toward the target as long as the divergence keeps halving in time."""

VERDICT_KEY = "peer.verdict"
"""Key in `State.extra` of the step after which the final averaging confirmed that the peers have one model."""

MIN_REFRESH_S, MAX_REFRESH_S = 0.25, 15.0
POLL_S = 0.02

logger = logging.getLogger(__name__)


class FinalAveraging:
    """The time after this peer's last step, during which the averager keeps exchanging."""

    def __init__(self, components: Components) -> None:
        self._components = components
        self._replica = components.replica
        self._clock = components.replica.clock
        self._exchanges_before = components.averager.counts.exchanges

    async def run(self) -> None:
        """Wait for the exchanges, and store and log the verdict. An extension or a rollback ends this early."""
        components = self._components
        if await components.members.refresh():
            components.verdict = Verdict(False, "this peer left before the final averaging was complete")
            try:
                with activity("running the final averaging"):
                    await self._average()
            except asyncio.CancelledError:
                logger.warning("%s, so its model may differ from that of the others", components.verdict.detail)
                raise
        components.verdict = None
        if self._clock.is_done:
            evidence = self._collect_evidence()
            components.verdict = verdict = judge(evidence)
            if not verdict.is_one_model:
                logger.warning("%s", verdict.detail)
            elif evidence.had_partners:
                logger.info("%s", verdict.detail)
                await _store_confirmation(components)

    async def _average(self) -> None:
        components = self._components
        queue = self._replica.queue
        clock = self._clock
        logger.info("%s; running the final averaging", "all rounds are done" if clock.run_is_over else "the loop ended")
        await components.members.publish(clock.round, self._replica.state.shard, components.collect_claims())
        before = await queue.run(components.manager.remember_model)
        if not clock.run_is_over:
            components.averager.trust.forgive()
        components.retry_partners()
        await self._wait_for_stragglers()
        components.retry_partners()
        await queue.run(lambda _: clock.begin_round())
        while clock.is_done and clock.elapsed_s < components.averager.final_averaging_s:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        await self._wait_for_convergence()
        if clock.is_done and before is not None:
            await queue.run(partial(components.manager.restore_if_better, before))

    async def _wait_for_convergence(self) -> None:
        began_s = halved_s = runtime.monotonic()
        reference = math.inf
        while self._clock.is_done and (evidence := self._collect_evidence()).finished:
            now_s = runtime.monotonic()
            divergence = math.inf if evidence.divergence is None else evidence.divergence
            if divergence < reference / 2:
                reference = divergence
                halved_s = now_s
            if divergence <= TARGET_DIVERGENCE or now_s >= min(halved_s + HALVING_S, began_s + MAX_EXTENSION_S):
                return
            await asyncio.sleep(POLL_S)

    async def _wait_for_stragglers(self) -> None:
        """Wait for the peers that are still training, paused, or too far behind to be averaged with this peer.

        The wait starts over whenever this peer's round advances, which happens only if its loop has ended before the
        run. It also lasts up to `MAX_STRAGGLER_S` while a peer downloads the model.
        """
        components = self._components
        clock = self._clock
        patience_s = min(MAX_STRAGGLER_S, max(MIN_STRAGGLER_S, clock.limits.max_lag * clock.round_s))
        began_s = since_s = read_s = runtime.monotonic()
        first_round = last_round = clock.round
        is_announced = clock.run_is_over
        while clock.is_done and (stragglers := self._find_stragglers()):
            now_s = runtime.monotonic()
            await self._follow_rounds(first_round + clock.limits.max_round(now_s - began_s))
            if clock.round > last_round:
                last_round = clock.round
                since_s = now_s + (0.0 if clock.run_is_over else clock.round_s)
            if components.state_server.readers:
                read_s = now_s
            if now_s >= min(max(since_s + patience_s, read_s + MIN_STRAGGLER_S), since_s + MAX_STRAGGLER_S):
                return
            if not is_announced:
                is_announced = True
                logger.info(
                    "this peer follows the model until the others (%s) have finished too; to leave instead, press "
                    "Ctrl-C, or call swarm.stop() after the loop",
                    counted(len(stragglers), "peer"),
                )
            await asyncio.sleep(min(max(clock.round_s / 4, MIN_REFRESH_S), MAX_REFRESH_S))
            await components.members.refresh()

    async def _follow_rounds(self, max_round: int) -> None:
        """Keep the round of a peer whose loop has ended close to that of the others, so that exchanges continue."""
        clock = self._clock
        rounds = [each.round for each in self._find_members() if clock.limits.are_near(clock.round, each.round)]
        ahead = [each for each in rounds if each > clock.round]
        if ahead and not clock.run_is_over:
            round = min(median_low(ahead), max_round, clock.rounds)
            state = self._replica.state
            await self._replica.queue.run(lambda _: clock.set_round(max(round, state.round), state.tokens))
            logger.info("round %d of %d: waiting for the other peers to finish", clock.round, clock.expected_rounds)

    def _find_members(self) -> list[Member]:
        members = self._components.members
        return [each for each in members.live if is_fresh(each, members.now())]

    def _find_stragglers(self) -> list[Member]:
        def is_ready(member: Member) -> bool:
            return member.summary.is_done and self._clock.limits.are_near(self._clock.round, member.round)

        return [each for each in self._find_members() if not is_ready(each)]

    def _collect_evidence(self) -> Evidence:
        components = self._components
        state = self._replica.state
        exchanges = components.averager.counts.exchanges
        count = exchanges - self._exchanges_before
        unfinished = [each.peer_id for each in self._find_stragglers()]
        return Evidence(
            divergences=components.averager.divergences[-count:] if count else (),
            finished=len(self._find_members()) - len(unfinished),
            unfinished=unfinished,
            had_partners=exchanges > 0 or state.tokens > state.work,
            is_downloaded=components.sync.final_revision == self._replica.revision,
            is_restored=self._replica.is_final,
            is_non_iid=self._replica.run.exchange.non_iid,
        )


async def recall_verdict(components: Components) -> None:
    """Set the verdict of a peer that starts with the model of a finished run, and warn if it is unconfirmed."""
    replica = components.replica
    state = replica.state
    was_averaged = state.step > 0 and state.tokens > state.work and replica.run.exchange.per_round > 0
    if not was_averaged or state.extra.get(VERDICT_KEY) == state.step:
        return
    if components.sync.final_revision == replica.revision:
        await _store_confirmation(components)
        await replica.queue.run(lambda _: components.manager.save())
        return
    components.verdict = Verdict(
        False,
        "the run is over, but this peer has not completed the final averaging, so its model may differ from that of "
        "the others. To get theirs, join with a new home while a finished peer is online with serve=True (--serve)",
    )
    logger.warning("%s", components.verdict.detail)


async def _store_confirmation(components: Components) -> None:
    state = components.replica.state
    await components.replica.queue.run(lambda _: state.extra.update({VERDICT_KEY: state.step}))
