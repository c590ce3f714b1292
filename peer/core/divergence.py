"""Estimate the divergence between two models from a random sample of their weights.

Both peers in an exchange derive the same sample positions from the exchange id and send each other the weights at these
positions. The sample contains n_t of the N_t weights of tensor t:

    ‖w_a − w_b‖²  ≈  Σ_t (N_t / n_t) Σ_i (a_i − b_i)²            i: positions in tensor t
    divergence    =  √½ ‖w_a − w_b‖ / (½ ‖w_a‖ + ½ ‖w_b‖)

The quantity ½ ‖w_a − w_b‖² is the sample variance of two models around their mean. In a swarm of n peers, the root mean
square divergence over all pairs is √(n / (n − 1)) times the peers' relative distance from the mean model.

The estimate of the squared distance is unbiased. The divergence has a relative standard error of ½ √((κ − 1) / n),
where n is the sample size and κ is the kurtosis of the weight differences. This error is 2% for normally distributed
differences and 3% to 10% for real models (docs/algorithms.md).

`DivergenceMonitor` raises an alarm when the models are too far apart for their average to be useful.
"""

from __future__ import annotations

import hashlib
import math
from collections import deque
from collections.abc import Mapping, Sequence
from statistics import median

import numpy as np
import torch
from numpy.typing import NDArray

from peer.core.state import Read, upload
from peer.errors import ProtocolError

MIN_SAMPLES, MAX_SAMPLES = 128, 1024
"""Bounds on the number of sampled weights, corresponding to a payload of 0.5 to 4 kB in each direction."""

SPARSITY = 1000
"""Ratio of the number of model weights to the number of sampled weights.

The ratio is chosen so that the sample is small compared to the rest of the exchange.
"""

Floats = NDArray[np.float32]


def sample_size(weights: int) -> int:
    """Return the sample size for a model with the given number of weights.

    The actual sample may be larger, because the number of positions in each tensor is rounded up.
    """
    return min(MAX_SAMPLES, max(MIN_SAMPLES, weights // SPARSITY))


class WeightSample:
    """A random sample of weight positions, drawn from each tensor in proportion to its size.

    Both partners use the same seed for an exchange, so they sample the same positions.
    """

    def __init__(self, shapes: Mapping[str, Sequence[int]], seed: bytes) -> None:
        sizes = {name: size for name, shape in shapes.items() if (size := math.prod(shape))}
        total = sum(sizes.values())
        counts = {name: -(-sample_size(total) * size // total) for name, size in sizes.items()}
        self._positions = {name: _positions(seed, name, counts[name], size) for name, size in sizes.items()}
        self._represented = np.concatenate([np.full(counts[name], size / counts[name]) for name, size in sizes.items()])

    def read(self, read: Read) -> Floats:
        """Return the weights at the sampled positions as an array of shape (n,).

        Raises:
            ProtocolError: If a sampled weight is not finite.
        """
        found = [
            read(name, lambda x, at=at: x.reshape(-1)[upload(at, x.device)]).float().cpu()  # type: ignore[misc]
            for name, at in self._positions.items()
        ]
        return self.checked(torch.cat(found).numpy())

    def checked(self, values: Sequence[float] | Floats) -> Floats:
        """Validate a partner's sampled weights and return them as an array of shape (n,).

        Raises:
            ProtocolError: If the number of values is incorrect or any value is not finite.
        """
        if len(values) != len(self._represented):
            raise ProtocolError("malformed", f"received {len(values)} sample values, expected {len(self._represented)}")
        if not np.isfinite(values).all():
            raise ProtocolError("non-finite", "a sample of the weights contains NaN or infinity")
        return np.asarray(values, np.float32)

    def divergence(self, ours: Floats, theirs: Floats) -> float:
        """Return √½ ‖w_a − w_b‖ divided by the mean of ‖w_a‖ and ‖w_b‖."""
        norms = self._norm(ours) + self._norm(theirs)
        return math.sqrt(2) * self._norm(ours.astype(np.float64) - theirs) / norms if norms else 0.0

    def _norm(self, values: NDArray[np.floating]) -> float:
        return math.sqrt(float((self._represented * np.square(values, dtype=np.float64)).sum()))


def _positions(seed: bytes, name: str, count: int, size: int) -> torch.Tensor:
    """Return `count` indices drawn uniformly from [0, `size`). The result is identical on every machine."""
    draws = np.frombuffer(hashlib.shake_256(seed + b"\0" + name.encode()).digest(8 * count), "<u8")
    return torch.from_numpy((draws % size).astype(np.int64))


WINDOW = 8
"""Number of recent exchanges over which the median divergence is computed.

A single estimate has an error of up to 10%, and the divergence varies between partners.
"""

MIN_EXCHANGES = 4
"""Minimum number of exchanges before the alarm can be raised."""

ALARM_ON = 0.3
"""Divergence above which the alarm is raised. See docs/algorithms.md for the derivation."""

ALARM_OFF = 0.8 * ALARM_ON
"""Divergence below which the alarm is cleared."""


class DivergenceMonitor:
    """Raises an alarm if the median divergence of recent exchanges is too high.

    The median is used so that a single outlier cannot trigger the alarm.

    Attributes:
        warning: Advice for the user, or None if the alarm is not active.
    """

    def __init__(self) -> None:
        self.warning: str | None = None
        self._latest: deque[float] = deque(maxlen=WINDOW)

    @property
    def median(self) -> float | None:
        """The median divergence of recent exchanges, or None if no divergence has been recorded."""
        return median(self._latest) if self._latest else None

    def add(self, divergence: float | None) -> bool:
        """Record an exchange's divergence, if measured, and return whether the alarm state changed."""
        if divergence is not None:
            self._latest.append(divergence)
        before, middle = self.warning, self.median or 0.0
        if before is None and middle > ALARM_ON and len(self._latest) >= MIN_EXCHANGES:
            self.warning = _advice(middle)
        elif before is not None and middle < ALARM_OFF:
            self.warning = None
        return self.warning is not before


def _advice(divergence: float) -> str:
    return (
        f"the peers' weights have diverged by {divergence:.0%}, so their average may be unusable. Check 'plan' and "
        "'exchanges' in peer status. Allow more bandwidth (--share, --max-upload), or join with a new --home to "
        "download another peer's state"
    )
