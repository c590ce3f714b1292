"""A projected exchange computes Q Qᵀ (W_a − W_b), and keeps the guarantees of an exchange whatever the basis is."""

from pathlib import Path
from random import Random

import pytest
import torch
from torch import Tensor, nn

import peer
from peer.averaging.codec import directions_bytes
from peer.averaging.delta import ExchangeLayout, SlicedModel
from peer.averaging.exchange import Exchange
from peer.averaging.negotiation import check_answer
from peer.averaging.open_exchanges import OpenExchanges
from peer.averaging.projection import ProjectedBatch, ProjectedModel
from peer.lm.daemon.config import Config
from peer.lm.daemon.run_choice import check_options, choose_run
from peer.net.wire.peer_pb2 import Answer, Message, Offer
from peer.replica.bases import Bases, as_wide_matrix, basis_shapes, initial_basis
from peer.replica.scratch import Scratch
from peer.replica.state import Tensors, shapes_of
from tests.support.memory_swarm import MemorySwarm
from tests.support.script import Script
from tests.support.tensors import Pair, dense, normal, squared_distance

RANK = 8
SHAPES = {"up": (192, 64), "down": (64, 192), "square": (64, 64), "kernel": (32, 16, 3, 3), "bias": (64,)}
BASES = {name: initial_basis(shape, 1, name).float() for name, shape in basis_shapes(SHAPES, RANK).items()}


def models(distance: float = 0.05) -> tuple[Tensors, Tensors]:
    a = {name: normal(*shape, seed=seed) for seed, (name, shape) in enumerate(SHAPES.items())}
    return a, {name: each + distance * normal(*each.shape, seed=99) for name, each in a.items()}


def projected_pair(
    a: Tensors, b: Tensors, codec: str = "modulo", slices: tuple[int, ...] = (), is_swapped: bool = False
) -> Pair:
    """Return an exchange of all groups. Only the sender of leg 1 knows `BASES`."""
    pair = Pair(a, b, codec, slices or [0], is_swapped=is_swapped)
    model = ProjectedModel(shapes_of(a), codec, RANK)
    for side in (pair.initiator, pair.responder):
        projected = model.batches(range(model.count), {} if side.is_encoder else BASES)
        side.layout = ExchangeLayout([*(pair.layout.batches if slices else ()), *projected])
        side._legs.clear()  # A basis makes leg 1 necessary with every codec.
    return pair


def agreed_bases(pair: Pair) -> Tensors:
    batches = [each for each in pair.initiator.layout.batches if isinstance(each, ProjectedBatch)]
    return {piece.name: basis for each in batches for piece, basis in zip(each.pieces, each.bases, strict=True)}


@pytest.mark.parametrize("is_swapped", [False, True])
@pytest.mark.parametrize(("codec", "max_error"), [("none", 1e-8), ("modulo", 0.35)])
def test_the_delta_is_the_projected_difference(codec: str, max_error: float, is_swapped: bool) -> None:
    a, b = models()
    pair = projected_pair(a, b, codec, is_swapped=is_swapped).run()
    delta, other = (dense(each, a) for each in pair.deltas)
    assert squared_distance(delta, other) == 0 and not delta["bias"].any()
    errors = []
    for name, basis in agreed_bases(pair).items():
        assert float((basis.mT @ BASES[name]).square().sum()) > 0.95 * RANK
        expected = (-1 if is_swapped else 1) * basis @ basis.mT @ as_wide_matrix(a[name] - b[name])
        errors.append(float((as_wide_matrix(delta[name]) - expected).square().sum() / expected.square().sum()))
        assert torch.linalg.matrix_rank(as_wide_matrix(delta[name])) == RANK
    assert len(errors) == len(BASES) and sum(errors) / len(errors) < max_error


def test_overlapping_slices_and_projections_keep_the_weighted_mean_and_reduce_the_distance() -> None:
    a, b = models()
    mean, before = {name: 0.25 * a[name] + 0.75 * b[name] for name in a}, squared_distance(a, b)
    pair = projected_pair(a, b, slices=tuple(range(SlicedModel(SHAPES, "modulo").count))).run()
    pair.deltas[0].add_(-0.75, a, Scratch(a))
    pair.deltas[1].add_(0.25, b)
    assert squared_distance(mean, {name: 0.25 * a[name] + 0.75 * b[name] for name in a}) < 1e-8
    assert squared_distance(a, b) < 0.5 * before


@pytest.mark.parametrize("fill", [b"\x00", b"\xff", Random(0).randbytes(9)], ids=["zeros", "ones", "repeated"])
def test_a_degenerate_basis_cannot_hide_the_size_of_a_delta(fill: bytes) -> None:
    a, b = ({"square": each["square"]} for each in models())
    size_bytes = directions_bytes((RANK, 64))
    pair = projected_pair(a, b, "none")

    def forge(message: Message) -> list[Message]:
        if message.HasField("frame") and not pair.initiator.legs:
            message.frame.payload = (fill * size_bytes)[:size_bytes]
        return [message]

    delta = pair.run(forge).deltas[0]
    basis = agreed_bases(pair)["square"]
    assert float((basis.mT @ BASES["square"]).square().sum()) < RANK / 2, "the basis was not forged"
    torch.testing.assert_close(basis.mT @ basis, torch.eye(RANK))
    assert float(dense(delta, a)["square"].norm()) == pytest.approx(delta.norm, rel=1e-4)


