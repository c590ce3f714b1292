"""The side of an exchange that answers the offer, and remembers the outcome for a partner that is in doubt."""

from contextlib import suppress
from dataclasses import dataclass, field

from cachetools import FIFOCache

from peer.averaging.admission import Admission
from peer.averaging.bandwidth_account import BandwidthAccount
from peer.averaging.exchange import Exchange
from peer.averaging.exchange_runner import ExchangeRunner
from peer.averaging.mixing_meter import MixingMeter
from peer.averaging.negotiation import check_offer, choose_slices, should_swap
from peer.averaging.observer import SwarmObserver
from peer.averaging.open_exchanges import OpenExchanges
from peer.averaging.outcomes import ANSWER_S, outcome_message
from peer.averaging.policy import Policy
from peer.errors import Refusal, Unreachable
from peer.membership.member_list import MemberList
from peer.net.base import IncomingStream, Stream
from peer.net.records.summary import StateSummary
from peer.net.wire.peer_pb2 import Answer, Inquiry, Message, Offer
from peer.replica.replica import Replica

MAX_OUTCOMES = 2048
"""Number of recent exchanges for which a responder remembers whether it applied the delta."""


@dataclass
class Responder:
    """Answers the offers and inquiries that one peer receives.

    Attributes:
        policy: The rules for the exchanges that this peer accepts.
        admission: Decides on the offers that arrive through the uplink.
        local_admission: Decides on those from the local network.
    """

    members: MemberList
    replica: Replica
    policy: Policy
    exchanges: OpenExchanges
    account: BandwidthAccount
    runner: ExchangeRunner
    admission: Admission
    local_admission: Admission
    mixing: MixingMeter
    observer: SwarmObserver
    _outcomes: FIFOCache[bytes, bool] = field(default_factory=lambda: FIFOCache(MAX_OUTCOMES))

    async def answer_offer(self, stream: IncomingStream, offer: Offer) -> None:
        """Answer an offer and, if the offer is accepted, run the exchange."""
        answer, exchange = self._answer(stream.peer_id, offer, stream.is_local and not self.policy.is_server)
        if exchange is None:
            with suppress(Unreachable):
                await stream.send(Message(answer=answer), ANSWER_S)
            return
        answer.records.extend(self.members.records_for_partner())
        try:
            await stream.send(Message(answer=answer), ANSWER_S)
            await self.runner.run(exchange, stream)
        except Unreachable as error:
            exchange.mark_lost("lost", str(error))
        except Exception as error:  # noqa: BLE001  see `ErrorAlarm`
            self.runner.report_error(exchange, error)
        finally:
            self._outcomes[exchange.exchange_id] = exchange.applied
            self.runner.end(exchange, stream)

    async def answer_inquiry(self, stream: Stream, inquiry: Inquiry) -> None:
        """Report whether the delta of an exchange was applied. If the exchange is still open, it is aborted first."""
        applied = self._outcomes.get(inquiry.exchange_id)
        for exchange in self.exchanges:
            if exchange.role == "responder" and exchange.exchange_id == inquiry.exchange_id:
                exchange.abandon(Refusal("lost", "the initiator was disconnected during the exchange"))
                applied = exchange.applied
        await stream.send(outcome_message(applied), ANSWER_S)

    def _answer(self, partner: str, offer: Offer, is_local: bool = False) -> tuple[Answer, Exchange | None]:
        """Return the answer to an offer, together with the new exchange if the offer is accepted."""
        admission = self.local_admission if is_local else self.admission
        admission.record_offer(partner, offer)
        own = self.replica.summary
        slices = self._check_offer(admission, partner, offer) or admission.choose_slices(partner, offer)
        if isinstance(slices, Refusal):
            return admission.decline(partner, offer, slices), None
        other = StateSummary.from_wire(offer.summary)
        exchange = Exchange("responder", partner, offer.exchange_id, self.policy, is_local=is_local)
        exchange.partner_round = other.round
        exchange.partner_compute_ms = offer.compute_ms
        answer = Answer(
            round=own.round,
            compute_ms=self.runner.compute_ms(len(slices)),
            work_weight=own.work_weight,
            batches=self.replica.batches_hash,
            slices=slices,
            projections=choose_slices(
                offer.projections, self.runner.find_projections(partner, len(slices)), len(slices)
            ),
            swapped=should_swap(offer, self.account.pacers.select(is_local).allowance),
            mixing=self.mixing.measure(self.account.pacers.select(is_local).sweep_s),
        )
        exchange.mixings = answer.mixing, offer.mixing
        answer.one_bit = answer.swapped and admission.choose_one_bit(offer)
        protocol = self.runner.begin(exchange, answer, own.work_weight, other.work_weight)
        self.observer.compare_batches(partner, offer.batches)
        answer.counter.CopyFrom(protocol.own_work.to_wire())
        self.exchanges.add(exchange)
        answer.retry_after_ms = int(1000 * admission.retry_after_s(partner, offer, None))
        return answer, exchange

    def _check_offer(self, admission: Admission, partner: str, offer: Offer) -> Refusal | None:
        """Return the reason why this peer cannot accept any slice of an offer, if there is one."""
        if self.runner.is_leaving:
            return Refusal("stopping", "this peer is leaving the swarm; try another peer")
        if refusal := admission.check_initiator(partner):
            return refusal
        if offer.exchange_id in self._outcomes or any(each.exchange_id == offer.exchange_id for each in self.exchanges):
            return Refusal("replayed", "this exchange id has already been used; generate a new one")
        run = self.replica.run
        return check_offer(offer, run.run_id, self.replica.summary, run.exchange.max_lag, self.runner.model.count)
