"""Streaming text generation."""

import itertools
import logging
from collections.abc import Generator, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from transformers import TopPLogitsWarper

from peer.lm.models.configs import quiet_transformers
from peer.lm.models.tokenizer import Tokenizer

INCOMPLETE = "\N{REPLACEMENT CHARACTER}"
"""The character that an incomplete UTF-8 sequence decodes to."""

logger = logging.getLogger(__name__)


def generate_text(
    model: nn.Module,
    tokenizer: Tokenizer,
    prompt: str,
    context: int,
    tokens: int,
    temperature: float = 1.0,
    top_p: float = 1.0,
    seed: int = 0,
) -> Generator[str]:
    """Generate a completion of a prompt, yielding the text incrementally.

    Each yielded piece consists of whole characters. Generation stops at the end of the text or of the answer.

    Args:
        model: A causal language model.
        tokenizer: The model's tokenizer. If `tokenizer.chat` is set, the prompt is treated as a user message.
        prompt: The text to complete. If the prompt is empty, the model generates a new document.
        context: Context length in tokens. Must be at least 2. When the context is full, the older half of the tokens is
            dropped.
        tokens: Maximum number of new tokens.
        temperature: Sampling temperature. A value of 0 selects greedy decoding.
        top_p: Nucleus sampling threshold.
        seed: Sampling seed.
    """
    stop_ids = tokenizer.stop_ids
    # A chat template adds the BOS token itself.
    encoded = tokenizer.encode(tokenizer.chat.prompt(prompt)) if tokenizer.chat else tokenizer.encode_beginning(prompt)
    ids = encoded.tolist() or [tokenizer.end_of_text]
    if len(ids) >= context:
        logger.info(f"the prompt exceeds the context length of {context:,} tokens; keeping the last {context // 2:,}")
        ids = ids[-(context // 2) :]
    generator = torch.Generator().manual_seed(seed)
    nucleus: Any = TopPLogitsWarper(top_p)
    shown = len(tokenizer.decode(ids, skip_special=True).rstrip(INCOMPLETE))
    for padded in itertools.islice(_next_logits(model, ids, context), tokens):
        logits = padded[:, : tokenizer.vocabulary_size].cpu().double()
        if temperature > 0:
            token = int(nucleus(None, logits / temperature).softmax(-1).multinomial(1, generator=generator))
        else:
            token = int(logits.argmax())
        if token in stop_ids:
            return
        ids.append(token)
        if piece := tokenizer.decode(ids, skip_special=True).rstrip(INCOMPLETE)[shown:]:
            shown += len(piece)
            yield piece


@torch.no_grad()
def _next_logits(model: nn.Module, ids: list[int], context: int) -> Iterator[Tensor]:
    """Yield next-token logits of shape (1, vocabulary). The caller appends one id to ``ids`` after each yield."""
    start = 0
    cache = dict[str, Any]()
    device = next(model.eval().parameters()).device
    while True:
        if len(ids) - start >= context:
            start, cache = len(ids) - context // 2, {}
        inputs = torch.tensor([ids[-1:] if cache else ids[start:]], device=device)
        with quiet_transformers():
            output = model(input_ids=inputs, use_cache=True, logits_to_keep=1, **cache)
        # The name of the cache depends on the version of transformers.
        cache = {name: value for name, value in output.items() if name in ("cache", "past_key_values")}
        yield output.logits[:, -1]
