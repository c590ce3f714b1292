"""Load a model from a checkpoint, from a model folder, or from the Hub."""

import logging
import os
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

import torch
from torch import Tensor, nn

from peer.errors import ConfigError
from peer.lm.export.exported_run import read_exported_run
from peer.lm.export.model_source import ModelSource
from peer.lm.fine_tuning import plan_fine_tuning
from peer.lm.manifest import Manifest
from peer.lm.models import adapter_files, causal_lm, configs, hub
from peer.lm.models.tokenizer import Tokenizer
from peer.membership.credits import count_credits
from peer.membership.final_model import QUORUM_KEY, SUCCESS_KEY, find_standing
from peer.net.records.summary import StateSummary
from peer.progress.stage import Stage, Standing
from peer.replica.checkpoints import checkpoint, checkpoint_list
from peer.replica.checkpoints.checkpoint import LoadedCheckpoint
from peer.replica.state import all_finite
from peer.run.amendment_store import AmendmentStore
from peer.system.files import expand_user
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


def load_model(path: Path, checkpoint_name: str | None = None, base: Path | None = None) -> LoadedModel:
    """Load a model or an adapter from a peer's home directory, from a folder, or from the Hub (hf:OWNER/NAME).

    Args:
        path: The model's location.
        checkpoint_name: The checkpoint to load from a home directory.
        base: The base model of an adapter or of a LoRA run, if it is not where they say.

    Raises:
        PeerError: If the model is missing or invalid.
    """
    origin = expand_user(path)
    path = hub.local_folder(origin, with_weights=False)
    is_adapter = adapter_files.is_adapter(path)
    # Use os.path.exists, because Path.exists raises an error if the folder is not accessible.
    has_config = os.path.exists(path / CONFIG_FILE)
    if (has_config or is_adapter) and checkpoint_name is not None:
        raise ConfigError(f"'{origin}' is a model, not a home with checkpoints; omit --checkpoint")
    if is_adapter:
        return _load_adapter(origin, base)
    if not (has_config or os.path.exists(path / RUN_FILE)):
        raise ConfigError(
            f"'{path}' is neither a peer's home nor a model's folder: it has no {RUN_FILE} and no {CONFIG_FILE}; "
            "check the path, or start a peer with: peer join"
        )
    run = read_exported_run(origin) if has_config else Manifest.load(path / RUN_FILE)
    if base and (has_config or not (run and run.lora)):
        raise ConfigError(f"'{origin}' holds a complete model, so it needs no base model; omit --base")
    if run is None:
        run = Manifest.from_folder(path).with_bundled_text()
        return LoadedModel(causal_lm.read_weights(origin, run.config), run, run.load_tokenizer())
    if has_config:
        dtype = run.lora.inference_dtype if run.lora else torch.float32
        model = causal_lm.read_weights(origin, configs.resolve_config(str(path / CONFIG_FILE)), dtype)
        return LoadedModel(model, run, run.load_tokenizer(), run.run_id)
    found = checkpoint_weights(Home(path), run, checkpoint_name)
    model = run.initial_model(base) if run.lora else causal_lm.build_for_loading(run.config, run.seed)
    load_weights(model, found.weights)
    return LoadedModel(model, run, run.load_tokenizer(), run.run_id, found.round, Home(path).cache)


def _load_adapter(adapter: Path, base: Path | None) -> LoadedModel:
    """Load an adapter, which is a folder or hf:OWNER/NAME, onto its base model."""
    exported = read_exported_run(adapter)
    run = exported or plan_fine_tuning(adapter, base=base).with_bundled_text()
    lora = run.lora
    assert lora is not None
    # No weights are added to the cache, because an adapter could otherwise choose which files this machine serves.
    if exported is None:
        lora = lora.with_files_of(origin := adapter_files.base_model_of(adapter, base))
        run = replace(run, lora=lora)
        base = hub.local_folder(origin)
    elif base is None and lora.is_in(run.base_cache):
        base = run.base_cache
    else:
        base = lora.verified_folder(adapter_files.base_model_of(adapter, base))
    model = lora.load(base, run.config, lora.inference_dtype)
    load_weights(model, adapter_files.read_adapter(adapter, model, run.config))
    return LoadedModel(model, run, run.load_tokenizer(), exported.run_id if exported else None)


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
        raise ConfigError(
            f"there is no checkpoint in home '{home.path}' yet; wait until its peer has saved one, or get the model "
            "from the other peers with: peer export FOLDER"
        )
    for warning in found.warnings:
        logger.info(warning)
    last = found.state.validation
    entry = checkpoint_list.clearly_better(home.path, run.run_id, last) if name is None else None
    if last and entry and (best := entry.validation):
        losses = f"{best.loss:.2f} instead of {last.loss:.2f}"
        logger.warning(f"round {best.round} has a lower validation loss ({losses}); select it with --checkpoint best")
    amendment = AmendmentStore(run, home.amendment(run.run_id)).current
    standing = find_standing(summarize_checkpoint(found), run, amendment)
    origin = "the model on which the peers ended" if standing is Standing.FINAL else "a checkpoint of one peer"
    if standing is Standing.FINAL and not has_had_company(found):  # No agreement has been measured.
        standing, origin = Standing.ALONE, "the final model of a peer that trained alone"
    credits = count_credits(amendment.access, found.state.counter.work_of)
    return ModelSource(
        found.state.model_tensors,
        found.state.round,
        origin,
        recorded=last,
        credits=credits,
        standing=standing,
        amendment=amendment,
    )


def summarize_checkpoint(saved: LoadedCheckpoint) -> StateSummary:
    """Return the progress of a checkpoint, and whether its peer had found it to be the final model."""
    state = saved.state
    stage = Stage.FINAL if checkpoint.read_extra(saved.path).get(SUCCESS_KEY) else Stage.TRAINING
    return StateSummary(state.round, state.generation, tokens=state.tokens, stage=stage)


def has_had_company(saved: LoadedCheckpoint) -> bool:
    """Return whether a checkpoint holds the work of several peers, or its peer has known of other members."""
    quorum = checkpoint.read_extra(saved.path).get(QUORUM_KEY, {})
    return bool(quorum.get("known") or quorum.get("absent")) or len(saved.state.counter.state_dict()["keys"]) > 1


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
        if name in parameters and not all_finite({name: weight}):
            raise ConfigError(f"'{name}' contains NaN or infinity because training diverged; use an earlier checkpoint")
        tensors[name].copy_(weight.detach())
    return model
