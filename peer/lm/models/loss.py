"""A faster and more memory-efficient version of `peer.lm.models.causal_lm.loss` for supported architectures.

The first optimization applies to causal attention. By default, transformers checks every batch for packed sequences. In
eager mode, this check forces a host synchronization. Under ``torch.compile``, the check results in an explicit mask,
which prevents the use of FlashAttention. Plain-text batches have neither padding nor position ids, so this module calls
attention with ``is_causal=True`` instead of a mask.

The second optimization is a chunked cross-entropy. In a small model, the logits of a batch take more memory than all
other activations combined. The logits and their gradients are therefore computed for one chunk of tokens at a time,
which avoids both storing and recomputing the logits.

Packed conversations are kept apart by position ids only in `PLAIN_DECODERS`. The recurrent layers of hybrid models
ignore position ids, so every other model gets each conversation in a row of its own.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from peer.lm.models import causal_lm, layers
from peer.lm.models.packing import IGNORE_INDEX, PADDING_ID

PLAIN_DECODERS = ("gpt2", "gpt_neox", "llama", "ministral3", "mistral", "phi3", "qwen2", "qwen3")
"""Model types that support all optimizations.

In these models, tokens interact only through attention, whose mask encodes only causality, a sliding window and the
boundaries of packed sequences.
"""

PLAIN_HEADS = (*PLAIN_DECODERS, "gemma2", "gemma3_text", "gemma4_text", "nemotron_h", "qwen3_5_text")
"""Model types that support the chunked cross-entropy. All other model types compute their own logits.

In these models, the logits are the product of the final hidden states and a single matrix, with no bias or scaling.
They may be soft-capped.
"""

MAX_PADDING = 0.5
"""Maximum amount of padding in a batch of unpacked conversations, relative to the number of their tokens."""

CHUNK_LOGITS = 2**26
"""Maximum number of logits in a chunk. With the GPT-2 vocabulary, this limit results in chunks of 1,024 tokens."""

_UNMASKED = "unmasked_causal"


class NextTokenLoss:
    """Mean cross-entropy of a model's next-token predictions.

    As in TRL, the training loss of a mixture of experts includes its load-balancing loss, weighted as its config
    specifies. A loss that is computed without gradients does not include it.

    Args:
        model: A causal language model from transformers.
        compiled: Whether to use ``torch.compile``. The loop over chunks is not compiled, to avoid unrolling it.
    """

    def __init__(self, model: nn.Module, compiled: bool = False) -> None:
        self.compiled = compiled
        self._model: Any = model
        self._balancing_weight = _balancing_weight(model)
        functions: list[Callable[..., Any]] = [causal_lm.loss, _hidden_states, _chunk_gradients]
        self._loss, self._hidden_states, self._chunk_gradients = (
            torch.compile(function) if compiled else function for function in functions
        )

    def __call__(self, inputs: Tensor, targets: Tensor, positions: Tensor | None = None) -> Any:
        """Return the mean loss over the labeled targets as a float32 scalar tensor.

        Args:
            inputs: Token ids of shape (batch, length).
            targets: The token id that follows each input. If ``positions`` is given, targets equal to `IGNORE_INDEX`
                are ignored.
            positions: Position ids of packed sequences. The ids restart at 0 for each sequence, and tokens attend only
                to tokens of the same sequence.
        """
        if positions is None:
            return self._text_loss(inputs, targets)
        if is_plain_decoder(self._model):
            return self._labeled_loss(self._hidden_states(self._model, inputs, positions), targets)
        batches = _unpack(inputs, targets, positions)
        total = sum(self._padded_loss(x, y, mask) * (y != IGNORE_INDEX).sum() for x, y, mask in batches)
        return total / (targets != IGNORE_INDEX).sum()

    def _text_loss(self, inputs: Tensor, targets: Tensor) -> Any:
        if self._balancing_weight and torch.is_grad_enabled():
            return self._balanced_loss(inputs, targets)
        if not _has_plain_head(self._model):
            return self._loss(self._model, inputs, targets)
        is_plain = is_plain_decoder(self._model)
        with causal_attention(self._model.config, inputs.shape[1]) if is_plain else nullcontext():
            if inputs.numel() <= chunk_tokens(len(self._model.get_output_embeddings().weight)):
                return self._loss(self._model, inputs, targets)
            hidden = self._hidden_states(self._model, inputs)
        return self._chunked_loss(hidden, targets.flatten())

    def _padded_loss(self, inputs: Tensor, targets: Tensor, mask: Tensor) -> Any:
        """Return the loss of right-padded sequences. It is never compiled, because the shapes vary.

        Padding cannot affect the earlier tokens of a causal model, so only the load-balancing loss needs the mask.
        """
        if self._balancing_weight and torch.is_grad_enabled():
            return self._balanced_loss(inputs, targets, mask)
        if _has_plain_head(self._model):
            return self._labeled_loss(_hidden_states(self._model, inputs), targets)
        return causal_lm.loss(self._model, inputs, targets)

    def _balanced_loss(self, inputs: Tensor, targets: Tensor, mask: Tensor | None = None) -> Any:
        output = self._model(input_ids=inputs, attention_mask=mask, use_cache=False, output_router_logits=True)
        loss = functional.cross_entropy(output.logits.float().flatten(0, 1), targets.flatten())
        return loss + self._balancing_weight * output.aux_loss

    def _labeled_loss(self, hidden: Tensor, targets: Tensor) -> Any:
        labeled = targets != IGNORE_INDEX
        return self._chunked_loss(hidden[labeled.flatten()], targets[labeled])

    def _chunked_loss(self, hidden: Tensor, targets: Tensor) -> Any:
        head = self._model.get_output_embeddings().weight  # (vocabulary, width)
        rows = chunk_tokens(len(head))
        is_gemma = self._model.config.model_type.startswith("gemma")
        cap = self._model.config.final_logit_softcapping if is_gemma else None
        if torch.is_grad_enabled():
            return _ChunkedCrossEntropy.apply(hidden, head, targets, rows, partial(self._chunk_gradients, cap=cap))
        chunks = zip(torch.split(hidden, rows), torch.split(targets, rows), strict=True)
        losses = (functional.cross_entropy(_logits(x, head, cap).float(), y, reduction="sum") for x, y in chunks)
        return sum(losses) / len(targets)


def chunk_tokens(vocabulary: int) -> int:
    """Return the number of tokens whose logits are computed at a time."""
    return 1 << (max(1, CHUNK_LOGITS // vocabulary).bit_length() - 1)


@contextmanager
def causal_attention(config: Any, length: int) -> Iterator[None]:
    """Temporarily switch to scaled dot product attention (SDPA) without an attention mask.

    SDPA is registered under a custom name so that transformers does not build a mask. The original implementation is
    restored afterwards, because generation requires the mask.
    """
    from transformers import AttentionInterface
    from transformers.integrations.sdpa_attention import sdpa_attention_forward

    window = getattr(config, "sliding_window", None) or length
    if config._attn_implementation != "sdpa" or window < length or not getattr(config, "is_causal", True):
        yield
        return
    AttentionInterface.register(_UNMASKED, sdpa_attention_forward)
    config._attn_implementation = _UNMASKED
    try:
        yield
    finally:
        config._attn_implementation = "sdpa"


def _hidden_states(model: Any, inputs: Tensor, positions: Tensor | None = None) -> Any:
    output = model.base_model(input_ids=inputs, position_ids=positions, use_cache=False)
    return output.last_hidden_state.flatten(0, 1)  # (tokens, width)


def _balancing_weight(model: Any) -> float:
    """Return the weight of a model's load-balancing loss, or 0 if it has none."""
    config = getattr(model, "config", None)
    if not (hasattr(config, "output_router_logits") and layers.count_expert_parameters(model)):
        return 0.0
    return getattr(config, "router_aux_loss_coef", None) or 0.0


