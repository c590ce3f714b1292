"""Deltas between known weights: an exchange never increases the expected distance, and preserves the mean."""

import hashlib
import math
import struct
import tracemalloc
from collections.abc import Callable, Iterator
from itertools import pairwise, product
from random import Random
from statistics import fmean

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from peer.averaging.codec import CODECS, ESTIMATE_CODEC, ONE_BIT_CODECS, OneBitCodec, rotated_size
from peer.averaging.delta import SlicedModel
from peer.averaging.protocol import ExchangeState
from peer.averaging.slices import MAX_PIECE
from peer.errors import ProtocolError, Refusal
from peer.progress.token_count import partner_pull
from peer.replica.state import Tensors
from tests.support.tensors import Pair, dense, normal, squared_distance

SHAPE = (64, 64)
MODULO = CODECS["modulo"]


def one_outlier(seed: int) -> Tensor:
    difference = 1e-4 * normal(*SHAPE, seed=seed)
    difference[seed % 64, 7] = 10.0
    return difference


DIFFERENCES: dict[str, Callable[[int], Tensor]] = {
    "normal": lambda seed: 0.01 * normal(*SHAPE, seed=seed),
    "heavy tails": lambda seed: 0.01 * normal(*SHAPE, seed=seed) / normal(*SHAPE, seed=seed + 999),  # Cauchy
    "one outlier": one_outlier,
    "rows of very different size": lambda seed: normal(*SHAPE, seed=seed) * torch.logspace(-6, 0, 64)[:, None],
    "constant": lambda seed: torch.full(SHAPE, 0.01),
    "distant peers": lambda seed: 100 * normal(*SHAPE, seed=seed),
    "convolution": lambda seed: 0.01 * normal(24, 17, 3, 3, seed=seed),
    "prime size": lambda seed: 0.01 * normal(4099, seed=seed),
    "one column": lambda seed: normal(*SHAPE, seed=seed) * (torch.arange(64) == seed),
    "large pieces": lambda seed: 0.01 * normal(448, 448, seed=seed) / normal(448, 448, seed=seed + 999),
}


def remaining(difference: Tensor, seed: int) -> float:
    """Return the fraction of the squared distance that is left after one exchange."""
    b = {"w": normal(*difference.shape, seed=seed + 5000)}
    a = {"w": b["w"] + difference}
    before = squared_distance(a, b)
    Pair(a, b, seed=seed).run().apply()
    return squared_distance(a, b) / before


@pytest.mark.parametrize("kind", DIFFERENCES)
def test_an_exchange_removes_most_of_any_difference(kind: str) -> None:
    fractions = [remaining(DIFFERENCES[kind](seed), seed) for seed in range(20)]
    assert max(fractions) < 1.01
    assert fmean(fractions) == pytest.approx(1 - MODULO.captured, abs=0.1)


def exchange_with_server(difference: Tensor, seed: int, server_pull: float) -> tuple[Tensor, Tensor]:
    """Return the deltas of a member and of a server whose weights exceed the member's by `difference`."""
    member = {"w": normal(*difference.shape, seed=seed + 5000)}
    server = {"w": member["w"] + difference}
    own, served = Pair(member, server, seed=seed, is_swapped=True, one_bit=True, encoder_pull=server_pull).run().deltas
    return dense(own, member)["w"], dense(served, member)["w"]


def left_with_server(difference: Tensor, seed: int, server_pull: float) -> float:
    """Return the fraction of the squared distance that is left after one such exchange."""
    own, served = exchange_with_server(difference, seed, server_pull)
    return float((difference - (1 - server_pull) * own - server_pull * served).norm() / difference.norm()) ** 2


@pytest.mark.parametrize("kind", DIFFERENCES)
def test_a_member_removes_far_more_than_its_one_bit_reply_holds(kind: str) -> None:
    """The signs of a normal difference would leave 1 − 2 / π of its square, which is 0.36."""
    assert fmean(left_with_server(DIFFERENCES[kind](seed), seed, 1 / 17) for seed in range(20)) < 0.08


