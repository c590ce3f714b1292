"""Read and write LoRA adapters in peft's format.

The files name the modules of the base's full model, whereas a run names those of its text model.
"""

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
from peer.lm.models.hub_client import reason
from peer.system import files

WEIGHTS_FILE = "adapter_model.safetensors"
CONFIG_FILE = "adapter_config.json"

MAX_RANK = 1024

_PICKLE_FILE = "adapter_model.bin"
_PREFIX = "base_model.model."
_FACTORS = (".lora_A.weight", ".lora_B.weight")

_HUB_NAME = re.compile(r"(\w[\w.-]*/)?\w[\w.-]*", re.ASCII)
_HUB_SNAPSHOT = re.compile(r"models--(?P<name>[\w.-]+)[/\\]snapshots[/\\](?P<commit>[0-9a-f]{40})[/\\]?$", re.ASCII)

_SETTINGS = (
    *("r", "lora_alpha", "use_rslora", "rank_pattern", "alpha_pattern", "fan_in_fan_out"),
    *("target_modules", "target_parameters", "exclude_modules", "layers_to_transform", "layers_pattern"),
)
"""The settings that define a plain LoRA adapter. No others are passed to peft, because some make it import code."""

_DESCRIPTIVE = (
    *("base_model_name_or_path", "revision", "auto_mapping", "peft_version", "task_type", "inference_mode"),
    *("lora_dropout", "eva_config", "qalora_group_size", "megatron_core", "runtime_config"),
)
"""Settings that do not affect the outputs of a trained adapter."""

_ADDING_TENSORS = ("modules_to_save", "bias", "ensure_weight_tying")
"""Settings that may or may not apply to a model. They matter only if the adapter has other tensors than `_FACTORS`."""

_PLAIN_INITIALIZATIONS = (True, False, None, "gaussian", "eva", "orthogonal")
"""The others, such as PiSSA, also change the base model."""

_VARIANTS = {
    "use_dora": "uses DoRA",
    "init_lora_weights": "was initialized by a method that changes the base model",
    "trainable_token_indices": "trains the embeddings of some tokens, such as those that a chat template has added",
}

_MERGE_ADVICE = "merge it into its base model with peft's merge_and_unload, and use the merged model"


class _Misfit(ConfigError):
    """Raised if the layers of an adapter are not those of a model."""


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
    if snapshot := _HUB_SNAPSHOT.search(name):  # The Hugging Face cache of another machine.
        return Path(f"{hub.HUB}{snapshot['name'].replace('--', '/')}@{snapshot['commit']}")
    if _HUB_NAME.fullmatch(name):
        revision = settings.get("revision")
        return Path(f"{hub.HUB}{name}@{revision}" if revision else f"{hub.HUB}{name}")
    raise ConfigError(
        f"the base model of the adapter in '{init}' is not on this machine ({name!r}); get a copy of the model that "
        "it was trained on, and add --base FOLDER"
    )


def read_rank(adapter: Path) -> int:
    """Return the highest rank of an adapter, which is a folder or hf:OWNER/NAME.

    Raises:
        PeerError: If the adapter's config cannot be read, or does not describe plain LoRA.
    """
    settings = _read_config(adapter)
    return int(max([settings.r, *settings.rank_pattern.values()]))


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
    try:
        loaded = _load_with_peft(folder, full, model)
    except _Misfit:
        loaded = {}
    if any(name not in loaded or not loaded[name].equal(each) for name, each in tensors.items()):
        kind = type(full.model).__name__
        raise ConfigError(f"peft cannot load this adapter into {kind}; upgrade transformers, or add --merge")


