"""A noisy quadratic, and a small neural network. Their optimum is known, so any model can be judged from outside."""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import lru_cache

import torch
from torch import Tensor, nn

Model = Mapping[str, Tensor]

SIZE = 64
"""Number of elements in each tensor. Each tensor is a slice of its own."""

LR = 0.05
MIN_LOSS = 0.2

FRIEND_ELEMENTS, FRIEND_OFFSET = 16, 1.8
"""The optimum of the friend with other data differs by this much in the last elements of each tensor."""

BUFFER = "running_var"

LEAST_TRAINED = 1e-4
"""A model counts as trained by at least this fraction of its norm. Float32 cannot resolve a few percent of less."""

FEATURES, BATCH, NETWORK_LR = 8, 16, 0.005


@dataclass(frozen=True)
class Task:
    """What the peers train. A peer is identified by its index.

    Attributes:
        seed: Determines the initial weights and the optimum.
        peers: Number of peers.
        tensors: Number of trainable tensors.
        moving: Number of trainable tensors whose gradient is not zero.
        norm: Size of an initial weight. Training moves a weight by about 1, so a large value models fine-tuning.
        noise: Size of the gradient noise.
        heterogeneity: Distance of each peer's own optimum from the common one.
        same_init: Whether all peers start from the same tensors.
        has_frozen: Whether the model also has a frozen parameter.
        variance: Size of the running variances in the model, which has none if this is 0.
        friend: The peer whose data is unlike that of all others, if there is one. Any mixture is a good model, so
            `loss` and `progress` ignore the elements on which they disagree.
    """

    seed: int
    peers: int
    tensors: int
    moving: int
    norm: float
    noise: float
    heterogeneity: float
    same_init: bool
    has_frozen: bool
    variance: float = 0.0
    friend: int | None = None

    @property
    def averaged(self) -> list[str]:
        """The names of the tensors that are averaged."""
        return [f"w{index}" for index in range(self.tensors)] + [BUFFER] * bool(self.variance)

    def build_model(self, peer: int) -> nn.ParameterDict:
        """Return a peer's untrained model."""
        tensors = self._initial(peer).items()
        model = nn.ParameterDict({name: nn.Parameter(each.clone(), name != "frozen") for name, each in tensors})
        if self.variance:
            model.register_buffer(BUFFER, torch.ones(SIZE))
        return model

    def create_optimizer(self, model: nn.ParameterDict, momentum: float) -> torch.optim.Optimizer:
        """Return the inner optimizer."""
        trained = [each for each in model.values() if each.requires_grad]
        return torch.optim.SGD(trained, lr=LR * (1 - momentum), momentum=momentum)

    def backward(self, model: nn.ParameterDict, peer: int, generator: torch.Generator, size: float) -> float:
        """Set the gradients of one batch, and return its loss.

        The gradient is a sum over the batch, whose `size` is relative to the largest one. Its signal therefore grows
        faster than its noise, and equal work gives an equally good model, however it is divided into steps.
        """
        errors = self._errors(dict(model.items()), self._optimum(peer))
        gradients = size * errors + math.sqrt(size) * self.noise * torch.randn(errors.shape, generator=generator)
        for index in range(self.tensors):
            model[f"w{index}"].grad = gradients[index] if index < self.moving else torch.zeros(SIZE)
        if self.variance:
            model.get_buffer(BUFFER).lerp_(self.variance * (0.5 + torch.rand(SIZE, generator=generator)), 0.3)
        return MIN_LOSS + float(errors.square().mean())

    def eval_fn(self, model: nn.ParameterDict, peer: int | None) -> Callable[[], float]:
        """Return the validation loss on a peer's own data, or on the data of all peers if `peer` is None."""
        return lambda: MIN_LOSS + float(self._errors(dict(model.items()), self._optimum(peer)).square().mean())

    def loss(self, model: Model) -> float:
        """Return the loss on the data of all peers."""
        return MIN_LOSS + self._measure_error(model)

    def progress(self, model: Model) -> float:
        """Return the fraction of the way to the optimum that a model has covered: about 0 at first, and at most 1."""
        return 1 - math.sqrt(self._measure_error(model))

    def divergence(self, one: Model, other: Model) -> float:
        """Return the distance between the parameters of two models, relative to the distance trained.

        Frozen parameters are included. If the relative distance between the buffers is larger, it is returned instead.
        """
        trained = max(min(_distance(each, self._initial(peer)) for peer in range(self.peers)) for each in (one, other))
        norm = math.hypot(
            *(float(each.detach().norm()) for name, each in one.items() if name not in (BUFFER, "frozen"))
        )
        buffers = float(one[BUFFER].dist(other[BUFFER]) / one[BUFFER].norm()) if self.variance else 0.0
        return max(_distance(one, other) / max(trained, LEAST_TRAINED * norm, 1e-3), buffers)

    def _measure_error(self, model: Model) -> float:
        errors = self._errors(model, self._optimum(None))
        return float((errors if self.friend is None else errors[:, :-FRIEND_ELEMENTS]).square().mean())

    def _errors(self, model: Model, optimum: Tensor) -> Tensor:
        return torch.stack([model[f"w{index}"].detach() for index in range(self.moving)]) - optimum

    def _optimum(self, peer: int | None) -> Tensor:
        rows = self.norm * _normal(self.seed, 0) + _normal(self.seed, 1)
        if peer is not None:
            rows += self.heterogeneity * _normal(self.seed, 100 + peer)
        if peer is not None and peer == self.friend:
            rows[:, -FRIEND_ELEMENTS:] += FRIEND_OFFSET
        return rows[: self.moving]

    def _initial(self, peer: int) -> dict[str, Tensor]:
        rows = self.norm * _normal(self.seed, 0)
        if not self.same_init:
            rows += 0.3 * _normal(self.seed, 200 + peer)
        frozen = {"frozen": rows[-1]} if self.has_frozen else {}
        return {f"w{index}": rows[index] for index in range(self.tensors)} | frozen


