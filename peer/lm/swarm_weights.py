"""Download the weights of several peers and average them."""

from __future__ import annotations

import asyncio
import logging
import time
from statistics import median_high

from peer.core.liveness import is_fresh
from peer.core.member import Member
from peer.core.state import State, state_of
from peer.core.token_count import MAX_SPEED_RATIO
from peer.errors import ProtocolError, Unreachable
from peer.lm.download import client_options
from peer.lm.evaluation import WeightSpread
from peer.lm.manifest import Manifest
from peer.lm.model_source import ModelSource, PeerWeights
from peer.membership.member_list import MemberList
from peer.net.base import Network
from peer.net.network import client_session
from peer.statesync.donors import peers_near_median
from peer.statesync.transfer import Download, weights_layout
from peer.storage.home import Home
from peer.swarm.config import SwarmConfig
from peer.system.progress import activity
from peer.units import size

logger = logging.getLogger(__name__)

POLL_S = 1.0
SEARCH_S = 20.0
"""Timeout, in seconds, for the DHT search. After this time, the peers found so far are used."""

MAX_DOWNLOADS = 64
DOWNLOAD_S = 150.0
SLOWEST_BITS_PER_S = 1e6
"""Minimum download rate in bit/s.

A download times out after `DOWNLOAD_S` seconds plus the time that the transfer would take at this rate.
"""

MIN_RELATIVE_WEIGHT = 0.01
"""Minimum work weight required for a peer to be included in the average.

The value is a fraction of the work weight of the first peer that was included.
"""

MAX_DISTANCE = 0.5
"""Maximum relative distance of a model from the mean.

Models that exceed this distance are excluded as outliers. The models of honest peers are within a few percent of the
mean.
"""

OTHER_MODEL = "its model differs from that of the other peers"


