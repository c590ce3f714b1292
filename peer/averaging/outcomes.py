"""Counts and logs exchange outcomes, penalizes partners for failures, and queries outcomes that are in doubt."""

from collections import deque
from collections.abc import Mapping, Set
from dataclasses import dataclass
from statistics import mode

import tenacity

from peer import events
from peer.averaging.divergence import ALARM_ON, DivergenceMonitor
from peer.averaging.exchange import Exchange
from peer.averaging.gate import STRAY_REASONS, Gate
from peer.averaging.partners import OFFENSES_UNTIL_BAN, PartnerTable
from peer.errors import Refusal, Unreachable
from peer.events import Alarm, Skip
from peer.membership.member_list import MemberList
from peer.net.records.member import Member
from peer.net.wire.peer_pb2 import Inquiry, Message, Outcome
from peer.system import runtime
from peer.system.event_log import EventLog

TRANSIENT = ("busy", "starting", "stopping", "budget")
"""Refusal reasons that indicate a transient condition. The partner is not penalized for them."""

OFFENSES = ("malformed", "non-finite", "oversized", "proportion", "replayed")
"""Refusal reasons for which the partner is penalized more heavily than for a lost connection."""

FAULTS = {
    "far": "its weights are far from those of the other peers, so it is refused",
    "frozen": "its weights do not change, so it no longer exchanges",
    "harmful": "its deltas raise the training loss, so it is refused",
}
"""What an alarm says about a partner that `Gate.faulty` lists."""

MAX_LISTED = 8
"""Maximum number of peers that an alarm names."""

RECENT_REFUSALS = 16
"""Number of recent refusals from which the most frequent one is shown to the user."""

ANSWER_S = 10.0
"""Timeout for sending or receiving an offer, an inquiry or the reply to either, in seconds."""

QUERY_PAUSE_S, MAX_QUERY_PAUSE_S = 0.2, 5.0
"""First and longest pause between two attempts to query an exchange's outcome, in seconds."""

QUERY_TIMEOUT_S = 60.0
"""Timeout, in seconds, for querying an exchange's outcome. The timeout equals the lifetime of a peer record."""


@dataclass
class Counts:
    """Cumulative exchange and byte counts."""

    exchanges: int = 0
    declined: int = 0
    failed: int = 0
    bytes_sent: int = 0
    bytes_received: int = 0


