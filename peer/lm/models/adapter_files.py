"""Read and write LoRA adapters in peft's format.

The files name the modules of the base's full model, whereas a run names those of its text model.
"""

from __future__ import annotations

import copy
import json
import os
import re
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file
from torch import Tensor, nn

from peer.errors import ConfigError
from peer.lm.models import causal_lm, configs, hub
from peer.lm.models.base_files import BaseFiles, cache_folder
from peer.lm.models.full_model import FullModel
from peer.system import files

WEIGHTS_FILE = "adapter_model.safetensors"
CONFIG_FILE = "adapter_config.json"

_PREFIX = "base_model.model."

_SETTINGS = (
    *("r", "lora_alpha", "use_rslora", "rank_pattern", "alpha_pattern", "fan_in_fan_out"),
    *("target_modules", "target_parameters", "exclude_modules", "layers_to_transform", "layers_pattern"),
)
"""The settings that define a plain LoRA adapter. No others are passed to peft, because some make it import code."""

_DESCRIPTIVE = (
    *("base_model_name_or_path", "revision", "auto_mapping", "peft_version", "task_type", "inference_mode"),
    "lora_dropout",
)
"""Settings that do not affect the outputs of a trained adapter."""

_MERGE_ADVICE = "merge it into its base model with peft's merge_and_unload, and use the merged model"


def is_adapter(folder: Path) -> bool:
    """Return whether a local folder holds an adapter rather than a complete model."""
    return any(os.path.exists(folder / name) for name in (WEIGHTS_FILE, CONFIG_FILE))


def base_model_of(init: Path, base: Path | None = None) -> Path:
    """Return the base model of an adapter as a folder or as hf:OWNER/NAME, or `init` itself if that is no adapter.

    Args:
        init: A folder or hf:OWNER/NAME.
        base: The value of --base, which replaces the base model that the adapter names.

    Raises:
        PeerError: If the base model is a folder that this machine does not have, or if `base` is given in vain.
    """
    folder = hub.local_folder(init, with_weights=False)
    if not is_adapter(folder):
        if base:
            raise ConfigError(f"'{init}' is not an adapter, so it needs no base model; omit --base")
        return init
    if base:
        return base
    settings = _read_settings(folder)
    name = str(settings.get("base_model_name_or_path") or "")
    # A member of the adapter's run has the base model in a folder of the same name.
    for each in (Path(name), cache_folder(Path(name).name)):
        if os.path.isfile(each / "config.json") and name:
            return each
    if re.fullmatch(r"(\w[\w.-]*/)?\w[\w.-]*", name, re.ASCII):
        revision = settings.get("revision")
        return Path(f"{hub.HUB}{name}@{revision}" if revision else f"{hub.HUB}{name}")
    raise ConfigError(
        f"the base model of the adapter in '{init}' is not on this machine ({name!r}); get a copy of the model that "
        "it was trained on, and add --base FOLDER"
    )


def read_rank(folder: Path) -> int:
    """Return the rank of an adapter.

    Raises:
        ConfigError: If the adapter's config cannot be read, or does not describe plain LoRA.
    """
    return int(_read_config(folder).r)


def write_adapter(
    folder: Path, weights: Mapping[str, Tensor], model: Any, config: dict[str, Any], base: BaseFiles, cache: Path
) -> None:
    """Write an adapter that ``PeftModel.from_pretrained`` applies to the full model.

    Args:
        folder: An existing folder.
        weights: The adapter's weights.
        model: The run's model with adapters, on any device.
        config: The run's model config.
        base: The base model.
        cache: The local folder that is named as the base model if that is not on the Hub.

    Raises:
        ConfigError: If peft does not load the same weights from the result.
    """
    full = FullModel.of(config)
    settings = copy.deepcopy(model.peft_config["default"])
    settings.base_model_name_or_path = base.repository or str(cache)
    settings.revision = base.commit or None
    # With complete names, a class whose modules have other names fails, instead of ignoring the adapter's weights.
    settings.target_modules = {full.full_name(name) for name in adapter_layers(model)}
    settings.save_pretrained(folder)
    tensors = {name: weights[name].clone() for name in causal_lm.trained_parameters(model)}
    keys = {name: _PREFIX + full.full_name(name).replace(".default.", ".") for name in tensors}
    save_file({keys[name]: each for name, each in tensors.items()}, folder / WEIGHTS_FILE, {"format": "pt"})
    loaded = _load_with_peft(folder, full, model)
    if loaded is None or any(name not in loaded or not loaded[name].equal(each) for name, each in tensors.items()):
        kind = type(full.model).__name__
        raise ConfigError(f"peft cannot load this adapter into {kind}; upgrade transformers, or add --merge")


