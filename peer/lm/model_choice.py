"""Compares the presets for a given swarm and duration, and recommends one.

The rival of a swarm is its best machine, training alone with the preset that suits that machine. A swarm that only
overtrains a small model is worth little against it, however well its peers mix.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import pairwise
from statistics import fmean

import torch

from peer.averaging.delta import SlicedModel
from peer.errors import ConfigError
from peer.lm.device import Backend
from peer.lm.machines import MachineGroup, online_share
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm
from peer.lm.planning import machine_of
from peer.lm.scaling_laws import LAWS, ModelSize, ScalingLaw, compute_saving, is_extrapolated
from peer.lm.training.gpu_memory import DESKTOP_BYTES
from peer.lm.training.host_memory import missing_gpu_bytes
from peer.replica.state import shapes_of
from peer.run.forecast import Machine, estimate_speedup

PRESETS = ("gpt-10m", "gpt-125m", "gpt-350m", "gpt-720m")
"""The presets that share a recipe and a tokenizer. Their losses are predicted as if they also shared a corpus."""

PUBLISHED = {
    "HuggingFaceTB/SmolLM2-135M": (ModelSize(135e6, 28e6), 2e12),
    "HuggingFaceTB/SmolLM2-360M": (ModelSize(362e6, 47e6), 4e12),
}
"""Open models of the presets' sizes, with their numbers of training tokens (arXiv:2502.02737)."""

MIN_WORTH = 1.5
"""A swarm that may be worth fewer machines than this is not worth organizing."""

MIN_SAVING = 2.0
"""A run is far too long for its model if a larger preset would need this many times less compute."""


@dataclass(frozen=True)
class Preset:
    """A preset's run, with what is needed to predict its speed and its loss."""

    run: Manifest
    size: ModelSize
    sliced: SlicedModel

    @staticmethod
    @cache
    def load(name: str) -> Preset:
        """Return the preset with a name in `PRESETS`."""
        run = Manifest.preset(name)
        sliced = SlicedModel(shapes_of(causal_lm.trained_parameters(run.build_on_meta())), run.exchange.codec)
        return Preset(run, ModelSize(sum(sliced.sizes.values()), run.shape.vocabulary * run.shape.width), sliced)

    def fits(self, group: MachineGroup) -> bool:
        """Return whether a machine can train this preset, if necessary with offloading."""
        return not (group.memory_bytes and _missing_bytes(self.run.model, group.memory_bytes))

    def machine(self, group: MachineGroup, online: float = 0.0) -> Machine:
        """Return how fast a group trains and exchanges this preset while it is online (see `machine_of`)."""
        return machine_of(group, self.sliced, self.run.tokens_per_step, online)


@cache
def _missing_bytes(name: str, memory_bytes: int) -> int:
    backend = Backend(torch.device("cuda"), torch.bfloat16)
    return missing_gpu_bytes(Preset.load(name).run, backend, memory_bytes - DESKTOP_BYTES)


@dataclass(frozen=True)
class Option:
    """What a swarm would achieve with one preset. `losses` and `worth` have one value for each of the `LAWS`.

    Attributes:
        peers: Number of machines on which the preset fits. The others do not take part.
        online_s: Time during which at least one of them trains.
        tokens: Number of tokens that they train on.
        sweeps: The lowest and the highest number of times that one of them exchanges the whole model.
        losses: The predicted loss, which accounts for imperfect mixing.
        worth: The time that the best machine would need for that loss, in multiples of the run's duration.
    """

    preset: Preset
    peers: int
    online_s: float
    tokens: float
    sweeps: tuple[float, float]
    losses: tuple[float, ...]
    worth: tuple[float, ...]

    @property
    def is_extrapolated(self) -> bool:
        """Whether the run lies outside the range of the scaling laws."""
        return is_extrapolated(self.preset.size, self.tokens)


@dataclass(frozen=True)
class Choice:
    """The options of a swarm.

    Attributes:
        options: One for each preset that fits on at least one machine.
        alone: The best option of the best machine on its own.
    """

    options: Sequence[Option]
    alone: Option

    @property
    def best(self) -> Option:
        """The option with the lowest loss, averaged over the laws."""
        return _best(self.options)

    @property
    def is_one_machine_better(self) -> bool:
        """Whether the swarm may gain too little over its best machine."""
        return min(self.best.worth) < MIN_WORTH

    @property
    def better_published(self) -> str | None:
        """The smallest published model that both laws expect to be better than `best`, and that is hardly larger."""
        for name, (size, tokens) in PUBLISHED.items():
            is_better = all(law.loss(size, tokens) < loss for law, loss in zip(LAWS, self.best.losses, strict=True))
            if is_better and size.parameters < 1.1 * self.best.preset.size.parameters:
                return name
        return None