class WeightsAverager:
    """Downloads models from peers and averages them, weighting each model by its peer's work weight.

    Models are added to a running average instead of being stored individually. If peers serve different models, the
    model served by the majority of peers is used. `expected` holds the names and shapes of the weights (see
    `peer.statesync.transfer.state_layout`).
    """

    def __init__(
        self, run: Manifest, members: MemberList, expected: dict[str, tuple[int, ...]], search_s: float = SEARCH_S
    ) -> None:
        self._run, self._members, self._expected, self._search_s = run, members, expected, search_s
        self._tried: set[str] = set()
        self._refused: dict[str, str] = {}

    async def average(self, count: int) -> ModelSource:
        """Average the weights of up to `count` peers.

        Raises:
            Unreachable: If the weights cannot be downloaded from any peer.
        """
        mean, peers, others, first = WeightSpread(), list[PeerWeights](), list[str](), None
        deadline = time.monotonic() + self._search_s
        while len(peers) < count and len(self._tried) < MAX_DOWNLOADS:
            member = await self._next_peer(count - len(peers), deadline)
            if member is None:
                break
            self._tried.add(member.peer_id)
            if not peers:
                min_weight = MIN_RELATIVE_WEIGHT * self._work_weight(member)
            elif self._work_weight(member) < min_weight:
                self._refuse(member.peer_id, "its contribution to training is negligible")
                continue
            try:
                state, tokens = await self._download(member)
            except (ProtocolError, Unreachable) as error:
                self._refuse(member.peer_id, str(error))
                continue
            far = first is not None and await asyncio.to_thread(mean.distance, state.weights) > MAX_DISTANCE
            if first is not None and (far or state.init_hash != first.init_hash):
                self._refuse(member.peer_id, OTHER_MODEL)
                others.append(member.peer_id)
                # Most peers so far disagree with the current average, so discard it and start over.
                if len(others) > len(peers):
                    self._refused |= {peer.peer_id: OTHER_MODEL for peer in peers}
                    self._tried -= set(others)
                    mean, peers, others, first = WeightSpread(), [], [], None
                continue
            await asyncio.to_thread(mean.add, state.weights, self._work_weight(member))
            peers.append(PeerWeights(member.peer_id, state.round, tokens))
            logger.info(f"peer {member.peer_id[:8]} sent weights from round {state.round} ({len(peers)} of {count})")
            first = first or state
        if first is None:
            why = "; ".join(f"{peer_id[:8]}: {detail}" for peer_id, detail in self._refused.items())
            raise Unreachable(
                f"no peer of run {self._run.run_id} sent its weights ({why or 'none was found'}); check the join link "
                "or --bootstrap. If the run has ended, ask a participant to serve the model with: peer join --serve"
            )
        if len(others) == len(peers):
            logger.warning("the peers are split evenly between two models; average more peers to break the tie")
        return ModelSource(first.model_tensors | mean.mean, tuple(peers), mean.divergence)

    def _work_weight(self, member: Member) -> float:
        """Return a peer's averaging weight. The value is capped because peers report their own work."""
        weigh = self._run.exchange.work_weight
        typical = median_high(weigh(each.summary.work_weight) for each in self._members.live or [member])
        return min(weigh(member.summary.work_weight), MAX_SPEED_RATIO * typical)

    def _refuse(self, peer_id: str, why: str) -> None:
        self._refused[peer_id] = why
        logger.info(f"skipping peer {peer_id[:8]}: {why}")

    async def _next_peer(self, wanted: int, deadline: float) -> Member | None:
        """Return the untried peer with the highest work weight.

        This method waits until `wanted` peers are known or the deadline has passed.
        """
        while True:
            members, now_s = await self._members.refresh(), self._members.now()
            order, found = self._members.amendment.rollback, []
            members = [each for each in members if each.summary.generation == (order.generation if order else 0)]
            if not members and not self._tried:
                await self._members.check_versions()
            for member, refusal in peers_near_median(members, self._members.peer_id, self._run.exchange.max_lag):
                if member.peer_id in self._tried:
                    continue
                if refusal is None:
                    found.append(member)
                    self._refused.pop(member.peer_id, None)
                else:
                    self._refused[member.peer_id] = refusal.detail
            if len(found) >= wanted or time.monotonic() >= deadline:
                found.sort(key=lambda member: (not is_fresh(member, now_s), -self._work_weight(member)))
                return found[0] if found else None
            await asyncio.sleep(min(POLL_S, max(0.0, deadline - time.monotonic())))

    async def _download(self, member: Member) -> tuple[State, int]:
        """Return a peer's weights and its self-reported token count."""
        download = Download(self._run, self._expected)
        timeout_s = DOWNLOAD_S + 8 * download.size_bytes / SLOWEST_BITS_PER_S
        try:
            async with asyncio.timeout(timeout_s):
                with activity(f"downloading {size(download.size_bytes)} from peer {member.peer_id[:8]}"):
                    state = await download.run(self._members, member, lambda *progress: None)
        except TimeoutError:
            raise Unreachable(f"the peer sent no weights within {timeout_s:.0f} s") from None
        first = max(0, member.round - self._run.exchange.max_lag)
        last = max(self._run.rounds, self._members.amendment.rounds or 0)
        if not first <= state.round <= last:
            raise ProtocolError("malformed", f"the donor sent round {state.round}; expected {first} to {last}")
        return state, download.tokens


def swarm_weights(run: Manifest, count: int, config: SwarmConfig, home: Home | None) -> ModelSource:
    """Download and average the weights of up to `count` peers without joining the run.

    Raises:
        PeerError: If the weights cannot be downloaded.
    """
    expected = weights_layout(state_of(run.build_on_meta(), with_frozen=not run.lora))
    logger.info(f"looking for peers of run {run.run_id} ({run.name})")

    async def average(network: Network) -> ModelSource:
        members = MemberList(network, run, is_client=True)
        await members.refresh_amendment()
        return await WeightsAverager(run, members, expected).average(count)

    return client_session(client_options(run, config, home), average)
