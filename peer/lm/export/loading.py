"""Load a model from a checkpoint, from a model folder, or from the Hub."""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import Tensor, nn

from peer.errors import ConfigError
from peer.lm.export.model_source import ModelSource
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm, configs, hub, lora
from peer.lm.models.tokenizer import Tokenizer
from peer.monitoring.status import fold
from peer.replica.checkpoints import checkpoint, checkpoint_list
from peer.system import event_log
from peer.system.home import RUN_FILE, Home

logger = logging.getLogger(__name__)

CONFIG_FILE = "config.json"


@dataclass(frozen=True)
class LoadedModel:
    """A loaded model, together with its run manifest and tokenizer.

    Attributes:
        run: Manifest of the run that trained the model. If the model was not trained with peerloom, a default manifest
            is used and `run_id` is None.
        round: Round of the checkpoint, or None if the model was loaded from a model folder.
        cache: Folder for tokenized text.
    """

    model: nn.Module
    run: Manifest
    tokenizer: Tokenizer
    run_id: str | None = None
    round: int | None = None
    cache: Path | None = None


def load_model(path: Path, checkpoint_name: str | None = None) -> LoadedModel:
    """Load a model from a peer's home directory, from a model folder, or from the Hub (hf:OWNER/NAME).

    Raises:
        ConfigError: If the model is missing or invalid.
    """
    path = Home(hub.local_folder(path)).or_demo().path
    # Use os.path.exists, because Path.exists raises an error if the folder is not accessible.
    is_adapter = os.path.exists(path / lora.WEIGHTS_FILE)
    has_config = os.path.exists(path / CONFIG_FILE)
    if (has_config or is_adapter) and checkpoint_name is not None:
        raise ConfigError(f"'{path}' is a model, not a home with checkpoints; omit --checkpoint")
    if not os.path.exists(path / RUN_FILE):
        if not has_config:
            raise ConfigError(
                f"'{path}' is neither a peer's home nor a model's folder: it has no {RUN_FILE} and no {CONFIG_FILE}; "
                "check the path, or start a peer with: peer join"
            )
        run = Manifest.from_folder(path).with_bundled_text()
        return LoadedModel(causal_lm.read_weights(path, run.config), run, run.load_tokenizer())
    run = Manifest.load(path / RUN_FILE)
    if is_adapter:
        model = load_weights(run.initial_model(), lora.read_adapter(path))
    elif has_config:
        dtype = run.lora.inference_dtype if run.lora else torch.float32
        model = causal_lm.read_weights(path, configs.resolve_config(str(path / CONFIG_FILE)), dtype)
    else:
        found = checkpoint_weights(Home(path), run, checkpoint_name)
        model = load_weights(run.initial_model(), found.weights)
        return LoadedModel(model, run, run.load_tokenizer(), run.run_id, found.round, Home(path).cache)
    return LoadedModel(model, run, run.load_tokenizer(), run.run_id)


def checkpoint_weights(home: Home, run: Manifest, name: str | None = None) -> ModelSource:
    """Return the weights of a checkpoint.

    Args:
        home: The peer's home directory.
        run: The manifest of the run that the checkpoint belongs to.
        name: The checkpoint to load (see `checkpoint_list.select`). Defaults to the latest readable checkpoint.

    Raises:
        ConfigError: If the checkpoint does not exist or is damaged.
    """
    parts = checkpoint.MODEL_PARTS
    if name is None or name == "latest":
        found = checkpoint.load(home.path, run.run_id, parts)
    else:
        path = checkpoint_list.select(home.path, name).path
        found = checkpoint.read(path, run.run_id, parts)
    if found is None:
        raise ConfigError(f"there is no checkpoint in home '{home.path}' yet; wait until the peer has saved one")
    for warning in found.warnings:
        logger.info(warning)
    last = found.state.validation
    entry = checkpoint_list.clearly_better(home.path, run.run_id, last) if name is None else None
    if last and entry and (best := entry.validation):
        losses = f"{best.loss:.2f} instead of {last.loss:.2f}"
        logger.warning(f"round {best.round} has a lower validation loss ({losses}); select it with --checkpoint best")
    is_agreed = name in (None, "latest") and not found.warnings and _has_agreed(home, found.state.round)
    origin = "the model on which the peers ended" if is_agreed else "a checkpoint of one peer"
    return ModelSource(found.state.model_tensors, found.state.round, origin, recorded=last, is_agreed=is_agreed)


def _has_agreed(home: Home, round: int) -> bool:
    """Return whether the peer in `home` has ended in this round, on one model with other peers."""
    status = fold(event_log.read_recent(home.events))
    partners = [each["peers"] for each in event_log.read_history(home.events) if each["event"] == "round"]
    return status.is_one_model and status.round == round and any(partners[-1:])


def load_weights(model: nn.Module, weights: Mapping[str, Tensor]) -> nn.Module:
    """Copy `weights` into a model and return the model.

    `weights` must contain all trainable parameters and may also contain other tensors from the model's state_dict.

    Raises:
        ConfigError: If the tensor names or shapes do not match the model, or if a parameter contains non-finite values.
    """
    parameters, tensors = causal_lm.trained_parameters(model), model.state_dict()
    wrong = {name for name, weight in weights.items() if name not in tensors or tensors[name].shape != weight.shape}
    if wrong := wrong | (parameters.keys() - weights.keys()):
        raise ConfigError(f"'{min(wrong)}' is missing, unexpected or has the wrong shape; use the run's model")
    for name, weight in weights.items():
        if name in parameters and not bool(torch.isfinite(weight).all()):
            raise ConfigError(f"'{name}' contains NaN or infinity because training diverged; use an earlier checkpoint")
        tensors[name].copy_(weight.detach())
    return model