def read_adapter(adapter: Path, model: Any, config: dict[str, Any]) -> dict[str, Tensor]:
    """Return the weights with which a run's model computes the same outputs as an adapter from peerloom or peft.

    Layers that the adapter does not cover, or covers with a lower rank, are completed with new rows of A and zero
    columns of B. These have no effect until they are trained.

    Args:
        adapter: A folder or hf:OWNER/NAME.
        model: The run's model with adapters, on any device.
        config: The run's model config.

    Raises:
        PeerError: If the adapter cannot be read, or if the run's adapters cannot represent it.
    """
    try:
        loaded = _load_with_peft(adapter, FullModel.of(config), model)
    except _Misfit:
        if not configs.is_multimodal(config):
            raise
        loaded = _load_with_peft(adapter, FullModel(causal_lm.build_on_meta(config), {}), model)
    shapes = {name: each.shape for name, each in causal_lm.trained_parameters(model).items()}
    new = {name: torch.zeros(each) for name, each in shapes.items() if name not in loaded or loaded[name].shape != each}
    initialize_adapters(new, seed=0)
    for name in new.keys() & loaded.keys():
        rows, columns = loaded[name].shape
        new[name][:rows, :columns] = loaded[name]
    return loaded | new


def initialize_adapters(weights: Mapping[str, Tensor], seed: int) -> None:
    """Apply peft's initialization in place to adapters that are zero. The values are identical on every machine."""
    with causal_lm.PortableRandomInit(seed):
        for name, weight in sorted(weights.items()):
            if ".lora_A." in name:
                weight.data.uniform_(-(weight.shape[1] ** -0.5), weight.shape[1] ** -0.5)


def adapter_layers(model: Any) -> dict[str, Any]:
    """Return peft's layers by their module names."""
    return {name: each for name, each in model.named_modules() if hasattr(each, "lora_A")}


def _load_with_peft(adapter: Path, full: FullModel, model: Any) -> dict[str, Tensor]:
    """Load an adapter into `full` as a user of peft would, and return its weights under their names in `model`.

    Raises:
        _Misfit: If the adapter does not match `full`.
        ConfigError: If it cannot be read, or changes something that `model` cannot.
    """
    import peft

    def misfit(why: str) -> _Misfit:
        return _Misfit(
            f"the adapter in '{adapter}' does not fit its base model ({why}); pass the model that it was trained on "
            "with --base"
        )

    settings = _read_config(adapter)
    saved = _read_factors(adapter)
    errors: tuple[type[Exception], ...] = (*configs.config_errors(), re.error)
    try:
        with warnings.catch_warnings(action="ignore"):
            adapted = peft.get_peft_model(full.model, settings, low_cpu_mem_usage=True)
            theirs = {name: each for name, each in adapter_layers(full.model).items() if each.lora_A}
            for layer in theirs.values():
                for factor in (layer.lora_A.default, layer.lora_B.default):
                    factor.weight = nn.Parameter(torch.empty(factor.weight.shape), requires_grad=False)
            report = peft.set_peft_model_state_dict(adapted, saved)
    except errors as error:
        raise misfit(reason(error)) from error
    if report.unexpected_keys:
        raise misfit(f"the model has no place for {min(report.unexpected_keys).removeprefix(_PREFIX)!r}")
    if missing := [each for each in report.missing_keys if ".lora_" in each]:
        raise misfit(f"the adapter lacks {min(missing).removeprefix(_PREFIX)!r}")
    weights = {}
    for name, ours in adapter_layers(model).items():
        if (layer := theirs.pop(full.full_name(name), None)) is None:
            continue
        if layer.r["default"] > ours.r["default"]:
            raise ConfigError(f"the adapter in '{adapter}' has a higher rank than this run; omit --init")
        scale = layer.scaling["default"] / ours.scaling["default"]
        weights[f"{name}.lora_A.default.weight"] = layer.lora_A.default.weight.data
        weights[f"{name}.lora_B.default.weight"] = layer.lora_B.default.weight.data * scale
    # Training on text leaves the adapters of a vision tower at zero.
    if others := [name for name, each in theirs.items() if each.lora_B.default.weight.any()]:
        raise _unsupported(adapter, f"adapts {min(others)!r}, to which peerloom adds no adapter")
    return weights


