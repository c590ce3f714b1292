"""Measure the losses of weights before they are exported."""

import math
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch
from torch import nn

from peer.errors import ConfigError
from peer.lm.data.sampler import Ints, Tokens, heldout_batches
from peer.lm.export.loading import load_weights
from peer.lm.export.model_source import MeasuredLoss, ModelSource
from peer.lm.manifest import Manifest
from peer.lm.models.packing import count_labels
from peer.lm.training.evaluation import COMPARED_TOKENS, MIN_WINDOWS, general_sample, mean_loss
from peer.lm.training.gradient_accumulation import MICRO_TOKENS
from peer.replica.state import Tensors, is_out_of_memory
from peer.system.progress import activity

_MEASURING = "measuring the validation loss, which --no-eval skips"


def verified_tokens(run: Manifest) -> int:
    """Return the number of tokens on which `Verifier` evaluates a run's models."""
    return max(COMPARED_TOKENS, MIN_WINDOWS * run.data.sequence_length)


def measure_forgetting(run: Manifest, weights: Tensors, base: Path | None, device: torch.device) -> MeasuredLoss:
    """Return the loss of a fine-tuned model on general text, compared with that of its base model.

    Args:
        run: The run's manifest.
        weights: The trained weights.
        base: The base model's folder. A LoRA run finds its base model without it.
        device: Device to evaluate on. The CPU is used if the model does not fit.

    Raises:
        PeerError: If the base model is unavailable, or if the weights do not match it.
    """
    windows = general_sample(run.load_tokenizer(), run.data.sequence_length)
    batches = np.array_split(windows, math.ceil(count_labels(windows) / MICRO_TOKENS["cpu"]))
    model = run.initial_model(base)
    device = _place(model, device)
    with activity("measuring the loss on general text, which --no-eval skips"):
        before = mean_loss(model, batches, device)
        after = mean_loss(load_weights(model, weights), batches, device)
    return MeasuredLoss(after, before, "the base model", "the novel Moby-Dick", count_labels(windows))


def _place(model: nn.Module, device: torch.device) -> torch.device:
    """Move a model to `device`, or to the CPU if it does not fit, and return where it is."""
    try:
        model.to(device)
    except RuntimeError as error:
        if not is_out_of_memory(error):
            raise
        device = torch.device("cpu")
        model.to(device)
    return device


class Verifier:
    """Evaluates weights on a fixed text and compares them with a baseline. One model is kept in memory.

    The baseline is the run's initial model. A manifest does not say where the initial weights of a full fine-tuning run
    can be found, so the baseline of such a run has random weights.

    Args:
        run: The run's manifest.
        text: One-dimensional array of validation token ids.
        data: Description of the text for the model card.
        device: Device to evaluate on. The CPU is used if the model does not fit.
        training: For a fine-tuning run, training windows of shape (sequences, length + 1). The length, to which `text`
            must be packed too, may differ from the run's.

    Raises:
        PeerError: If the text is empty, or if the base model of a LoRA run is unavailable.
    """

    def __init__(
        self, run: Manifest, text: Tokens, data: str, device: torch.device, training: Ints | None = None
    ) -> None:
        self._training = [] if training is None else np.split(training, len(training))
        length = run.data.sequence_length if training is None else training.shape[1] - 1
        length = max(1, min(length, len(text) - 1))
        batch_size = max(1, MICRO_TOKENS.get(device.type, MICRO_TOKENS["cpu"]) // length)
        self._batches = list(heldout_batches(text, length, batch_size, max(MIN_WINDOWS, COMPARED_TOKENS // length)))
        self._model = run.initial_model()
        self._device = _place(self._model, device)
        with activity(_MEASURING):
            loss = mean_loss(self._model, self._batches, self._device)
            self._training_loss = mean_loss(self._model, self._training, self._device) if self._training else math.nan
        baseline = "the base model" if run.lora else "random weights"
        tokens = sum(map(count_labels, self._batches))
        self._baseline = MeasuredLoss(loss, loss, baseline if run.init_hash else "the initial weights", data, tokens)

    def measure(self, weights: Tensors) -> MeasuredLoss:
        """Return the loss of the weights. The loss is NaN if the model cannot run with them.

        Raises:
            ConfigError: If the weights do not match the model or are not finite, or if the device runs out of memory.
        """
        load_weights(self._model, weights)
        try:
            with activity(_MEASURING):
                loss = mean_loss(self._model, self._batches, self._device)
        except RuntimeError, IndexError:  # A buffer may hold indices that are out of range.
            loss = math.nan
        measurement = replace(self._baseline, loss=loss)
        if measurement.is_broken and math.isfinite(loss) and self._training:
            with activity(_MEASURING):
                is_learned = mean_loss(self._model, self._training, self._device) < self._training_loss
            return replace(measurement, is_learned=is_learned)
        return measurement

    def verify_checkpoint(self, found: ModelSource) -> ModelSource:
        """Return a checkpoint's model with its measured loss.

        Raises:
            ConfigError: If the model is clearly worse than the baseline.
        """
        measurement = self.measure(found.weights)
        if measurement.is_broken:
            raise ConfigError(
                f"the checkpoint of round {found.round} has a validation loss of {measurement}, so it has diverged or "
                "overfitted; try --checkpoint best, or export it without this check by adding --no-eval"
            )
        return replace(found, measurement=measurement)