class NetworkTask(Task):
    """Four tensors are the two layers of a network, which imitates a noisy teacher with AdamW.

    The teacher has the weights of the optimum. Errors are those of the outputs, relative to an untrained model's.
    """

    def create_optimizer(self, model: nn.ParameterDict, momentum: float) -> torch.optim.Optimizer:
        return torch.optim.AdamW(model.values(), lr=NETWORK_LR, betas=(momentum, 0.999))

    def backward(self, model: nn.ParameterDict, peer: int, generator: torch.Generator, size: float) -> float:
        inputs, noise = torch.randn(2, BATCH, FEATURES, generator=generator)
        rows = torch.stack([model[f"w{index}"] for index in range(self.tensors)])
        errors = _predict(rows, inputs) - _predict(self._optimum(peer), inputs)
        torch.autograd.backward((errors + self.noise * noise).square().mean())
        return MIN_LOSS + self._measure_error(dict(model.items()))

    def _errors(self, model: Model, optimum: Tensor) -> Tensor:
        rows = torch.stack([model[f"w{index}"].detach() for index in range(self.tensors)])
        inputs = _normal(self.seed, 2).view(-1, FEATURES)
        targets = _predict(optimum, inputs)
        untrained = _predict(self.norm * _normal(self.seed, 0)[: self.tensors], inputs) - targets
        return (_predict(rows, inputs) - targets) / untrained.square().mean().sqrt()


def _predict(rows: Tensor, inputs: Tensor) -> Tensor:
    first, second = rows.view(2, -1, FEATURES)
    return torch.div(torch.tanh(inputs @ first.T / FEATURES**0.5) @ second, len(second) ** 0.5)


@lru_cache(maxsize=64)
def _normal(seed: int, stream: int) -> Tensor:
    """Return 8 random rows, each with a root mean square of 1."""
    rows = torch.randn(8, SIZE, generator=torch.Generator().manual_seed(1000 * seed + stream))
    return rows / rows.square().mean(1, keepdim=True).sqrt()


def _distance(one: Model, other: Model) -> float:
    return math.hypot(*(float(torch.dist(one[name], other[name])) for name in one if name != BUFFER))
