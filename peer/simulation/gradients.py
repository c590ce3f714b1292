"""Losses and gradients of several copies of a small language model, computed with little Python overhead."""

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor
from torch.func import functional_call, vmap
from torch.fx.experimental.proxy_tensor import make_fx
from torch.nn.attention import SDPBackend, sdpa_kernel

from peer.lm.models import causal_lm
from peer.lm.models.loss import causal_attention, is_plain_decoder
from peer.replica.state import Tensors
from peer.simulation.stacked_decoder import StackedDecoder, is_supported

EAGER_CALLS = 64
"""Number of eager calls with one batch shape before it is traced. Tracing takes about as long as this many calls."""

MAX_TRACED_PARAMETERS = 2**21
"""Size of the largest model that is traced. In larger models, the arithmetic takes longer than the Python code."""

Gradients = tuple[Tensor, list[Tensor | None]]
"""The losses and the gradient of each parameter, or None for a parameter that does not affect the loss."""


class BatchedGradients:
    """Computes the gradients of several peers in one forward and backward pass.

    With a tiny model, half of the time of an eager pass is spent in transformers, `vmap` and autograd. Passes with a
    frequent batch shape are therefore traced into a flat sequence of the same operators. Architectures whose control
    flow may depend on the data always run eagerly. The presets' architecture needs no trace, because it has its own
    implementation in `peer.simulation.stacked_decoder`.

    Args:
        model: The architecture. Its own weights are not used.
        eager_calls: Number of calls with one batch shape before that shape is traced.

    Attributes:
        traces: The traced passes, keyed by batch shape.
    """

    def __init__(self, model: Any, eager_calls: int = EAGER_CALLS) -> None:
        self._model = model
        self._eager_calls = eager_calls
        self._names = list(causal_lm.trained_parameters(model))
        self._can_trace = is_plain_decoder(model) and model.num_parameters() <= MAX_TRACED_PARAMETERS
        self._is_stacked = self._can_trace and is_supported(model)
        self._calls = Counter[torch.Size]()
        self.traces: dict[torch.Size, Callable[[list[Tensor], Tensor], Gradients]] = {}

    @torch.no_grad()
    def __call__(self, peers: Sequence[Tensors], windows: Tensor) -> list[float]:
        """Set the `grad` attribute of each peer's parameters, and return each peer's loss.

        Args:
            peers: The trainable parameters of each peer.
            windows: Token ids of shape (peers, batch, sequence_length + 1).
        """
        copies = [[peer[name] for peer in peers] for name in self._names]
        if self._is_stacked:
            return self._run_stacked(dict(zip(self._names, copies, strict=True)), windows)
        weights = [torch.stack(each) if len(peers) > 1 else each[0].detach() for each in copies]
        if self._can_trace and self._calls[windows.shape] == self._eager_calls:
            self._trace(weights, windows)
        self._calls[windows.shape] += 1
        losses, gradients = self.traces.get(windows.shape, self._differentiate)(weights, windows)
        for parameters, gradient in zip(copies, gradients, strict=True):
            parts = [gradient] * len(peers) if gradient is None or len(peers) == 1 else gradient.unbind()
            for parameter, part in zip(parameters, parts, strict=True):
                parameter.grad = part
        return losses.tolist()

    def _run_stacked(self, copies: dict[str, list[Tensor]], windows: Tensor) -> list[float]:
        weights = {name: torch.stack(parameters) for name, parameters in copies.items()}
        losses, gradients = StackedDecoder(self._model, weights, windows).differentiate()
        for name, parameters in copies.items():
            for parameter, gradient in zip(parameters, gradients[name].unbind(), strict=True):
                parameter.grad = gradient
        return losses.tolist()

    def _trace(self, weights: list[Tensor], windows: Tensor) -> None:
        try:
            traced = make_fx(lambda weights, windows: self._differentiate(weights, windows))(weights, windows)
        except RuntimeError:  # The model reads the value of a tensor, as dynamic RoPE scaling does.
            self._can_trace = False
            return
        for node in traced.graph.find_nodes(op="call_function", target=torch.ops.aten.detach.default):
            node.replace_all_uses_with(node.args[0])
        traced.graph.eliminate_dead_code()
        traced.recompile()
        self.traces[windows.shape] = traced

    def _differentiate(self, weights: list[Tensor], windows: Tensor) -> Gradients:
        """Run one eager pass. With several peers, weights and gradients have a leading peer dimension."""
        weights = [weight.detach().requires_grad_() for weight in weights]
        with torch.enable_grad(), ExitStack() as contexts:
            if is_plain_decoder(self._model):
                contexts.enter_context(causal_attention(self._model.config, windows.shape[-1] - 1))
            if len(windows) == 1:
                losses = self._loss(weights, windows[0])[None]
            else:
                # The fused attention kernels have no `vmap` batching rules on some devices.
                contexts.enter_context(sdpa_kernel(SDPBackend.MATH))
                losses = vmap(self._loss)(weights, windows)
            gradients = torch.autograd.grad(losses.sum(), weights, allow_unused=True)
        # Fused optimizers require gradients to have the memory layout of their parameters.
        return losses.detach(), [None if each is None else each.contiguous() for each in gradients]

    def _loss(self, weights: list[Tensor], windows: Tensor) -> Tensor:
        named = dict(zip(self._names, weights, strict=True))
        return causal_lm.loss(
            lambda **inputs: functional_call(self._model, named, (), inputs), windows[:, :-1], windows[:, 1:]
        )
