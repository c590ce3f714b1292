"""Exchange planning, validation of offers, and negotiation of terms.

**Plan.** Each peer aims for the run's target number of exchanges per round and chooses an exact, quantized or low-rank
codec according to its bandwidth. For the same amount of traffic, training converges better with many small exchanges
than with a few large ones (docs/algorithms.md). The number of exchanges is reduced only if the budget is too small for
a single tensor, or to limit latency, CPU time and training stalls. If the byte budget falls between the exchange sizes
of two codecs, some of the exchanges in each round are *upgraded* to the more accurate codec.

**Terms.** Each peer proposes a codec, a byte budget and an averaging weight in its offer or answer. Both sides use the
lossier codec, the smaller budget and the smaller weight.

**Checks.** The validation functions return None on success, or a `Refusal` that states the reason for failure.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from peer.core.compression import Codec, parse_codec
from peer.core.version import check_protocol
from peer.errors import Refusal, refusal_from_peer
from peer.units import rate, size
from peer.wire.peer_pb2 import Answer, Offer

MAX_TEXT_LENGTH = 128
EXCHANGE_ID_BYTES = 16
MAX_WEIGHT = 0.5
MAX_COMPUTE_MS = 60_000
"""Maximum compute time that a partner may announce, in milliseconds.

A partner may remain silent for twice the announced time, and it occupies an exchange slot throughout that period.
"""

AUTO = "auto"
"""Codec setting that lets the two peers negotiate a codec from `LADDER`."""

LADDER = ("none", "int8", "int4", "rank-int4")
"""Negotiable codecs, most accurate first."""

RELATIVE_CPU_COST = {"none": 0.3, "int8": 1.0, "int4": 2.0, "rank-int4": 25.0}
"""CPU time per byte relative to int8, as measured by benchmarks/exchange.py."""

EXCHANGE_SHARE = 0.25
"""Maximum fraction of a round that one exchange may take."""

LATENCY_SHARE = 0.3
"""Maximum fraction of a round that exchanges may spend on round trips and computation, excluding transfer time."""

STALL_SHARE = 0.005
"""Maximum fraction of a round during which exchanges may stall training."""

CPU_SHARE = 0.1
"""Maximum fraction of a round that one CPU core may spend on exchanges.

The limit is low because, on a machine without a GPU, exchanges compete with training for CPU time.
"""

CPU_SHARE_WITH_GPU = 0.5
"""Value used instead of `CPU_SHARE` when training on a GPU. The rest of the round is left for data transfer."""

LOW_RANK_SHARE = 1 / 3
"""Threshold for switching to a more accurate codec, as a fraction of the maximum low-rank exchange size.

