"""Fingerprints estimate the true distance between models, whatever form their difference takes."""

import math
from collections.abc import Callable

import pytest
import torch
from torch import Tensor

from peer.errors import ProtocolError
from peer.net.records.summary import StateSummary
from peer.progress.fingerprint import MAX_FROZEN_DISTANCE, Fingerprint
from peer.progress.stage import Stage
from peer.replica.fingerprinting import measure_fingerprint, project_normalized, project_parameters
from peer.replica.state import State, Tensors

SHAPES = {"embedding": (3000, 256), "matrix": (256, 1024), "first_norm": (256,), "second_norm": (256,), "scale": ()}


def random_model(seed: int, std: float = 1.0) -> Tensors:
    generator = torch.Generator().manual_seed(seed)
    return {name: std * torch.randn(shape, generator=generator) for name, shape in SHAPES.items()}


def true_distance(one: Tensors, other: Tensors) -> float:
    return math.hypot(*(float((one[name].double() - other[name].double()).norm()) for name in one))


CHANGES: dict[str, Callable[[Tensors], list[Tensor]]] = {
    "everything": lambda model: list(model.values()),
    "one element": lambda model: [model["embedding"][17, 3]],
    "one column": lambda model: [model["embedding"][:, 5]],
    "one row": lambda model: [model["matrix"][5]],
    "one slice": lambda model: [model["matrix"].view(-1)[::16]],
    "two tensors alike": lambda model: [model["first_norm"], model["second_norm"]],
    "a scalar": lambda model: [model["scale"]],
}


@pytest.mark.parametrize("change", CHANGES)
def test_the_distance_is_estimated_within_a_third(change: str) -> None:
    one, other = random_model(0), random_model(0)
    for part in CHANGES[change](other):
        part.add_(0.1)
    estimate = math.dist(project_parameters(one), project_parameters(other))
    assert estimate == pytest.approx(true_distance(one, other), rel=1 / 3)


@pytest.mark.parametrize(("trained", "apart", "is_same"), [(1e-3, 1e-5, True), (1e-3, 3e-4, False), (1.0, 0.05, False)])
def test_the_yardstick_is_the_distance_trained(trained: float, apart: float, is_same: bool) -> None:
    initial = random_model(0)
    one = {name: initial[name] + each for name, each in random_model(1, trained).items()}
    other = {name: one[name] + each for name, each in random_model(2, apart).items()}
    fingerprints = [Fingerprint(project_parameters(each), project_normalized({})) for each in (one, other)]
    assert fingerprints[0].matches(fingerprints[1], project_parameters(initial)) == is_same


@pytest.mark.parametrize(
    ("change", "is_same"),
    [
        (lambda name, tensor: tensor.bfloat16(), True),
        (lambda name, tensor: tensor.half(), True),
        (lambda name, tensor: tensor.flip(0) if name == "first_norm" else tensor, False),
        (lambda name, tensor: 1.1 * tensor if name == "matrix" else tensor, False),
        (lambda name, tensor: tensor + 0.005 * random_model(1)[name], False),
        (lambda name, tensor: 0 * tensor if name == "scale" else tensor, False),
    ],
)
def test_frozen_tensors_may_differ_only_by_rounding(change: Callable[[str, Tensor], Tensor], is_same: bool) -> None:
    one = random_model(0)
    other = {name: change(name, tensor) for name, tensor in one.items()}
    assert (math.dist(project_normalized(one), project_normalized(other)) <= MAX_FROZEN_DISTANCE) == is_same


def test_a_fingerprint_of_unusual_tensors_survives_the_wire() -> None:
    tensors = {
        "mask": torch.tensor([0.0, -math.inf, torch.finfo().min]),
        "indices": torch.arange(5),
        "flags": torch.tensor([True, False]),
        "empty": torch.empty(0, 3),
        "phases": torch.ones(2, dtype=torch.complex64),
    }
    summary = StateSummary(
        stage=Stage.FINAL, fingerprint=Fingerprint(project_parameters(tensors), project_normalized(tensors))
    )
    assert StateSummary.from_wire(summary.to_wire()) == summary


@pytest.mark.parametrize("values", [[], [0.0] * 65, [math.nan] * 64, [math.inf] * 64])
def test_an_invalid_fingerprint_is_refused(values: list[float]) -> None:
    with pytest.raises(ProtocolError):
        StateSummary.from_wire(StateSummary(fingerprint=Fingerprint(values, [0.0] * 64)).to_wire())


@pytest.mark.parametrize("changed", ["weight", "running_mean"])
def test_a_large_buffer_hides_no_difference(changed: str) -> None:
    initial = {"weight": torch.zeros(64), "running_mean": torch.zeros(64), "running_var": torch.ones(64)}
    trained = {"weight": torch.ones(64), "running_mean": torch.ones(64), "running_var": torch.full((64,), 1e4)}
    one, other = (measure_fingerprint(State(each)) for each in (trained, trained | {changed: 1.1 * trained[changed]}))
    origin = project_parameters(initial)
    assert one.matches(one, origin) and not one.matches(other, origin)