def read_adapter(folder: Path, model: Any, config: dict[str, Any]) -> dict[str, Tensor]:
    """Return the weights with which a run's model computes the same outputs as an adapter from peerloom or peft.

    Layers that the adapter does not cover get new adapters, which have no effect until they are trained.

    Args:
        folder: A folder or hf:OWNER/NAME.
        model: The run's model with adapters, on any device.
        config: The run's model config.

    Raises:
        ConfigError: If the adapter cannot be read, or if the run's adapters cannot represent it.
    """
    folder = hub.local_folder(folder)
    loaded = _load_with_peft(folder, FullModel.of(config), model)
    if loaded is None and configs.is_multimodal(config):
        loaded = _load_with_peft(folder, FullModel(causal_lm.build_on_meta(config), {}), model)
    if loaded is None:
        raise ConfigError(
            f"the adapter in '{folder}' does not fit its base model, changes layers that peerloom does not adapt, or "
            f"has several ranks; check the base model, or {_MERGE_ADVICE}"
        )
    parameters = sorted(causal_lm.trained_parameters(model).items())
    new = {name: torch.zeros(each.shape) for name, each in parameters if name not in loaded}
    initialize_adapters(new, seed=0)
    return new | loaded


def initialize_adapters(weights: Mapping[str, Tensor], seed: int) -> None:
    """Apply peft's initialization in place to adapters that are zero. The values are identical on every machine."""
    with causal_lm.PortableRandomInit(seed):
        for name, weight in sorted(weights.items()):
            if ".lora_A." in name:
                weight.data.uniform_(-(weight.shape[1] ** -0.5), weight.shape[1] ** -0.5)


def adapter_layers(model: Any) -> dict[str, Any]:
    """Return peft's layers by their module names."""
    return {name: each for name, each in model.named_modules() if hasattr(each, "lora_A")}


def _load_with_peft(folder: Path, full: FullModel, model: Any) -> dict[str, Tensor] | None:
    """Load an adapter into `full` as a user of peft would, and return its weights under their names in `model`.

    Returns:
        The weights, or None if the adapter does not match `full` or changes something that `model` cannot.
    """
    import peft

    try:
        saved = load_file(folder / WEIGHTS_FILE)
    except (OSError, SafetensorError) as error:
        raise ConfigError(f"the adapter in '{folder}' cannot be read ({error}); copy or export it again") from error
    settings = _read_config(folder)
    errors: tuple[type[Exception], ...] = (*configs.config_errors(), re.error)
    try:
        with warnings.catch_warnings(action="ignore"):
            adapted = peft.get_peft_model(full.model, settings, low_cpu_mem_usage=True)
            theirs = adapter_layers(full.model)
            for layer in theirs.values():
                for factor in (layer.lora_A.default, layer.lora_B.default):
                    factor.weight = nn.Parameter(torch.empty(factor.weight.shape), requires_grad=False)
            report = peft.set_peft_model_state_dict(adapted, saved)
    except errors:
        return None
    if report.unexpected_keys or any(".lora_" in each for each in report.missing_keys):
        return None
    weights = {}
    for name, ours in adapter_layers(model).items():
        if (layer := theirs.pop(full.full_name(name), None)) is None:
            continue
        if layer.r["default"] != ours.r["default"]:
            return None
        scale = layer.scaling["default"] / ours.scaling["default"]
        weights[f"{name}.lora_A.default.weight"] = layer.lora_A.default.weight.data
        weights[f"{name}.lora_B.default.weight"] = layer.lora_B.default.weight.data * scale
    # Training on text leaves the adapters of a vision tower at zero.
    return None if any(each.lora_B.default.weight.any() for each in theirs.values()) else weights


def _read_config(folder: Path) -> Any:
    """Return an adapter's ``peft.LoraConfig``, or raise `ConfigError` if it uses a variant of LoRA."""
    import peft

    settings = _read_settings(folder)
    plain = peft.LoraConfig().to_dict()
    for key, value in settings.items():
        # Other initializations, such as PiSSA, also change the base model.
        is_plain = not value or value == plain.get(key) or (key, value) == ("init_lora_weights", "gaussian")
        if not (is_plain or key in _SETTINGS or key in _DESCRIPTIVE):
            raise ConfigError(f"the adapter in '{folder}' is not plain LoRA ({key} is {value!r}); {_MERGE_ADVICE}")
    try:
        values: dict[str, Any] = {key: settings[key] for key in _SETTINGS if key in settings}
        return peft.LoraConfig(**values | {"r": int(settings["r"])})
    except (KeyError, TypeError, ValueError, OverflowError) as error:
        raise ConfigError(f"'{folder / CONFIG_FILE}' is invalid ({error}); copy or export it again") from error


def _read_settings(folder: Path) -> dict[str, Any]:
    try:
        with (folder / CONFIG_FILE).open("rb") as file:
            settings = dict(json.loads(file.read(configs.CONFIG_SIZE_BYTES)))
    except (OSError, ValueError, TypeError, RecursionError) as error:
        raise ConfigError(f"cannot read '{folder / CONFIG_FILE}' ({error}); copy or export it again") from error
    files.check_bounds(settings)
    return settings