def _read_factors(adapter: Path) -> dict[str, Tensor]:
    """Return the tensors of an adapter, or raise `ConfigError` unless all are finite factors of linear layers."""
    folder = hub.local_folder(adapter)
    if os.path.exists(folder / _PICKLE_FILE) and not os.path.exists(folder / WEIGHTS_FILE):
        raise ConfigError(
            f"the adapter in '{adapter}' is stored as {_PICKLE_FILE}, and pickled weights are never loaded, because "
            "they can run code; if you trust it, convert it with peft: "
            "AutoPeftModelForCausalLM.from_pretrained(ADAPTER).save_pretrained(ADAPTER)"
        )
    try:
        saved = load_file(folder / WEIGHTS_FILE)
    except (OSError, SafetensorError) as error:
        raise ConfigError(
            f"the adapter in '{adapter}' cannot be read ({error}); copy it again, or run git lfs pull"
        ) from error
    if embeddings := [name for name in saved if ".lora_embedding_" in name]:
        layer = min(embeddings).removeprefix(_PREFIX).rpartition(".")[0]
        raise _unsupported(adapter, f"adapts {layer!r}, to which peerloom adds no adapter")
    if others := [name for name in saved if not name.endswith(_FACTORS)]:
        raise _unsupported(
            adapter,
            f"also replaces the base model's tensor {min(others).removeprefix(_PREFIX)!r}, as happens with "
            "modules_to_save, trained biases, a resized vocabulary or an adapter on the output head",
        )
    if broken := [name for name, each in saved.items() if not each.float().isfinite().all()]:
        raise ConfigError(f"{min(broken)!r} in '{adapter}' contains NaN or infinity; use an earlier checkpoint")
    return saved


def _read_config(adapter: Path) -> Any:
    """Return an adapter's ``peft.LoraConfig``, or raise `ConfigError` unless it is plain LoRA for text generation."""
    import peft

    folder = hub.local_folder(adapter, with_weights=False)
    settings = _read_settings(folder)
    if (method := settings.pop("peft_type", "LORA")) != "LORA":
        raise ConfigError(f"the adapter in '{adapter}' is of type {method!r}, not LoRA; if possible, {_MERGE_ADVICE}")
    if (task := settings.get("task_type")) not in (None, "CAUSAL_LM"):
        raise ConfigError(
            f"the adapter in '{adapter}' is for the task {task!r}; use one that generates text (CAUSAL_LM)"
        )
    plain = peft.LoraConfig().to_dict()
    for key, value in settings.items():
        is_plain = (
            value in _PLAIN_INITIALIZATIONS if key == "init_lora_weights" else not value or value == plain.get(key)
        )
        if not (is_plain or key in (*_SETTINGS, *_DESCRIPTIVE, *_ADDING_TENSORS)):
            raise _unsupported(adapter, f"{_VARIANTS.get(key, 'is not plain LoRA')} ({key!r} is {value!r:.80})")
    try:
        values: dict[str, Any] = {key: settings[key] for key in _SETTINGS if settings.get(key) is not None}
        ranks = {layer: int(rank) for layer, rank in dict(values.get("rank_pattern", {})).items()}
        config = peft.LoraConfig(**values | {"r": int(settings["r"]), "rank_pattern": ranks})
    except (KeyError, TypeError, ValueError, OverflowError) as error:
        raise ConfigError(f"'{folder / CONFIG_FILE}' is invalid ({error}); copy or export it again") from error
    if not 1 <= (rank := max([config.r, *ranks.values()])) <= MAX_RANK:
        key = "r" if rank == config.r else "rank_pattern"
        raise _unsupported(adapter, f"has the rank {rank} under '{key}', which is not between 1 and {MAX_RANK}")
    return config


def _unsupported(adapter: Path, cause: str) -> ConfigError:
    return ConfigError(f"the adapter in '{adapter}' {cause}; {_MERGE_ADVICE}")


def _read_settings(folder: Path) -> dict[str, Any]:
    try:
        with (folder / CONFIG_FILE).open("rb") as file:
            settings = dict(json.loads(file.read(configs.CONFIG_SIZE_BYTES)))
    except (OSError, ValueError, TypeError, RecursionError) as error:
        raise ConfigError(f"cannot read '{folder / CONFIG_FILE}' ({error}); copy or export it again") from error
    files.check_bounds(settings)
    return settings