def choose_model(groups: Sequence[MachineGroup], seconds: float, in_shifts: bool = False) -> Choice:
    """Compare the presets for machines that train for `seconds` of calendar time.

    The hours of machines that are online for part of the day overlap as much as possible, as in the evening. With
    `in_shifts`, they are spread evenly over the day instead.

    Raises:
        ConfigError: If no preset fits on any machine.
    """
    if not (options := _options(groups, groups, seconds, in_shifts)):
        raise ConfigError("no preset fits on these GPUs; add a GPU with more memory")
    alone = [option for each in groups for option in _options([each.one], groups, seconds, in_shifts)]
    return Choice(options, _best(alone))


def larger_preset(name: str, tokens: float) -> tuple[str, float] | None:
    """Return the preset that would best reach the loss of a far too long run, and how many times sooner, or None."""
    if name not in PRESETS[:-1]:
        return None
    size = Preset.load(name).size
    larger = PRESETS[PRESETS.index(name) + 1 :]
    savings = {each: compute_saving(size, tokens, Preset.load(each).size) for each in larger}
    best = max(savings, key=savings.__getitem__)
    return (best, savings[best]) if savings[best] >= MIN_SAVING else None


def _best(options: Sequence[Option]) -> Option:
    return min(options, key=lambda each: fmean(each.losses))


def _options(
    groups: Sequence[MachineGroup], rivals: Sequence[MachineGroup], seconds: float, in_shifts: bool
) -> list[Option]:
    options = []
    for preset in map(Preset.load, PRESETS):
        if not (members := [each for each in groups if preset.fits(each)]):
            continue
        parts = [_typical_shift(preset, members)] if in_shifts else _parts_of_day(preset, members)
        useful_tokens = sum(each.useful_tokens(seconds) for each in parts)
        losses = tuple(law.loss(preset.size, useful_tokens) for law in LAWS)
        sweeps = [each.online * seconds / preset.machine(each).sweep_s for each in members]
        option = Option(
            preset=preset,
            peers=sum(each.count for each in members),
            online_s=seconds * online_share(members, in_shifts),
            tokens=seconds * sum(part.share * each.count * each.speed for part in parts for each in part.machines),
            sweeps=(min(sweeps), max(sweeps)),
            losses=losses,
            worth=tuple(_seconds_alone(rivals, law, loss) / seconds for law, loss in zip(LAWS, losses, strict=True)),
        )
        options.append(option)
    return options


@dataclass(frozen=True)
class _Shift:
    """Machines that train together for a `share` of each day, and that are all online for the fraction `online`."""

    machines: Sequence[Machine]
    share: float
    online: float

    def useful_tokens(self, seconds: float) -> float:
        """Return the tokens with which one machine would gain as much, in a run of `seconds` of calendar time."""
        fastest = max(each.speed for each in self.machines)
        return self.share * seconds * fastest * estimate_speedup(self.machines, self.online * seconds)


def _parts_of_day(preset: Preset, groups: Sequence[MachineGroup]) -> list[_Shift]:
    """Split the day into parts with the same members, given that their hours overlap as much as possible."""
    online = online_share(groups, in_shifts=False)
    return [
        _Shift([preset.machine(each, online) for each in groups if each.online >= end], end - start, end)
        for start, end in pairwise([0.0, *sorted({each.online for each in groups})])
    ]


def _typical_shift(preset: Preset, groups: Sequence[MachineGroup]) -> _Shift:
    """Return the mean membership of machines that take turns."""
    online = online_share(groups, in_shifts=True)
    machines = [(preset.machine(each, online), each.online / online) for each in groups]
    return _Shift([replace(each, count=share * each.count) for each, share in machines], online, online)


def _seconds_alone(groups: Sequence[MachineGroup], law: ScalingLaw, loss: float) -> float:
    """Return the shortest calendar time in which any of the machines reaches a loss with any preset that fits."""
    return min(
        (
            law.tokens_for(preset.size, loss) / (group.online * preset.machine(group).speed)
            for preset in map(Preset.load, PRESETS)
            for group in groups
            if preset.fits(group)
        ),
        default=math.inf,
    )
