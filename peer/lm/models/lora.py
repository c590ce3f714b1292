"""Apply low-rank adaptation (LoRA, arXiv:2106.09685) to a frozen base model with peft.

The adapters are injected in place, so the result is still a transformers model. The float32 adapters are the only
trainable parameters. The swarm averages them like any other weights.
"""

import warnings
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import torch
from pydantic import Field
from torch import Tensor, nn

from peer.errors import ConfigError
from peer.lm.models import causal_lm, layers, quantization
from peer.lm.models.adapter_files import MAX_RANK, adapter_layers, base_model_of, initialize_adapters
from peer.lm.models.base_files import BaseFiles
from peer.lm.models.hub import PrivateModel
from peer.lm.models.hub_client import reason
from peer.lm.models.redistribution import Serving

_CPU = torch.device("cpu")

MAX_FLOAT32_BYTES = 2**31
"""Base models up to this size, in bytes, are evaluated in float32. Larger models use bfloat16."""


@dataclass(frozen=True, kw_only=True)
class LoraConfig(BaseFiles):
    """The [lora] section of a manifest. Adapters are added to the `peer.lm.models.layers.adaptable_layers`.

    Attributes:
        rank: Rank of the adapters.
        alpha: The adapters' output is scaled by ``alpha / rank``.
        load_in_4bit: Whether every peer quantizes the base model to 4 bits when loading it (QLoRA).
        serve: When a peer may download the base model from other peers: "never", "fallback" or "always".
    """

    rank: Annotated[int, Field(ge=1, le=MAX_RANK)]
    alpha: Annotated[int, Field(ge=1, le=2**16)] = 32
    load_in_4bit: bool = False
    serve: Serving = "never"

    @property
    def inference_dtype(self) -> torch.dtype:
        """The dtype in which the base model is loaded for evaluation."""
        return torch.float32 if self.size_bytes <= MAX_FLOAT32_BYTES else torch.bfloat16

    def find_base(self, cache: Path, init: Path | None = None) -> Path:
        """Return a folder that contains the verified base model.

        If `cache` already holds the model, `cache` is returned. If `init` is given, its files are symlinked into
        `cache`, and `cache` is returned. Otherwise, the model is downloaded from the Hub and the download folder is
        returned, unless the model is private. Only the files in `cache` can be served to other peers. Without this
        restriction, a manifest could cause a peer to redistribute a gated model to which its Hub account has access.

        Raises:
            PeerError: If the model is not available, or its checksums do not match.
        """
        if self.is_in(cache):
            return cache
        if init is not None:
            self.link(self.verified_folder(base_model_of(init)), cache)
            return cache
        if not self.base:
            raise ConfigError(
                "the base model is missing or damaged; pass its folder to peer join with --init, or to other commands "
                "with --base"
            )
        try:
            return self.verified_folder(Path(self.base), wait=self.serve == "never", is_chosen=False)
        except PrivateModel as error:
            effect = "learn from it" if self.serve == "never" else "download it from you"
            raise PrivateModel(
                f"{error}; if the run's members may {effect}, add --init {self.base} to peer join, or pass it to other "
                "commands with --base"
            ) from error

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
        initialize_adapters(causal_lm.trained_parameters(model), seed)
        return model

    def merging_updates(
        self, config: dict[str, Any], weights: Mapping[str, Tensor]
    ) -> dict[str, Callable[[Tensor], Tensor]]:
        """Return, for each base weight that merging the adapters changes, a function that computes its new value.

        A 4-bit weight is first quantized and dequantized, because the adapters were trained with its rounded value.
        """
        model = causal_lm.build_on_meta(config)
        quantized = quantization.linear_layers(model) if self.load_in_4bit else {}
        self.inject(model).load_state_dict(weights, strict=False, assign=True)
        adapters = adapter_layers(model)

        def merge(name: str, weight: Tensor) -> Tensor:
            if name in quantized:
                weight = quantization.round_weight(quantized[name], weight)
            return weight + adapters[name].get_delta_weight("default").detach() if name in adapters else weight

        return {f"{name}.weight": partial(merge, name) for name in {*quantized, *adapters}}
