"""Apply low-rank adaptation (LoRA, arXiv:2106.09685) with peft and manage the files of the frozen base model.

The adapters are injected in place, so the result is still a transformers model. The float32 adapters are the only
trainable parameters. The swarm averages them like any other weights.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
import warnings
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Any

import torch
from pydantic import Field
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file
from torch import Tensor, nn

from peer.errors import ConfigError
from peer.lm.models import causal_lm, hub, layers, quantization
from peer.lm.models.hub_client import reason
from peer.lm.models.redistribution import Serving, choose_serving

WEIGHTS_FILE, PREFIX = "adapter_model.safetensors", "base_model.model."
CONFIG_FILE = "adapter_config.json"
_FILE_NAME = r"^(config\.json|model[A-Za-z0-9._-]{0,64}\.safetensors|model\.safetensors\.index\.json)$"

_CPU = torch.device("cpu")

MAX_FLOAT32_BYTES = 2**31
"""Base models up to this size, in bytes, are evaluated and merged in float32. Larger models use bfloat16."""


@dataclass(frozen=True, kw_only=True)
class LoraConfig:
    """The [lora] section of a manifest. Adapters are added to the `peer.lm.models.layers.adaptable_layers`.

    Attributes:
        rank: Rank of the adapters.
        alpha: The adapters' output is scaled by ``alpha / rank``.
        base: The base model as hf:OWNER/NAME@COMMIT, or an empty string if the model is not on the Hub.
        load_in_4bit: Whether every peer quantizes the base model to 4 bits when loading it (QLoRA).
        serve: When a peer may download the base model from other peers.
        files: The name, size in bytes, and SHA-256 checksum of each base model file.
    """

    rank: Annotated[int, Field(ge=1, le=1024)]
    alpha: Annotated[int, Field(ge=1, le=2**16)] = 32
    base: Annotated[str, Field(pattern=r"^(hf:[A-Za-z0-9._/-]{1,200}@[0-9a-f]{40})?$")] = ""
    load_in_4bit: bool = False
    serve: Serving = "never"
    files: Annotated[tuple[tuple[Annotated[str, Field(pattern=_FILE_NAME)], int, str], ...], Field(min_length=2)]

    def with_base(self, init: Path, serve_base: bool | None = None) -> LoraConfig:
        """Return a copy that identifies a base model, which is stored in a local folder or on the Hub."""
        folder = hub.local_folder(init)
        base = f"{str(init).partition('@')[0]}@{folder.name}" if hub.is_on_hub(init) else ""
        return replace(self, base=base, serve=choose_serving(init, serve_base), files=_hash_files(folder))

    @property
    def size_bytes(self) -> int:
        """Total size of the base model's files."""
        return sum(size_bytes for _, size_bytes, _ in self.files)

    @property
    def inference_dtype(self) -> torch.dtype:
        """The dtype in which the base model is loaded for evaluation and merging."""
        return torch.float32 if self.size_bytes <= MAX_FLOAT32_BYTES else torch.bfloat16

    def find_base(self, cache: Path, init: Path | None = None) -> Path:
        """Return a folder that contains the verified base model.

        If `cache` already holds the model, `cache` is returned. If `init` is given, its files are symlinked into
        `cache`, and `cache` is returned. Otherwise, the model is downloaded from the Hub and the download folder is
        returned. Only the files in `cache` can be served to other peers. Without this restriction, a manifest could
        cause a peer to redistribute a private model that is accessible through the peer's Hub account.

        Raises:
            PeerError: If the model is not available, or its checksums do not match.
        """
        if _hash_files(cache) == self.files:
            return cache
        if not (init or self.base):
            raise ConfigError("the base model is missing or damaged; pass its folder to peer join with --init")
        init = base_model_of(init) if init else None
        may_ask_peers = init is None and self.serve != "never"
        folder = hub.local_folder(init or Path(self.base), wait=not may_ask_peers)
        if _hash_files(folder) != self.files:
            raise ConfigError(f"checksum mismatch: '{folder}' is not the run's base model; change or omit --init")
        if init is None:
            return folder
        try:
            cache.mkdir(parents=True, exist_ok=True)
            for name, _, _ in self.files:
                if (cache / name).resolve() != (target := (folder / name).resolve()):
                    (cache / name).unlink(missing_ok=True)
                    _link_or_copy(target, cache / name)
        except OSError as error:
            raise ConfigError(f"cannot write '{cache}' ({error.strerror}); set HF_HOME to another folder") from error
        return cache

    def inject(self, model: nn.Module) -> nn.Module:
        """Freeze a model and add adapters to it in place.

        Raises:
            ConfigError: If peft does not support the model.
        """
        import peft  # peft is imported lazily to reduce startup time.

        targets = layers.adaptable_layers(model)
        config = peft.LoraConfig(r=self.rank, lora_alpha=self.alpha, target_modules=targets, task_type="CAUSAL_LM")
        try:
            # Suppress peft's warning that the weight matrices of GPT-2 are transposed.
            with warnings.catch_warnings(action="ignore"):
                peft.inject_adapter_in_model(config, model)
        except ValueError as error:
            raise ConfigError(f"peft cannot adapt this model ({reason(error)}); omit --lora") from error
        config.target_modules = set(targets)  # peft shortens the names to suffixes, which would also match experts.
        for name, weight in causal_lm.trained_parameters(model).items():
            owner, _, key = name.rpartition(".")
            setattr(model.get_submodule(owner), key, nn.Parameter(torch.zeros_like(weight, dtype=torch.float32)))
        return model

    def load(
        self, folder: Path, config: dict[str, Any], dtype: torch.dtype, seed: int = 0, device: torch.device = _CPU
    ) -> nn.Module:
        """Load the base model in `dtype` and add adapters.

        The adapters use peft's initialization scheme and have identical values on every machine. A 4-bit model is
        quantized on `device`, and any other model is loaded onto the CPU.
        """
        model = self.inject(causal_lm.read_weights(folder, config, dtype, device if self.load_in_4bit else None))
        with causal_lm.PortableRandomInit(seed):
            for name, weight in sorted(causal_lm.trained_parameters(model).items()):
                if ".lora_A." in name:
                    weight.data.uniform_(-(weight.shape[1] ** -0.5), weight.shape[1] ** -0.5)
        return model

    def load_unquantized(self, folder: Path, config: dict[str, Any]) -> nn.Module:
        """Load the base model with adapters that are zero, in a form that `merge` accepts.

        A 4-bit model is quantized and then dequantized, because the adapters were trained with its rounded weights.
        """
        model: Any = causal_lm.read_weights(folder, config, self.inference_dtype)
        if self.load_in_4bit:
            quantization.round_weights(model)
        return self.inject(model)

    def save_adapter(self, model: Any, weights: Mapping[str, Tensor], folder: Path, cache: Path) -> None:
        """Save the adapters in the format that ``PeftModel.from_pretrained`` reads.

        `model` must have been returned by `inject`, and may be on any device.
        """
        config, (repository, _, commit) = model.peft_config["default"], self.base.removeprefix(hub.HUB).partition("@")
        config.base_model_name_or_path = repository or str(cache)
        config.revision = commit or None
        config.save_pretrained(folder)
        names = causal_lm.trained_parameters(model)
        save_file(
            {PREFIX + name.replace(".default.", "."): weights[name].clone() for name in names}, folder / WEIGHTS_FILE
        )


