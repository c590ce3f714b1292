#!/usr/bin/env python3
"""Estimate from tensor shapes which models fit on which GPUs. No GPU is required.

README.md in this folder explains the table.
"""

import sys
from argparse import ArgumentParser, Namespace
from dataclasses import replace
from math import prod
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))  # when run as a script

import torch

from benchmarks.harness import Report, log, run_benchmark
from peer.lm.fine_tuning import LORA_LENGTH
from peer.lm.manifest import Manifest
from peer.lm.models.causal_lm import build_on_meta, trained_parameters
from peer.lm.models.lora import LoraConfig
from peer.lm.models.quantization import frozen_bytes
from peer.lm.optim import INNER_OPTIMIZERS
from peer.lm.optim.config import InnerConfig
from peer.lm.training.gpu_memory import DESKTOP_BYTES
from peer.lm.training.placement import SPARE_BYTES, choose_placement, pass_bytes, state_sizes
from peer.replica.state import shapes_of

MODELS = ("gpt-125m", "gpt-350m", "gpt-720m")
CARDS = (8, 12, 16, 24)
"""GPU memory sizes in GiB."""

HOST_BYTES = 2**34
"""CPU memory available for offloading: half of 32 GB."""

_LLAMA = {"model_type": "llama", "num_key_value_heads": 8, "vocab_size": 128256}
_8B = {"hidden_size": 4096, "num_attention_heads": 32, "tie_word_embeddings": False}
_3B = {"hidden_size": 3072, "num_attention_heads": 24, "tie_word_embeddings": True}
_QWEN = {"model_type": "qwen3", "num_key_value_heads": 8, "vocab_size": 151936}
BASES: dict[str, dict[str, Any]] = {
    "llama-3.2-3b": {**_LLAMA, **_3B, "intermediate_size": 8192, "num_hidden_layers": 28},
    "llama-3.1-8b": {**_LLAMA, **_8B, "intermediate_size": 14336, "num_hidden_layers": 32},
    "qwen3-8b": {**_QWEN, **_8B, "intermediate_size": 12288, "num_hidden_layers": 36},
}
"""The shapes of base models for LoRA."""

COLUMNS = {
    "model": ("model", ""),
    "inner": ("inner", ""),
    "bytes per parameter": ("bytes_per_parameter", ".1f"),
    **{f"{card} GB": (f"moved_gb_{card}", ".1f") for card in CARDS},
}


def main() -> None:
    """Run the benchmark."""
    parser = ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--model", action="append", choices=MODELS, help="only this preset; repeatable")
    parser.add_argument("--lora", type=int, metavar="RANK", help="estimate LoRA of this rank on --base instead")
    parser.add_argument("--base", choices=BASES, default="llama-3.2-3b", help="base model (default: %(default)s)")
    parser.add_argument("--load-in-4bit", action="store_true", help="quantize the base model")
    run_benchmark(parser, measure)


def measure(options: Namespace, folder: Path) -> Report:
    """Return a row for each model and inner optimizer."""
    if options.lora:
        return measure_lora(LoraConfig(rank=options.lora, load_in_4bit=options.load_in_4bit, files=()), options.base)
    rows = [row for model in options.model or MODELS for row in rows_of(model)]
    return Report("GB of state offloaded to the CPU; blank if the model does not fit", COLUMNS, rows)


def measure_lora(lora: LoraConfig, base: str) -> Report:
    """Return the GPU memory of one sequence in bfloat16 with gradient checkpointing, without offloading."""
    model = lora.inject(build_on_meta(BASES[base]))
    parts = {"base model": frozen_bytes(model, torch.bfloat16, lora.load_in_4bit)}
    shapes = shapes_of(trained_parameters(model))
    parts["adapters"] = 4 * sum(map(prod, shapes.values()))
    parts["optimizers"] = sum(sum(each.values()) for each in state_sizes(InnerConfig(lr=1e-3), shapes).values())
    parts["activations and gradients"] = pass_bytes(
        BASES[base], shapes, LORA_LENGTH, torch.bfloat16, checkpointing=True
    )
    parts["driver, desktop and workspace"] = DESKTOP_BYTES + SPARE_BYTES
    rows = [{"part": part, "gb": each / 1e9} for part, each in (parts | {"total": sum(parts.values())}).items()]
    title = f"{base}{' in 4 bits' * lora.load_in_4bit} with LoRA of rank {lora.rank}"
    return Report(title, {"part": ("part", ""), "GB": ("gb", ".1f")}, rows)


def rows_of(model: str) -> list[dict[str, Any]]:
    """Return the rows of one preset, for micro-batches of one sequence in bfloat16."""
    log(model)
    run = Manifest.preset(model)
    shapes = shapes_of(trained_parameters(build_on_meta(run.config)))
    count = sum(map(prod, shapes.values()))
    needed_bytes = SPARE_BYTES + pass_bytes(run.config, shapes, run.data.sequence_length, torch.bfloat16, False)
    rows = []
    for optimizer in INNER_OPTIMIZERS:
        inner = replace(run.inner, optimizer=optimizer)
        sizes = state_sizes(inner, shapes)
        state_bytes = sum(sum(each.values()) for each in sizes.values())
        row = {"model": model, "inner": optimizer, "bytes_per_parameter": 8 + state_bytes / count}
        for card in CARDS:
            found = choose_placement(sizes, needed_bytes, card * 2**30 - DESKTOP_BYTES - 4 * count, HOST_BYTES)
            moved_bytes = sum(sizes[part][name] for part, names in found.moved.items() for name in names)
            row[f"moved_gb_{card}"] = None if found.missing_bytes else moved_bytes / 1e9
        rows.append(row)
    return rows


if __name__ == "__main__":
    main()