@pytest.mark.parametrize("kind", DIFFERENCES)
def test_a_one_bit_reply_removes_nearly_as_much_as_signs_can(kind: str) -> None:
    """A server that only copies its partner has nothing but the signs, which hold 2 / π of a normal's square."""
    removed = 1 - fmean(left_with_server(DIFFERENCES[kind](seed), seed, 1.0) for seed in range(20))
    assert removed > 0.8 * 2 / math.pi
    if kind == "normal":
        assert removed == pytest.approx(ONE_BIT_CODECS["modulo"].captured, abs=0.03)


def test_the_heavier_a_server_is_the_less_distance_is_left() -> None:
    difference = DIFFERENCES["normal"](0)
    left = [fmean(left_with_server(difference, seed, pull) for seed in range(5)) for pull in (1, 0.8, 0.5, 0.2, 0)]
    assert left == sorted(left, reverse=True)


@pytest.mark.parametrize("server_pull", [0.1, 0.9])
@pytest.mark.parametrize("kind", ["normal", "rows of very different size", "one outlier", "constant"])
def test_a_server_preserves_the_weighted_mean_in_expectation(kind: str, server_pull: float) -> None:
    """The weighted mean moves in proportion to the difference of the two deltas, which must average out like noise."""
    difference = DIFFERENCES[kind](0)[:16]
    count = 100
    pairs = [exchange_with_server(difference, seed, server_pull) for seed in range(count)]
    errors = torch.stack([(served - own).flatten() for own, served in pairs]) / difference.norm()
    assert abs(float(errors.mean(0) @ difference.flatten() / difference.norm())) < 0.02
    assert errors.mean(0).square().sum() < 2 * errors.square().sum(1).mean() / count


@pytest.mark.parametrize("server_pull", [1 / 17, 0.5, 1.0])
def test_a_member_and_a_server_measure_the_same_true_distance(server_pull: float) -> None:
    a, b = ({"w": normal(256, 96, seed=seed), "norm.running_var": normal(9, seed=seed).exp()} for seed in (1, 2))
    own, served = Pair(a, b, is_swapped=True, one_bit=True, encoder_pull=server_pull).run().deltas
    assert own.norm == served.norm == pytest.approx(float(dense(served, a)["w"].norm()), rel=1e-4)
    assert own.distance == served.distance == pytest.approx(float((a["w"] - b["w"]).norm()), rel=0.03)
    assert torch.equal(dense(own, a)["norm.running_var"], b["norm.running_var"])


@pytest.mark.parametrize("size", [5, 300, 9000])
def test_no_residues_make_a_member_apply_more_than_its_reply_states(size: int) -> None:
    """In a long piece, only the values at every third position are used to compute the norm."""
    codec = OneBitCodec(encoder_pull=0.0)
    residues = [1 if at % 3 == 0 else 7 * (at % 2) for at in range(8 * math.ceil(rotated_size(size) / 8))]
    encoded = struct.pack("<f", 1.0) + bytes(
        map(lambda low, high: low + 16 * high, residues[::2], residues[1::2], strict=True)
    )
    reply, estimate = codec.reply_and_estimate(torch.zeros(1, size), encoded, bytes(16))
    applied = ESTIMATE_CODEC.decode(estimate, (1, size), bytes(16), torch.device("cpu"))
    assert applied.norm() <= 1.00001 * codec.norms(reply, (1, size))[0]


@pytest.mark.parametrize(("server_weight", "max_sweeps"), [(1e-3, 22), (1.0, 15), (4.0, 15)])
def test_members_and_a_server_end_on_one_model(server_weight: float, max_sweeps: int) -> None:
    def draw(seed: int) -> Tensors:
        return {"w": normal(*SHAPE, seed=seed), "pair": normal(2, seed=seed), "bias": normal(5, seed=seed)}

    server, *members = map(draw, range(2 if server_weight < 1 else 4))
    pull = partner_pull(server_weight, 1.0)
    for seed, member in enumerate(max_sweeps * members):
        own, served = Pair(member, server, seed=seed, is_swapped=True, one_bit=True, encoder_pull=pull).run().deltas
        own.add_(1 - pull, member)
        served.add_(-pull, server)
    for member in members:
        torch.testing.assert_close(member, server, rtol=0, atol=5e-4)


@pytest.mark.parametrize("shape", [(), (1,), (2,), (3,), (5, 1), (16,), (17,), (40,)], ids=str)
def test_an_exchange_lowers_the_expected_distance_of_tiny_tensors(shape: tuple[int, ...]) -> None:
    assert fmean(remaining(0.01 * normal(*shape, seed=seed), seed) for seed in range(50)) < 0.6