def _unpack(inputs: Tensor, targets: Tensor, positions: Tensor) -> Iterator[tuple[Tensor, Tensor, Tensor]]:
    """Yield the inputs, targets and attention masks of right-padded batches with one packed sequence per row.

    Sequences of similar length share a batch, so that the padding stays within `MAX_PADDING`.
    """
    inputs, targets = inputs.flatten(), targets.flatten()
    is_used = ((inputs != PADDING_ID) | (targets != IGNORE_INDEX)).tolist()
    starts = torch.nonzero(positions.flatten() == 0).flatten().tolist()
    spans = []
    for start, end in pairwise([*starts, len(inputs)]):
        while end > start + 1 and not is_used[end - 1]:  # Drop the padding at the end of a window.
            end -= 1
        spans.append((end - start, start))
    groups: list[list[tuple[int, int]]] = []
    for span in sorted(spans, reverse=True):
        joined = [length for length, _ in (*groups[-1], span)] if groups else []
        if joined and joined[0] * len(joined) <= (1 + MAX_PADDING) * sum(joined):
            groups[-1].append(span)
        else:
            groups.append([span])
    for group in groups:
        lengths, firsts = torch.tensor(group, device=inputs.device).T[..., None]  # (sequences, 1) each
        offsets = torch.arange(group[0][0], device=inputs.device)
        mask = offsets < lengths
        index = torch.where(mask, firsts + offsets, firsts)
        labels = torch.where(mask, targets[index], IGNORE_INDEX)
        if bool((labels != IGNORE_INDEX).any()):
            yield inputs[index], labels, mask.long()


def _logits(hidden: Tensor, head: Tensor, cap: float | None) -> Tensor:
    logits = hidden @ head.T
    return logits if cap is None else logits.div_(cap).tanh_().mul_(cap)