def test_a_difference_within_the_basis_does_not_bias_the_divergence() -> None:
    a, b = models()
    b["down"] += BASES["down"] @ normal(RANK, 192)
    delta = projected_pair(a, b, slices=(0, 1)).run().deltas[0]
    assert delta.distance == Pair(a, b, slices=[0, 1]).run().deltas[0].distance


def test_the_slope_is_the_derivative_along_the_slices_of_the_delta() -> None:
    a, b = models()
    delta = projected_pair(a, b, slices=(0, 1)).run().deltas[0]
    sample = delta.take_sample(range(len(delta.layout.batches)))
    dense(delta, a)  # Decoding fills the sample.
    sliced = dense(Pair(a, b, slices=[0, 1]).run().deltas[0], a)
    for name, weight in a.items():
        weight.grad = weight - b[name]
    expected = sum(float((sliced[name] * (a[name] - b[name])).sum()) for name in a)
    assert sample.slope(a) == pytest.approx(expected, rel=1e-4)


@pytest.mark.parametrize("projections", [[2], [0, 0], [0, 1, 3]])
def test_an_answer_may_select_only_offered_projections(projections: list[int]) -> None:
    offer = Offer(slices=[0, 1], max_slices=2, projections=[0, 1, 3])
    assert check_answer(offer, Answer(slices=[0, 1], projections=[3, 0])) is None
    assert check_answer(offer, Answer(slices=[0, 1], projections=projections)) is not None


def test_vectors_embeddings_and_adapters_are_not_projected() -> None:
    shapes = {
        "wte.weight": (257, 64),
        "table": (50257, 768),
        "q.lora_A.weight": (64, 576),
        "norm": (64,),
        "w": (20, 30),
    }
    assert basis_shapes(shapes, 96) == {"w": (20, 10)}
    assert basis_shapes(shapes, 0) == {}
    names = ("ensemble.0.weight", "model.embed_tokens.weight", "lm_head.weight", "classifier.weight")
    assert list(basis_shapes(dict.fromkeys(names, (64, 64)), 4)) == ["ensemble.0.weight"]


def test_a_basis_converges_to_the_leading_singular_vectors_of_the_local_update() -> None:
    weight = nn.Parameter(torch.zeros(96, 32))
    update = normal(96, 4) @ normal(4, 32, seed=1) + 0.3 * normal(96, 32, seed=2)
    bases = Bases({"w": weight}, 4)
    for _ in range(4):
        bases.update(lambda _: update, torch.optim.AdamW([weight]))
    leading = torch.linalg.svd(update.mT)[0][:, :4]
    assert float((leading.mT @ bases.current["w"]).square().sum()) == pytest.approx(4, abs=1e-3)


def test_exchanges_use_the_basis_of_lordo() -> None:
    weight = nn.Parameter(torch.zeros(96, 32))
    optimizer, bases = peer.LoRDO([weight], rank=4), Bases({"w": weight}, 4)
    weight.grad = normal(96, 32)
    optimizer.step()
    bases.update(lambda _: normal(96, 32, seed=1), optimizer)
    assert torch.equal(bases.current["w"], optimizer.state[weight]["basis"])


@pytest.mark.parametrize(
    ("inner", "option", "rank"),
    [(None, None, 0), ("adamw", None, 64), ("lordo", None, 0), ("adamw", 0, 0), (None, 8, 8)],
)
def test_the_rank_of_a_run_follows_from_its_optimizer_unless_it_is_set(
    inner: str | None, option: int | None, rank: int
) -> None:
    run = choose_run(Config(model="gpt-125m", inner=inner, exchange_rank=option))
    assert run.exchange_rank == rank
    with pytest.raises(peer.PeerError, match="--exchange-rank"):
        check_options(Config(exchange_rank=rank + 1), run)


@pytest.mark.slow
@pytest.mark.virtual
async def test_scripts_project_each_group_in_one_exchange_at_a_time_and_end_on_one_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def loss_of(model: nn.Module, seed: int) -> Tensor:
        x = normal(16, 64, seed=seed)
        return nn.functional.mse_loss(model(x), x.roll(1, 1) + normal(16, 64, seed=seed + 1))

    def checked_hold(self: OpenExchanges, exchange: Exchange) -> None:
        held.append([index for each in {*self._holding, exchange} for index in each.projections])
        hold(self, exchange)

    hold, held = OpenExchanges.hold, list[list[int]]()
    monkeypatch.setattr(OpenExchanges, "hold", checked_hold)
    swarm = MemorySwarm(
        tmp_path, peer.Run("projected", rounds=3, round_seconds=10, exchange=peer.ExchangeConfig(rank=RANK))
    )
    for name in ("ann", "ben", "cat", "dan"):
        script = Script(swarm, name, max_upload="100kbit")  # Equal uploads make the peers take turns in a fixed cycle.
        torch.manual_seed(0)
        script.model = nn.Sequential(*(nn.Linear(*each) for each in [(64, 128), (128, 128), (128, 128), (128, 64)]))
        script.loss_of = loss_of
        script.lr = 1e-3
    assert all((await swarm.end()).values())
    assert max(map(len, held)) > 1 and all(len(set(each)) == len(each) for each in held)
    exchanges = swarm.events("ann", "exchange")
    assert sum(each["projections"] for each in exchanges) > 20 and not exchanges[-1]["projections"]
