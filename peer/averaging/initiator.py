"""The side of an exchange that dials the partner and makes the offer."""

from contextlib import suppress
from dataclasses import dataclass, replace

from peer.averaging.bandwidth_account import BandwidthAccount
from peer.averaging.catch_up import check_mixing
from peer.averaging.exchange import Exchange
from peer.averaging.exchange_runner import ExchangeRunner
from peer.averaging.matchmaker import Matchmaker
from peer.averaging.mixing_meter import MixingMeter
from peer.averaging.negotiation import (
    EXCHANGE_ID_BYTES,
    MAX_COMPUTE_MS,
    check_answer,
)
from peer.averaging.observer import SwarmObserver
from peer.averaging.open_exchanges import BUSY, OpenExchanges
from peer.averaging.outcomes import ANSWER_S, query_outcome
from peer.errors import ProtocolError, Refusal, RelayBusy, Unreachable
from peer.membership.member_list import MemberList
from peer.net.base import Stream
from peer.net.records.member import Member
from peer.net.version import PROTOCOL
from peer.net.wire.peer_pb2 import Abort, Answer, Message, Offer
from peer.replica.replica import Replica
from peer.system import runtime

RELAY_RETRY_S = 20.0
"""Time for which a partner is not dialed if its relay is full or paused."""


@dataclass
class Initiator:
    """Makes the offers of one peer."""

    members: MemberList
    replica: Replica
    exchanges: OpenExchanges
    account: BandwidthAccount
    runner: ExchangeRunner
    matchmaker: Matchmaker
    mixing: MixingMeter
    observer: SwarmObserver

    async def offer(self, partner: Member) -> None:
        """Offer an exchange to one partner and run it if the partner accepts."""
        exchange = self._open_exchange(partner)
        stream: Stream | None = None
        try:
            stream = await self.members.dial(partner)
            self.account.correct_bucket(exchange, stream.is_local)
            if (offer := self._make_offer(exchange, stream.is_relayed)) is None:
                return
            sent_s = runtime.monotonic()
            await stream.send(Message(offer=offer, ticket=self.members.ticket), ANSWER_S)
            answer = await _receive_answer(stream)
            exchange.rtt_s = self.runner.rtt_s = runtime.monotonic() - sent_s
            self._read_answer(exchange, offer, answer)
            if exchange.protocol is None:
                return
            self.members.add_records(answer.records, partner.peer_id)
            await self.runner.run(exchange, stream)
            if exchange.in_doubt:
                applied = await query_outcome(self.members, partner, exchange.exchange_id)
                if applied is not None:
                    exchange.protocol.resolve(applied)
        except RelayBusy as error:
            exchange.retry_after_s = RELAY_RETRY_S
            exchange.declined = Refusal("busy", str(error))
        except Unreachable as error:
            exchange.mark_lost("unreachable", str(error))
        except ProtocolError as error:
            exchange.mark_lost(error.reason, error.detail)
            # If the exchange has a driver, the driver sends the abort reason.
            if stream is not None and exchange.driver is None:
                with suppress(Unreachable):
                    await stream.send(Message(abort=Abort(reason=error.reason, detail=error.detail)), ANSWER_S)
        except Exception as error:  # noqa: BLE001  see `ErrorAlarm`
            self.runner.report_error(exchange, error)
        finally:
            self.runner.end(exchange, stream)
            if stream is not None:
                await stream.close()

    def _open_exchange(self, partner: Member) -> Exchange:
        exchange_id = runtime.rng().randbytes(EXCHANGE_ID_BYTES)
        policy = self.matchmaker.policy_for(partner.peer_id)
        exchange = Exchange("initiator", partner.peer_id, exchange_id, policy, record_expires_s=partner.expires_s)
        exchange.is_local = self.matchmaker.is_local(partner.peer_id)
        self.account.charge_offer(exchange)
        self.exchanges.add(exchange)
        return exchange

    def _make_offer(self, exchange: Exchange, is_relayed: bool = False) -> Offer | None:
        """Return the offer, or None if this peer has become busy while it was dialing.

        Slices are chosen only now, so that they are not blocked by a partner that is distant or unreachable.
        """
        exchange.is_relayed = is_relayed
        pacer = self.account.pacer_of(exchange)
        exchange.revision = self.replica.status.revision
        free = self.exchanges.free_slices(exchange.partner)
        quota = self.matchmaker.slice_quota(exchange.partner, [each for each in self.exchanges if each is not exchange])
        count = min(1 + pacer.affordable_slices, pacer.max_offer(len(free), self.runner.rtt_s), quota)
        if not count or self.replica.status.is_starting:
            exchange.declined = BUSY
            return None
        # Only the first few free slices are reserved. If there are other peers, the offer nevertheless lists all free
        # slices, because the responder may be exchanging the reserved ones with a third peer.
        exchange.slices = free[: exchange.policy.slices_to_reserve(count)]
        if exchange.policy.has_gradients:
            exchange.projections = self.runner.find_projections(exchange.partner, count)[: 2 * count]
        offer = Offer(
            protocol=PROTOCOL,
            run_id=self.replica.run.run_id,
            exchange_id=exchange.exchange_id,
            compute_ms=self.runner.compute_ms(count),
            slices=free if len(self.members.live) > 1 else exchange.slices,
            max_slices=count,
            projections=exchange.projections,
            allowance_bits_per_s=pacer.allowance,
            summary=replace(self.replica.summary, fingerprint=None).to_wire(),
            batches=self.replica.batches_hash,
            mixing=self.mixing.measure(pacer.sweep_s),
        )
        exchange.policy.extend_offer(offer, self.replica, pacer)
        return offer

    def _read_answer(self, exchange: Exchange, offer: Offer, answer: Answer) -> None:
        """Start the protocol if the offer was accepted, or record why it was declined."""
        exchange.partner_round = answer.round
        exchange.partner_compute_ms = min(answer.compute_ms, MAX_COMPUTE_MS)
        exchange.retry_after_s = answer.retry_after_ms / 1000
        exchange.declined = check_answer(offer, answer)
        if exchange.declined is None:
            is_current = exchange.revision == self.replica.status.revision
            is_free = set(answer.slices) <= set(self.exchanges.free_slices(exchange.partner, except_for=[exchange]))
            protocol = self.runner.begin(exchange, answer, offer.summary.work_weight, answer.work_weight)
            protocol.partner_work = protocol.parse_work(answer.counter)
            check_mixing(answer.mixing)
            exchange.policy.record_acceptance(offer, answer)
            exchange.mixings = offer.mixing, answer.mixing
            self.observer.compare_batches(exchange.partner, answer.batches)
            self.account.pacer_of(exchange).record_offer(len(answer.slices), exchange.policy.is_mutual)
            if not is_current:  # The partner has accepted a model that has been replaced or rolled back since.
                exchange.abandon()
            elif not is_free:  # Another offer has taken the slices in the meantime.
                exchange.abandon(BUSY)


async def _receive_answer(stream: Stream) -> Answer:
    message = await stream.receive(ANSWER_S)
    if message is None:
        raise Unreachable("the partner closed the stream without responding")
    if message.HasField("abort"):
        return Answer(reason=message.abort.reason, detail=message.abort.detail)
    if not message.HasField("answer"):
        raise ProtocolError("malformed", "the partner sent an unexpected reply to an offer")
    return message.answer