Above this size, raising the rank is inefficient because CPU time grows with the square of the rank, while each
additional direction captures less of the difference.
"""

MIN_EXCHANGES = 2
"""Lower bound on the number of exchanges per round when latency or training stalls are the limiting factor."""

MIN_FREQUENCY = 1 / 16
"""Minimum number of exchanges per round, regardless of bandwidth."""


# ------------------------------------------------------------------ checks


@dataclass(frozen=True)
class LocalState:
    """The local values against which an offer is validated.

    Attributes:
        run_id: Run id. Both peers must use the same id.
        init_hash: Hash of the initial model. Both peers must have the same hash.
        max_lag: Maximum allowed difference between the round numbers of two partners.
        codecs: Codecs that the run allows.
    """

    run_id: str
    init_hash: str
    peer_id: str
    round: int
    max_lag: int
    codecs: Sequence[str]


def check_offer(offer: Offer, own: LocalState, busy: bool, offering: bool) -> Refusal | None:
    """Validate an offer and return None if it is acceptable, or a refusal otherwise.

    The possible refusal reasons are, in order of precedence: "protocol", "malformed", "self", "run", "init-hash",
    "codec", "lag", "busy", "collision". If two peers send each other offers simultaneously, the offer from the peer
    with the smaller id takes precedence.

    Args:
        offer: The initiator's offer.
        own: This peer's state.
        busy: Whether all exchange slots are taken or the initiator already occupies a slot.
        offering: Whether this peer has a pending offer to the initiator.
    """
    if refusal := check_protocol(offer.protocol):
        return refusal
    return _check_format(offer) or _check_match(offer, own) or _check_availability(offer, own, busy, offering)


def _check_format(offer: Offer) -> Refusal | None:
    """Reject out-of-range values."""
    faults = [
        f"{field} must have 1 to {MAX_TEXT_LENGTH} printable characters, but got {len(text)}"
        for field in ("run_id", "init_hash", "peer_id", "codec")
        if not 1 <= len(text := getattr(offer, field)) <= MAX_TEXT_LENGTH or not (text.isascii() and text.isprintable())
    ]
    if len(offer.exchange_id) != EXCHANGE_ID_BYTES:
        faults.append(f"exchange_id must have {EXCHANGE_ID_BYTES} bytes, but got {len(offer.exchange_id)}")
    faults += _invalid_terms(offer)
    if offer.compute_ms > MAX_COMPUTE_MS:
        faults.append(f"compute_ms must be at most {MAX_COMPUTE_MS}, but got {offer.compute_ms}")
    return Refusal("malformed", f"the offer is malformed: {faults[0]}; upgrade the initiator") if faults else None


def _check_match(offer: Offer, own: LocalState) -> Refusal | None:
    """Reject an offer if it is for a different run or model, or if the peers are over `max_lag` rounds apart."""
    if offer.peer_id == own.peer_id:
        return Refusal("self", "the offer uses this peer's own id; give each daemon a separate home folder")
    if offer.run_id != own.run_id:
        detail = f"the offer is for run {offer.run_id:.12}, not run {own.run_id:.12}; join with the same manifest"
        return Refusal("run", detail)
    if offer.init_hash != own.init_hash:
        detail = (
            f"the offer is based on initial weights {offer.init_hash:.12}, but this peer started from "
            f"{own.init_hash:.12}; restart from the run's initial weights"
        )
        return Refusal("init-hash", detail)
    if offer.codec not in own.codecs:
        detail = f"the offer uses codec {offer.codec:.32}, but the run requires {' or '.join(own.codecs)}"
        return Refusal("codec", detail)
    lag = offer.round - own.round
    if abs(lag) > own.max_lag:
        side = "this peer" if lag > 0 else "the initiator"
        detail = f"the offer is for round {offer.round}, but this peer is at {own.round} (max_lag is {own.max_lag})"
        return Refusal("lag", f"{detail}; {side} has to catch up")
    return None


def _check_availability(offer: Offer, own: LocalState, busy: bool, offering: bool) -> Refusal | None:
    """Reject an offer that conflicts with active exchanges."""
    if busy:
        return Refusal("busy", "this peer is busy with other exchanges; try another peer or retry later")
    if offering and offer.peer_id > own.peer_id:
        return Refusal("collision", "this peer has a pending offer that takes precedence; answer that offer instead")
    return None


def check_answer(answer: Answer, codecs: Sequence[str]) -> Refusal | None:
    """Validate the responder's answer to an offer.

    Returns:
        None if the responder accepted the offer with valid terms and a codec from `codecs`. If the responder declined,
        its refusal is returned. If the terms are invalid, a refusal with the reason "malformed" is returned.
    """
    if not answer.accepted:
        return refusal_from_peer(answer.reason, answer.detail)
    faults = _invalid_terms(answer)
    if answer.codec not in codecs:
        faults.append(f"codec {answer.codec[:32]!a} is not allowed")
    return Refusal("malformed", f"the answer is malformed: {faults[0]}") if faults else None


def _invalid_terms(message: Offer | Answer) -> list[str]:
    faults = []
    if not 0 < message.weight <= MAX_WEIGHT:  # This also rejects NaN.
        faults.append(f"weight must be in (0, {MAX_WEIGHT:g}], but got {message.weight:g}")
    if message.budget_bytes < 1:
        faults.append("budget_bytes must be positive, but got 0")
    return faults


def check_norm(norm: float, model_norm: float) -> Refusal | None:
    """Check a decoded delta's L2 norm against the model's norm, returning a refusal if the check fails.

    The reason is "non-finite" if either norm is NaN or infinite. The reason is "proportion" if `norm` exceeds twice
    `model_norm`, which is the maximum distance between two models of that norm. Neither side applies a
    refused delta. See also `peer.averaging.clipping`.
    """
    if not (math.isfinite(norm) and math.isfinite(model_norm)):
        return Refusal("non-finite", "the delta contains NaN or infinity; it was discarded")
    if norm > 2 * model_norm:
        detail = f"discarded a delta whose norm ({norm:.3g}) exceeds twice the model norm ({model_norm:.3g})"
        return Refusal("proportion", detail)
    return None


# ------------------------------------------------------------------ terms


@dataclass(frozen=True)
class Terms:
    """Terms of an exchange.

    Attributes:
        budget_bytes: Maximum total size of all legs in bytes.
        weight: Averaging weight, which is the mean of the scale factors that the two peers apply to the delta.
    """

    codec: str
    budget_bytes: int
    weight: float


def codec_ladder(codec: str) -> tuple[str, ...]:
    """Return the codecs that two peers of a run can agree on, most accurate first.

    Raises:
        ConfigError: If `codec` is neither "auto" nor a valid codec name.
    """
    return LADDER if codec == AUTO else (parse_codec(codec).spec,)


def codecs_of(codec: str) -> dict[str, Codec]:
    """Parse the codecs listed by `codec_ladder` and return them in a dictionary keyed by name.

    Raises:
        ConfigError: If `codec` is neither "auto" nor a valid codec name.
    """
    return {spec: parse_codec(spec) for spec in codec_ladder(codec)}


def agree_on_terms(one: Terms, other: Terms, ladder: Sequence[str]) -> Terms:
    """Return the common terms: the lossier codec, the smaller budget and the smaller weight."""
    poorer = max(one.codec, other.codec, key=list(ladder).index)
    return Terms(poorer, min(one.budget_bytes, other.budget_bytes), min(one.weight, other.weight))


# ------------------------------------------------------------------ plan


@dataclass(frozen=True)
class CodecCost:
    """Cost of exchanges that use a given codec. Sizes include all legs.

    Attributes:
        min_bytes: Size of the smallest possible exchange in bytes.
        whole_bytes: Size of the largest possible exchange in bytes.
        cpu_s_per_byte: Single-core CPU time per exchanged byte, in seconds.
        cpu_share: Fraction of a round that one CPU core may spend on exchanges.
    """

    min_bytes: int
    whole_bytes: int
    cpu_s_per_byte: float = 0.0
    cpu_share: float = CPU_SHARE

    def affordable_bytes(self, round_s: float) -> float:
        """Return the number of bytes per round that the CPU can process."""
        return _ratio(self.cpu_share * round_s, self.cpu_s_per_byte)


@dataclass(frozen=True)
class ResourceLimits:
    """Resources available to the exchanges of one round.

    Attributes:
        bits_per_s: This peer's upload rate in bit/s.
        waiting_s: Duration of an exchange in seconds, excluding transfer time.
        round_s: Duration of a round in seconds.
        share: Fraction of the bandwidth available to exchanges.
        stall_s: Training time lost per exchange, in seconds.
        max_exchanges: The run's target number of exchanges per round.
        budget_bytes: Size of an exchange in bytes if the codec has a fixed rank, or None otherwise.
        limited: Whether `bits_per_s` is a limit set by the user.
    """

    bits_per_s: float
    waiting_s: float
    round_s: float
    share: float
    stall_s: float
    max_exchanges: float
    budget_bytes: int | None = None
    limited: bool = False


@dataclass(frozen=True)
class ExchangePlan:
    """The planned exchanges of one round.

    Attributes:
        exchanges: Number of exchanges per round. This value may be less than 1.
        budget_bytes: Size of one exchange in bytes, including all legs.
        round_bytes: Traffic budget per round in bytes, summed over both directions.
        why: Description of the plan's inputs and its limiting factor.
        upgrades: Number of exchanges that send the whole model with the more accurate `upgrade_codec`.
    """

    exchanges: float
    codec: str
    budget_bytes: int
    round_bytes: float
    why: str = ""
    upgrades: int = 0
    upgrade_codec: str = ""


def plan_exchanges(limits: ResourceLimits, codec: str, costs: Mapping[str, CodecCost]) -> ExchangePlan:
    """Plan the exchanges of one round, given the run's `codec` setting.

    `costs` lists the allowed codecs, most accurate first.
    """
    # The budget covers both directions, hence the factor of 2.
    allowed = 2 * limits.share * limits.bits_per_s * limits.round_s / 8
    exchanges, reason = float(limits.max_exchanges), "limited by the run's target or the step count"
    for most, why in (
        (_ratio(LATENCY_SHARE * limits.round_s, limits.waiting_s), "limited by latency"),
        (_ratio(STALL_SHARE * limits.round_s, limits.stall_s), "limited by the training overhead"),
    ):
        most = max(most, min(MIN_EXCHANGES, limits.max_exchanges))
        if most < exchanges:
            exchanges, reason = most, why
    exchanges = _round_down(exchanges)
    affordable = {spec: min(allowed, costs[spec].affordable_bytes(limits.round_s)) for spec in codec_ladder(codec)}
    each = {spec: most / max(exchanges, 1.0) for spec, most in affordable.items()}
    spec = _richest(costs, each)
    budget = min(int(each[spec]), costs[spec].whole_bytes) if limits.budget_bytes is None else limits.budget_bytes
    budget = max(budget, costs[spec].min_bytes)
    if budget * exchanges > affordable[spec]:
        reason = "limited by bandwidth" if affordable[spec] == allowed else "limited by CPU time"
        exchanges = _round_down(affordable[spec] / budget)
    if exchanges < (fewest := min(MIN_FREQUENCY, limits.max_exchanges)):
        exchanges, reason = fewest, "the minimum frequency"
    plan = ExchangePlan(exchanges, spec, budget, allowed)
    if spec != next(iter(affordable)) and budget * exchanges <= affordable[spec]:
        plan = _add_upgrades(plan, limits, costs)
    return replace(plan, why=_explain(plan, limits, costs, reason))


def _add_upgrades(plan: ExchangePlan, limits: ResourceLimits, costs: Mapping[str, CodecCost]) -> ExchangePlan:
    """Upgrade some exchanges to a more accurate codec to make the best use of bandwidth and CPU time.

    The upgraded exchanges use the codec that precedes the plan's codec in `costs`.
    """
    ladder = list(costs)
    richer = ladder[ladder.index(plan.codec) - 1]
    cost, upgrade_bytes = costs[plan.codec], costs[richer].whole_bytes
    if upgrade_bytes > _max_exchange_bytes(limits.bits_per_s, limits.round_s):
        return plan
    mixes = [plan]
    for upgrades in range(1, int(plan.exchanges)):
        cpu_left = 1 - upgrades * upgrade_bytes / costs[richer].affordable_bytes(limits.round_s)
        bytes_left = min(plan.round_bytes - upgrades * upgrade_bytes, cpu_left * cost.affordable_bytes(limits.round_s))
        budget = min(plan.budget_bytes, bytes_left / (plan.exchanges - upgrades))
        if budget < cost.min_bytes:
            break
        mixes.append(replace(plan, budget_bytes=int(budget), upgrades=upgrades, upgrade_codec=richer))

    def useful_bytes(mix: ExchangePlan) -> float:
        excess = max(0.0, mix.budget_bytes - max(cost.min_bytes, LOW_RANK_SHARE * cost.whole_bytes))
        return mix.upgrades * upgrade_bytes + (mix.exchanges - mix.upgrades) * (mix.budget_bytes - excess / 2)

    # If several plans are equally good up to rounding, prefer the one with the most uniform exchange sizes.
    enough = max(map(useful_bytes, mixes)) - plan.exchanges
    return next(mix for mix in mixes if useful_bytes(mix) >= enough)


def _explain(plan: ExchangePlan, limits: ResourceLimits, costs: Mapping[str, CodecCost], reason: str) -> str:
    """Describe a plan and the factor that limits the exchange size.

    ``reason`` is a description of the factor that determines the number of exchanges.
    """
    cost, ladder = costs[plan.codec], list(costs)
    is_whole = plan.budget_bytes >= cost.whole_bytes
    content = (
        f"the whole model in codec {plan.codec}"
        if cost.min_bytes == cost.whole_bytes
        else f"{plan.budget_bytes / 1e6:.3g} MB of the model"
    )
    bytes_left = plan.round_bytes - (plan.exchanges - plan.upgrades) * plan.budget_bytes
    if plan.upgrades:
        content += f", except for {plan.upgrades} that send the whole model in codec {plan.upgrade_codec}"
        bytes_left -= plan.upgrades * costs[plan.upgrade_codec].whole_bytes
    if limits.budget_bytes is None and not (is_whole and plan.codec == ladder[0]):
        next_bytes = costs[ladder[ladder.index(plan.codec) - 1]].whole_bytes if is_whole else plan.budget_bytes + 1
        fits = bytes_left >= (next_bytes - plan.budget_bytes if is_whole else plan.exchanges)
        fits &= next_bytes <= _max_exchange_bytes(limits.bits_per_s, limits.round_s)
        content += f" (size limited by {'CPU time' if fits and cost.cpu_s_per_byte else 'bandwidth'})"
    bandwidth = rate(limits.bits_per_s)
    share = f"the limit of {bandwidth}" if limits.limited else f"{limits.share:.0%} of {bandwidth}"
    return (
        f"{share} allows {size(plan.round_bytes / 2)} each way per round of {limits.round_s:.3g} s: "
        f"{plan.exchanges:.3g} exchange{'' if plan.exchanges == 1 else 's'} ({reason}), each with {content}"
    )


def codec_within_budget(
    plan: ExchangePlan, costs: Mapping[str, CodecCost], bits_per_s: float, round_s: float, used: Sequence[str] = ()
) -> tuple[str, int]:
    """Return the codec and byte budget for the next exchange.

    Both values are chosen so that the exchange takes at most `EXCHANGE_SHARE` of a round.

    Args:
        costs: Costs of the allowed codecs, most accurate first.
        bits_per_s: Bandwidth to the partner in bit/s.
        used: Codecs used by the exchanges that have already started in this round.
    """
    link = _max_exchange_bytes(bits_per_s, round_s)
    may_upgrade = used.count(plan.upgrade_codec) < plan.upgrades
    if may_upgrade and costs[plan.upgrade_codec].whole_bytes <= link:
        return plan.upgrade_codec, costs[plan.upgrade_codec].whole_bytes
    ladder = list(costs)
    # If the connection to the partner is too slow for an upgrade, spread the budget evenly over all exchanges.
    budget = plan.round_bytes / plan.exchanges if may_upgrade else plan.budget_bytes
    most = {
        spec: min(budget, link, costs[spec].affordable_bytes(round_s) / max(plan.exchanges, 1.0))
        for spec in ladder[ladder.index(plan.codec) :]
    }
    spec = _richest(costs, most)
    return spec, max(min(int(most[spec]), costs[spec].whole_bytes), costs[spec].min_bytes)


def _max_exchange_bytes(bits_per_s: float, round_s: float) -> int:
    return int(2 * EXCHANGE_SHARE * round_s * bits_per_s / 8)


def _richest(costs: Mapping[str, CodecCost], each_bytes: Mapping[str, float]) -> str:
    """Return the first codec whose minimum exchange size fits the budget, falling back to the last codec."""
    *richer, poorest = each_bytes
    return next((spec for spec in richer if costs[spec].min_bytes <= each_bytes[spec]), poorest)


def _round_down(exchanges: float) -> float:
    """Round down to an integer, leaving values below 1 unchanged."""
    return float(int(exchanges * (1 + 1e-9))) if exchanges >= 1 else exchanges


def _ratio(whole: float, part: float) -> float:
    return whole / part if part > 0 else float("inf")