def _link_or_copy(target: Path, path: Path) -> None:
    try:
        path.symlink_to(target)
    except FileExistsError:  # Another peer on this machine was faster.
        pass
    except OSError:  # The drive has no symbolic links. A partial copy fails its checksum, and is then replaced.
        shutil.copyfile(target, path)


def is_adapter(folder: Path) -> bool:
    """Return whether a folder holds an adapter rather than a complete model."""
    return any(os.path.exists(folder / name) for name in (WEIGHTS_FILE, CONFIG_FILE))


def base_model_of(init: Path) -> Path:
    """Return the base model of an adapter from `LoraConfig.save_adapter`, or `init` itself if that is no adapter.

    Raises:
        ConfigError: If the adapter does not name its base model.
    """
    if not is_adapter(init):
        return init
    try:
        config = json.loads((init / CONFIG_FILE).read_bytes())
        name, commit = config["base_model_name_or_path"], config.get("revision")
        return Path(f"{hub.HUB}{name}@{commit}" if commit else name)
    except (OSError, ValueError, LookupError, TypeError) as error:
        raise ConfigError(f"the adapter in '{init}' does not name its base model ({error}); export it again") from error


def read_adapter(folder: Path) -> dict[str, Tensor]:
    """Return the weights saved by `LoraConfig.save_adapter`, keyed by parameter name.

    Raises:
        ConfigError: If the adapter file cannot be read.
    """
    try:
        saved = load_file(folder / WEIGHTS_FILE)
    except (OSError, SafetensorError) as error:
        raise ConfigError(f"the adapter in '{folder}' cannot be read ({error}); export it again") from error
    return {name.removeprefix(PREFIX).removesuffix("weight") + "default.weight": each for name, each in saved.items()}


def merge(model: Any) -> nn.Module:
    """Merge the adapters into the base weights in place, and remove the adapter modules."""
    for name, module in list(model.named_modules()):
        if hasattr(module, "lora_A"):
            module.merge()
            # Adapters of stacked expert weights are nested, so only the outermost module is replaced.
            if "base_layer" not in name:
                model.set_submodule(name, module.get_base_layer())
    del model.peft_config
    return model  # type: ignore[no-any-return]


def _hash_files(folder: Path) -> tuple[tuple[str, int, str], ...]:
    found = []
    for path in sorted(each for each in folder.glob("*") if re.match(_FILE_NAME, each.name)):
        with suppress(OSError), path.open("rb") as file:
            found.append((path.name, path.stat().st_size, hashlib.file_digest(file, "sha256").hexdigest()))
    return tuple(found)