class ExchangeStats:
    """Counts and logs exchanges, and enters their outcomes in the table of partners.

    Args:
        events: The event log.
        table: Receives each partner's turns and failures.
        gate: Is told which exchanges were refused as too far, and knows the faulty partners.
    """

    def __init__(self, events: EventLog, table: PartnerTable, gate: Gate) -> None:
        self.counts = Counts()
        self._table = table
        self._gate = gate
        self._log = events.write
        self.divergence = DivergenceMonitor()
        self._refusals: deque[Refusal] = deque(maxlen=RECENT_REFUSALS)  # since the last completed exchange
        self._no_partner_reason = ""
        self._alarms: set[str] = set()
        self._reported: dict[str, str] = {}

    @property
    def usual_refusal(self) -> Refusal | None:
        """The most frequent reason for which attempts have failed since the last exchange, if any."""
        return mode(reversed(self._refusals)) if self._refusals else None

    def done(self, exchange: events.ExchangeDone) -> None:
        """Record a completed exchange."""
        self._count(exchange.bytes_sent, exchange.bytes_received)
        self.counts.exchanges += 1
        self._table.record_exchange(exchange.partner)
        self._table.reset_failures(exchange.partner)
        self._no_partner_reason = ""
        self._log(exchange)
        self._refusals.clear()
        self._gate.record_outcome(exchange.partner, is_refused=False)
        is_measured = exchange.divergence is not None
        if is_measured and self.divergence.add(exchange.partner, exchange.divergence or 0.0, exchange.slices):
            warning = self.divergence.warning
            divergence = self.divergence.median or 0.0
            detail = warning or f"the divergence between peers has decreased to {divergence:.0%}"
            self._log(Alarm("divergence", warning is not None, detail, divergence, ALARM_ON))

    def declined(
        self, partner: str, refusal: Refusal, bytes_sent: int = 0, bytes_received: int = 0, retry_after_s: float = 0.0
    ) -> None:
        """Record an offer declined by either side and avoid the partner for `retry_after_s` seconds."""
        self._count(bytes_sent, bytes_received)
        self.counts.declined += 1
        self._back_off(partner, refusal, retry_after_s)
        self._log(Skip(partner, "declined", refusal.reason, refusal.detail, bytes_sent, bytes_received))

    def failed(self, exchange: Exchange, refusal: Refusal) -> None:
        """Record an exchange that failed or whose outcome is unknown."""
        self._count(*exchange.bytes)
        self.counts.failed += 1
        if refusal.reason == "frozen" and exchange.protocol is not None and exchange.protocol.is_aborted_by_partner:
            self._table.touch(exchange.partner).is_frozen = True
        self._back_off(exchange.partner, refusal, record_expires_s=exchange.record_expires_s)
        exchange_id = exchange.exchange_id.hex()
        self._log(Skip(exchange.partner, "failed", refusal.reason, refusal.detail, *exchange.bytes, exchange_id))

    def no_partner(self, refusal: Refusal) -> None:
        """Log that no partner is available. The same reason is not logged repeatedly."""
        if refusal.reason not in ("alone", "backoff"):
            self._refusals.append(refusal)
        if refusal.reason not in (self._no_partner_reason, "backoff"):
            self._log(Skip(None, "declined", refusal.reason, refusal.detail))
            self._no_partner_reason = refusal.reason

    def check_minimum(self, what: str, value: float, minimum: float, detail: str) -> None:
        """Raise an alarm if a value is below its minimum, and clear it once the value reaches twice the minimum."""
        is_on = value < (2 * minimum if what in self._alarms else minimum)
        if is_on != (what in self._alarms):
            self._alarms ^= {what}
            self._log(Alarm(what, is_on, detail if is_on else f"the {what} alarm has been cleared"))

    def report_distrusted(self, live: Set[str], outliers: Set[str], advice: str) -> None:
        """Raise, update or clear the alarm that lists the live partners that are refused or banned.

        The `outliers` claim speeds far above the run's bound.
        """
        too_fast = (
            "it claims to be far faster than the run allows (if it is, raise that with: peer run amend --max-speed)"
        )
        reasons = dict.fromkeys(outliers, too_fast)
        reasons |= {partner: FAULTS[reason] for partner, reason in self._gate.faulty.items() if partner in live}
        for partner in live:
            if self._table.backoff(partner).offenses >= OFFENSES_UNTIL_BAN:
                reasons[partner] = "it keeps sending invalid data and is banned"
        if reasons != self._reported:
            self._reported = reasons
            self._log(Alarm("distrust", bool(reasons), _describe_distrust(reasons, advice)))

    def _count(self, bytes_sent: int, bytes_received: int) -> None:
        self.counts.bytes_sent += bytes_sent
        self.counts.bytes_received += bytes_received

    def _back_off(
        self, partner: str, refusal: Refusal, retry_after_s: float = 0.0, record_expires_s: float = 0.0
    ) -> None:
        """Record a refusal, and back off from the partner for a time that depends on how serious the reason is."""
        self._refusals.append(refusal)
        if refusal.reason in STRAY_REASONS:
            self._gate.record_outcome(partner, is_refused=True)
        if refusal.reason in TRANSIENT:
            self._table.record_busy(partner, runtime.monotonic(), retry_after_s)
        elif refusal.reason in OFFENSES:
            self._table.record_offense(partner, runtime.monotonic())
        else:
            self._table.record_failure(partner, runtime.monotonic(), record_expires_s)


def _describe_distrust(reasons: Mapping[str, str], advice: str) -> str:
    if not reasons:
        return "no partner is distrusted any longer"
    listed = sorted(reasons)[:MAX_LISTED]
    detail = "; ".join(f"peer {partner[:8]} is distrusted: {reasons[partner]}" for partner in listed)
    if len(reasons) > len(listed):
        detail += f"; and {len(reasons) - len(listed)} more"
    return f"{detail}. {advice.replace('{}', ' '.join(listed))}" if advice else detail


def outcome_message(applied: bool | None) -> Message:
    """Return the message that tells a partner whether the delta of an exchange was applied."""
    ending = {None: Outcome.UNKNOWN, True: Outcome.APPLIED, False: Outcome.NOT_APPLIED}[applied]
    return Message(outcome=Outcome(result=ending))


async def query_outcome(members: MemberList, partner: Member, exchange_id: bytes) -> bool | None:
    """Ask the responder whether it applied the delta.

    Returns:
        Whether the delta was applied, or None if the query times out or the responder does not know the outcome.
    """
    end_s = runtime.monotonic() + QUERY_TIMEOUT_S
    retrying = tenacity.AsyncRetrying(
        retry=tenacity.retry_if_exception_type(Unreachable) | tenacity.retry_if_result(lambda answer: answer is None),
        wait=tenacity.wait_exponential(QUERY_PAUSE_S, MAX_QUERY_PAUSE_S),
        stop=lambda state: runtime.monotonic() + state.upcoming_sleep > end_s,  # tenacity reads the system clock
        retry_error_callback=lambda _: None,
    )
    inquiry = Message(inquiry=Inquiry(exchange_id=exchange_id))
    answer: Message | None = await retrying(members.request, partner, inquiry, ANSWER_S)
    if answer is None or answer.outcome.result == Outcome.UNKNOWN:
        return None
    return answer.outcome.result == Outcome.APPLIED