@pytest.mark.parametrize("growth", [0.1, 1.5, 2, 2.5, 3, 5, 100, 1e4])
def test_a_stale_sketch_does_not_increase_the_expected_distance(growth: float) -> None:
    """The difference changes by the factor `growth` after the initiator has chosen the grid."""
    fractions = []
    for seed in range(20):
        a = normal(2, 2048, seed=seed)
        difference = 0.01 * normal(2, 2048, seed=seed + 100)
        key = seed.to_bytes(16)
        encoded = MODULO.encode(a, MODULO.sketch(a - difference, key), key)
        delta = MODULO.decode(MODULO.reply(a - growth * difference, encoded, key), (2, 2048), key, a.device)
        fractions.append(float((growth * difference - delta).norm() / (growth * difference).norm()) ** 2)
    assert fmean(fractions) <= 1.001


@pytest.mark.parametrize(("codec", "one_bit"), [*((each, False) for each in CODECS), ("modulo", True)])
@pytest.mark.parametrize("scale", [0.0, 1e-30, 1.0, 1e20])
def test_equal_weights_give_a_delta_of_exactly_zero(codec: str, one_bit: bool, scale: float) -> None:
    weights = {f"w{seed}": scale * normal(100, seed=seed) for seed in range(1000)} | {"scalar": scale * normal()}
    delta, _ = Pair(weights, weights, codec, is_swapped=one_bit, one_bit=one_bit).run().deltas
    assert delta.norm == 0
    assert not any(each.any() for each in dense(delta, weights).values())