def _chunk_gradients(hidden: Tensor, head: Tensor, targets: Tensor, cap: float | None) -> tuple[Tensor, Tensor]:
    """Return the summed loss of a chunk and its gradient with respect to ``hidden @ head.T``.

    If ``cap`` is given, the logits are soft-capped to cap × tanh(logits / cap).
    """
    logits = _logits(hidden, head, cap)
    log_probabilities = torch.log_softmax(logits, dim=1, dtype=torch.float32)
    slope = None if cap is None else logits.div_(cap).square_().neg_().add_(1)  # 1 - tanh²
    del logits
    loss = functional.nll_loss(log_probabilities, targets, reduction="sum")
    grad_logits = log_probabilities.exp_()
    # The compiler can fuse a comparison with the softmax, but it cannot fuse a scatter operation.
    if torch.compiler.is_compiling():
        grad_logits = grad_logits - (torch.arange(len(head), device=head.device) == targets[:, None]).float()
    else:
        grad_logits.scatter_add_(1, targets[:, None], grad_logits.new_full((len(targets), 1), -1))
    return loss, (grad_logits if slope is None else grad_logits.mul_(slope)).to(head.dtype)


def _add_product_(total: Tensor, left: Tensor, right: Tensor) -> None:
    """Add a matrix product to a float32 sum. In float32, this needs no temporary matrix and no pass of its own."""
    if left.dtype == total.dtype:
        total.addmm_(left, right)
    else:
        total.add_(left @ right)


class _ChunkedCrossEntropy(torch.autograd.Function):
    """Chunked cross-entropy that computes its gradients during the forward pass.

    The gradients are computed for the summed loss rather than the mean, to avoid underflow in float16.
    """

    @staticmethod
    def forward(ctx: Any, hidden: Tensor, head: Tensor, targets: Tensor, rows: int, chunk_gradients: Any) -> Tensor:
        total, is_frozen = head.new_zeros((), dtype=torch.float32), not head.requires_grad
        grad_hidden, grad_head = total.new_empty(hidden.shape), total.new_zeros(() if is_frozen else head.shape)
        dtype = _autocast_dtype(head)
        hidden, head = hidden.detach().to(dtype), head.detach().to(dtype)
        for first in range(0, len(hidden), rows):
            chunk = slice(first, first + rows)
            loss, grad_logits = chunk_gradients(hidden[chunk], head, targets[chunk])
            total += loss
            grad_hidden[chunk] = grad_logits @ head
            if not is_frozen:
                _add_product_(grad_head, grad_logits.T, hidden[chunk])
            del grad_logits  # Free this gradient before the next chunk's logits are allocated.
        ctx.save_for_backward(grad_hidden, grad_head)
        return total / len(hidden)

    @staticmethod
    def backward(ctx: Any, grad_loss: Tensor) -> tuple[Tensor | None, ...]:
        grad_hidden, grad_head = ctx.saved_tensors
        scale = grad_loss / len(grad_hidden)
        return grad_hidden * scale, grad_head * scale if grad_head.ndim else None, None, None, None


def fuse_rms_norms(model: Any) -> None:
    """Make a model's RMSNorm layers store only their input for the backward pass, as ``torch.compile`` would.

    Without this optimization, RMSNorm layers store float32 intermediate values in eager mode, and autocast makes a
    separate copy of a layer's output for each projection that consumes it.
    """
    if is_plain_decoder(model):
        for module in model.modules():
            if type(module).__name__.endswith("RMSNorm") and hasattr(module, "variance_epsilon"):
                module.forward = partial(_rms_norm, module)


def _rms_norm(module: Any, x: Tensor) -> Any:
    return _RMSNorm.apply(x, module.weight.float(), module.variance_epsilon)


class _RMSNorm(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, epsilon: float) -> Tensor:
        norm: Tensor = torch.linalg.vector_norm(x, dim=-1, keepdim=True, dtype=weight.dtype)
        scale = torch.rsqrt(norm.square() / len(weight) + epsilon)
        ctx.save_for_backward(x, weight, scale)
        return (x * scale).mul_(weight).to(_autocast_dtype(weight))

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        x, weight, scale = ctx.saved_tensors
        normalized = x * scale
        product = grad * normalized
        grad_x = (grad * weight).addcmul_(normalized, (product @ weight)[..., None], value=-1 / len(weight))
        return grad_x.mul_(scale), product.flatten(0, -2).sum(0), None


def is_plain_decoder(model: nn.Module) -> bool:
    """Return whether the model's type is one of `PLAIN_DECODERS`."""
    return getattr(getattr(model, "config", None), "model_type", None) in PLAIN_DECODERS


def _has_plain_head(model: nn.Module) -> bool:
    return getattr(getattr(model, "config", None), "model_type", None) in PLAIN_HEADS


def _autocast_dtype(weight: Tensor) -> torch.dtype:
    device = weight.device.type
    return torch.get_autocast_dtype(device) if torch.is_autocast_enabled(device) else weight.dtype