@pytest.mark.parametrize(("is_one_bit", "bits", "levels"), [(False, (3, 2), (-3, -10, 3, 10)), (True, (4, 1), (-1, 1))])
def test_the_legs_follow_their_definition(is_one_bit: bool, bits: tuple[int, int], levels: tuple[float, ...]) -> None:
    """The reference has an explicit rotation matrix, and reads each leg as one integer."""
    codec = (ONE_BIT_CODECS if is_one_bit else CODECS)["modulo"]
    seed = bytes(16)
    size, length = 37, 40
    b = normal(1, size, seed=1)
    a = b + 0.1 * normal(1, size, seed=2)
    encoded = codec.encode(a, codec.sketch(b, seed), seed)
    reply = codec.reply(b, encoded, seed)

    def read(leg: bytes, width: int) -> tuple[float, list[int]]:
        number = int.from_bytes(leg[4:], "little")
        return struct.unpack("<f", leg[:4])[0], [(number >> width * at) % 2**width for at in range(length)]

    digest = hashlib.shake_256(b"signs" + seed).digest(size)
    signs = torch.tensor([2 * int(bit) - 1 for byte in digest for bit in f"{byte:08b}"][:size])
    angles = -4 * math.pi / length * torch.outer(torch.arange(length // 2), torch.arange(length // 2)).double()
    times_i = torch.tensor([[0.0, -1.0], [1.0, 0.0]])
    fourier = (torch.kron(angles.cos(), torch.eye(2)) + torch.kron(angles.sin(), times_i)) / math.sqrt(length / 2)
    rotation = fourier[:, :size] * signs
    step, residues = read(encoded, bits[0])
    assert residues == ((rotation @ a[0].double() / step).round() % 2 ** bits[0]).tolist()
    norm, codes = read(reply, bits[1])
    direction = torch.tensor([levels[code] for code in codes], dtype=torch.float64)
    expected = rotation.T @ direction * norm / direction.norm()
    torch.testing.assert_close(codec.decode(reply, (1, size), seed, a.device)[0], expected.float())


def test_running_statistics_are_averaged_exactly() -> None:
    variances = torch.logspace(-8, 4, 64)
    a = {"norm.running_var": variances.clone(), "w": normal(64)}
    b = {"norm.running_var": 3 * variances, "w": normal(64, seed=1)}
    Pair(a, b).run().apply()
    for side in (a, b):
        torch.testing.assert_close(side["norm.running_var"], 2 * variances, rtol=1e-6, atol=0)


@pytest.mark.parametrize("is_swapped", [False, True])
def test_a_late_delta_leaves_a_buffer_between_its_present_value_and_the_partners(is_swapped: bool) -> None:
    def draw(seed: int) -> Tensors:
        return {"scale@average": (8 * normal(256, seed=seed)).exp(), "prior@average": normal(9, seed=seed).softmax(0)}

    a, b = draw(0), draw(1)
    pair = Pair(a, b, is_swapped=is_swapped).run()
    a.update(draw(2))  # Both peers have trained since the exchange read their buffers.
    b.update(draw(3))
    pair.apply()
    for side, present, partner in ((a, draw(2), draw(1)), (b, draw(3), draw(0))):
        mean = {name: (present[name] + partner[name]) / 2 for name in side}
        torch.testing.assert_close(side, mean, rtol=1e-6, atol=0)


def test_any_slice_leaves_the_buffers_of_a_module_consistent() -> None:
    def measure(seed: int) -> Tensors:
        samples = 0.1 * normal(200, 96, seed=seed) + 3 * normal(96, seed=seed + 10)
        return {"obs.mean@average": samples.mean(0), "obs.products@average": samples.T @ samples / 200}

    shapes = {"w": (256, 256), "obs.mean@average": (96,), "obs.products@average": (96, 96)}
    model = SlicedModel(shapes, "modulo")
    for index in range(model.count):
        a, b = ({"w": normal(256, 256, seed=seed), **measure(seed)} for seed in (0, 1))
        Pair(a, b, slices=[index]).run().apply()
        covariance = a["obs.products@average"] - a["obs.mean@average"].outer(a["obs.mean@average"])
        assert torch.linalg.eigvalsh(covariance).min() > 0


@pytest.mark.parametrize("codec", CODECS)
def test_the_stated_norms_are_those_of_the_decoded_delta(codec: str) -> None:
    a, b = ({"w": normal(128, 96, seed=seed), "bias": 0.1 * normal(10, seed=seed)} for seed in (1, 2))
    delta, _ = Pair(a, b, codec).run().deltas
    assert delta.norms == pytest.approx({name: float(each.norm()) for name, each in dense(delta, a).items()}, rel=1e-4)
    assert delta.distance == pytest.approx(math.sqrt(squared_distance(a, b)), rel=0.05)


@given(size=st.integers(1, 300), random=st.randoms(use_true_random=False))
def test_no_reply_decodes_to_more_than_its_stated_norm(size: int, random: Random) -> None:
    reply = struct.pack("<f", 2.0) + random.randbytes(MODULO.leg_bytes((1, size))[2] - 4)
    assert MODULO.decode(reply, (1, size), bytes(16), torch.device("cpu")).norm() <= 2.00001


def test_pieces_are_padded_to_the_next_even_length_without_large_prime_factors() -> None:
    smooth = [2 * 2**a * 3**b * 5**c * 7**d for a, b, c, d in product(range(18), range(12), range(8), range(7))]
    lengths = [0, *sorted(each for each in smooth if each <= MAX_PIECE)]
    for shorter, length in pairwise(lengths):
        assert rotated_size(shorter + 1) == rotated_size(length) == length
        assert shorter < 2048 or length < 1.05 * shorter
    assert rotated_size(10**12 - 1) == 10**12  # Estimates treat a whole model as one piece.


@pytest.mark.parametrize(("value", "reason"), [(-1.0, "malformed"), (math.nan, "non-finite"), (math.inf, "non-finite")])
def test_an_invalid_scale_is_refused_in_every_leg(value: float, reason: str) -> None:
    x = normal(1, 64)
    legs = [torch.tensor([value]).numpy().tobytes().ljust(size, b"\0") for size in MODULO.leg_bytes((1, 64))]
    with pytest.raises(ProtocolError, match=reason):
        MODULO.encode(x, legs[0], b"")
    with pytest.raises(ProtocolError, match=reason):
        MODULO.reply(x, legs[1], b"")
    with pytest.raises(ProtocolError, match=reason):
        MODULO.norms(legs[2], (1, 64))


def test_the_delta_of_a_slice_has_low_rank() -> None:
    a, b = ({"w": normal(256, 256, seed=seed)} for seed in (1, 2))
    delta, _ = Pair(a, b, slices=[3]).run().deltas
    assert torch.linalg.matrix_rank(dense(delta, a)["w"]) == 256 // SlicedModel({"w": (256, 256)}, "modulo").count


def test_repeated_exchanges_end_on_one_model() -> None:
    models = [{"w": normal(*SHAPE, seed=seed), "bias": normal(5, seed=seed)} for seed in range(3)]
    mean = {name: torch.stack([model[name] for model in models]).mean(0) for name in models[0]}
    for seed in range(45):
        Pair(models[seed % 3], models[(seed + 1) % 3], seed=seed).run().apply()
    for model in models:
        torch.testing.assert_close(model, mean, rtol=0, atol=5e-4)


class LargestTensor(TorchDispatchMode):
    """Records the size of the largest storage that an operation returns, other than that of the given models."""

    def __init__(self, *models: Tensors) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.size_bytes = 0
        self._known = {each.untyped_storage().data_ptr() for model in models for each in model.values()}

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):  # type: ignore[no-untyped-def]
        result = function(*args, **(kwargs or {}))
        if isinstance(result, Tensor) and result.untyped_storage().data_ptr() not in self._known:
            self.size_bytes = max(self.size_bytes, result.untyped_storage().nbytes())
        return result


@pytest.mark.parametrize("one_bit", [False, True])
def test_an_exchange_holds_no_dense_copy_of_the_model(monkeypatch: pytest.MonkeyPatch, one_bit: bool) -> None:
    monkeypatch.setattr("peer.averaging.slices.MAX_PIECE", 2**12)
    monkeypatch.setattr("peer.averaging.delta.MAX_BATCH", 2**13)
    a, b = ({"w": normal(512, 512, seed=seed)} for seed in (1, 2))
    with LargestTensor(a, b) as largest:
        pair = Pair(a, b, is_swapped=one_bit, one_bit=one_bit).run()
        pair.apply()
    assert 0 < largest.size_bytes <= a["w"].nbytes / 16
    assert sum(pair.layout.leg_bytes) < a["w"].nbytes / 6
    assert not any(isinstance(each, Tensor) for each in vars(pair.deltas[0]).values())
    tracemalloc.start()  # It sees the arrays of NumPy and the messages, which are not tensors.
    try:
        Pair(a, b, is_swapped=one_bit, one_bit=one_bit).run().apply()
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < a["w"].nbytes


@settings(max_examples=25, deadline=None)
@given(
    work=st.lists(st.floats(0.01, 100), min_size=3, max_size=3),
    plans=st.lists(st.tuples(st.permutations(range(3)), st.integers(0, 1), st.integers(0, 12)), min_size=1, max_size=6),
    random=st.randoms(use_true_random=False),
    codec=st.sampled_from(list(CODECS)),
)
def test_the_weighted_mean_is_preserved_by_late_lossy_and_concurrent_exchanges(
    work: list[float], plans: list[tuple[list[int], int, int]], random: Random, codec: str
) -> None:
    """Turns, local updates and the application of deltas are interleaved at random, and some connections break."""
    models = [{"w": normal(*SHAPE, seed=seed)} for seed in range(3)]
    shares = [each / sum(work) for each in work]
    expected = sum(share * model["w"].double() for share, model in zip(shares, models, strict=True))

    def exchange(one: int, other: int, index: int, turns: int) -> Iterator[None]:
        pair = Pair(models[one], models[other], codec, [index], seed=turns)
        for _ in range(turns):
            if not pair.take_turns():
                break
            yield
        for side in (pair.initiator, pair.responder):
            side.connection_lost(Refusal("lost", ""))
        if pair.initiator.state is ExchangeState.IN_DOUBT:
            pair.initiator.resolve(pair.responder.state is ExchangeState.APPLIED)
        for side, own, partner, sign in ((pair.initiator, one, other, -1), (pair.responder, other, one, 1)):
            yield
            if side.state is ExchangeState.APPLIED and side.delta is not None:
                side.delta.add_(sign * partner_pull(work[own], work[partner]), models[own])

    running = [exchange(peers[0], peers[1], index, turns) for peers, index, turns in plans]
    while running:
        if next(chosen := random.choice(running), "ended") == "ended":
            running.remove(chosen)
        trained = random.randrange(3)
        update = 0.01 * normal(*SHAPE, seed=random.randrange(100))
        models[trained]["w"] += update
        expected = expected + shares[trained] * update
    found = sum(share * model["w"].double() for share, model in zip(shares, models, strict=True))
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-5)
