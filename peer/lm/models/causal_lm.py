"""Causal language models, built from a config and a seed. The architectures come from transformers.

A run's initial weights are either generated from its seed or loaded from a folder of safetensors files. The same seed
produces the same random numbers on every machine.
"""

import hashlib
import json
import math
import re
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any, cast

import numpy as np
import torch
from numpy.typing import NDArray
from safetensors import SafetensorError
from torch import Tensor, nn
from torch.nn import functional
from torch.utils._python_dispatch import TorchDispatchMode

from peer.errors import ConfigError
from peer.lm.device import memory_error
from peer.lm.models import configs, hub, quantization
from peer.lm.models.configs import INIT_KEY, import_transformers, quiet_transformers
from peer.lm.models.hub_client import SAFETENSORS_ADVICE
from peer.lm.models.meta_models import build_within_limits, count_elements
from peer.replica.state import all_finite, hash_model, is_out_of_memory, state_of
from peer.system import memory
from peer.system.units import size

Draw = Callable[[tuple[int, ...]], NDArray[np.float64]]

_BLOCK = 1 << 20
"""Number of values sampled per chunk, which limits the size of the temporary float64 array."""


class PortableRandomInit(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Dispatch mode that draws normal and uniform samples from NumPy's PCG64 in float64.

    NumPy is used because all peers of a run need identical initial weights. PyTorch's `normal_` is not bitwise
    reproducible across CPUs, because it uses a different kernel for each instruction set.
    """

    def __init__(self, seed: int) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._generator = np.random.Generator(np.random.PCG64(seed))

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Intercept normal and uniform sampling, and forward all other operations."""
        aten = torch.ops.aten
        if func is aten.normal_.default:
            mean, deviation = _numbers(args)
            return self._fill(args[0], self._generator.standard_normal, deviation, mean)
        if func is aten.uniform_.default:
            low, high = _numbers(args)
            return self._fill(args[0], self._generator.random, high - low, low)
        return func(*args, **(kwargs or {}))

    def _fill(self, target: Tensor, draw: Draw, scale: float, shift: float) -> Tensor:
        rows = target if target.dim() else target.view(1)
        step = max(1, _BLOCK * len(rows) // max(1, rows.numel()))
        for part in torch.split(rows, step):
            part.copy_(torch.from_numpy(draw(tuple(part.shape)) * scale + shift))
        return target


class _SkipRandomInit(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Dispatch mode that leaves a parameter uninitialized instead of drawing normal or uniform samples for it."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        aten = torch.ops.aten
        if func in (aten.normal_.default, aten.uniform_.default) and isinstance(args[0], nn.Parameter):
            return args[0]
        return func(*args, **(kwargs or {}))


def _numbers(args: tuple[Any, ...]) -> tuple[float, float]:
    # torch omits arguments that equal the default, which is (0, 1) for both distributions.
    given = args[1:]
    return (given[0] if given else 0.0), (given[1] if len(given) > 1 else 1.0)


def build_model(config: dict[str, Any], seed: int) -> torch.nn.Module:
    """Build a model from a config, on the CPU in float32, in training mode and with dropout disabled.

    The same config and seed (≥ 0) give bitwise identical weights on every machine, provided that the architecture uses
    only normal and uniform initialization. The global random state is not modified.

    Raises:
        PeerError: If transformers rejects the config, or if the model is larger than this machine's memory.
    """
    if INIT_KEY in config:
        return _initialize_by_fan_in(build_for_loading(config, seed), seed)
    _check_memory(build_on_meta(config))
    return _build_on_cpu(config, seed, PortableRandomInit(seed))


def build_for_loading(config: dict[str, Any], seed: int) -> torch.nn.Module:
    """Like `build_model`, but the trained parameters that would be random are uninitialized, and must be overwritten.

    Drawing them takes several times as long as loading them.
    """
    _check_memory(empty := build_on_meta(config))
    if fixed_tensors(empty):  # Their values may depend on all samples that were drawn before them.
        return _build_on_cpu(config, seed, PortableRandomInit(seed))
    return _build_on_cpu(config, seed, _SkipRandomInit())  # type: ignore[no-untyped-call]


def _check_memory(empty: nn.Module) -> None:
    if (size_bytes := 4 * count_elements(empty)) > memory.max_bytes():
        raise memory_error(torch.device("cpu"), f"the {size(size_bytes)} of the model's weights")


def _build_on_cpu(config: dict[str, Any], seed: int, sampling: TorchDispatchMode) -> nn.Module:
    with torch.random.fork_rng(devices=[]), torch.device("cpu"), sampling:
        # Avoid torch.manual_seed, because it also seeds the accelerator generators, which fork_rng does not restore.
        torch.default_generator.manual_seed(seed)
        return _instantiate(config)


def _initialize_by_fan_in(model: Any, seed: int) -> nn.Module:
    """Initialize each weight matrix from N(0, 1 / (3 × columns)).

    The variance of residual output projections is additionally scaled by 1 / (2 × layers).

    Each matrix has its own random number generator, whose seed is derived from the parameter name, so the result does
    not depend on the order in which transformers initializes the parameters.
    """
    for name, weight in model.named_parameters():
        if weight.ndim == 2:
            branches = 2 * model.config.num_hidden_layers if name.endswith(("o_proj.weight", "down_proj.weight")) else 1
            with PortableRandomInit(int.from_bytes(hashlib.sha256(f"{seed} {name}".encode()).digest())):
                weight.data.normal_(0, 1 / math.sqrt(3 * weight.shape[1] * branches))
    return cast(nn.Module, model)


def build_on_meta(config: dict[str, Any]) -> torch.nn.Module:
    """Build a model without allocating weights.

    Raises:
        ConfigError: If transformers rejects the config, or if the model exceeds `peer.lm.models.size_limits`.
    """
    return build_within_limits(lambda: _instantiate(config))


def loss(model: Callable[..., Any], inputs: Tensor, targets: Tensor) -> Tensor:
    """Return the mean next-token cross-entropy as a float32 scalar.

    Args:
        model: A causal language model.
        inputs: Token ids, as an int64 tensor of shape (batch, length).
        targets: The id of the token that follows each input token. Has the same shape as ``inputs``.
    """
    logits = model(input_ids=inputs, use_cache=False).logits  # (batch, length, vocabulary)
    return functional.cross_entropy(logits.float().flatten(0, 1), targets.flatten())


def trained_parameters(model: torch.nn.Module) -> dict[str, Tensor]:
    """Return the trainable parameters by name, without copying them. Tied parameters appear only once."""
    return {name: weight for name, weight in model.named_parameters() if weight.requires_grad}


def fixed_tensors(model: torch.nn.Module) -> dict[str, Tensor]:
    """Return a model's frozen parameters and persistent buffers without copying them."""
    frozen = {name: weight.detach() for name, weight in model.named_parameters() if not weight.requires_grad}
    # Non-persistent buffers are omitted because they are derived from the config.
    kept = model.state_dict(keep_vars=True)
    return frozen | {name: buffer for name, buffer in model.named_buffers() if name in kept}


def weights_hash(model: torch.nn.Module) -> str:
    """Return the `Run.init_hash` of a model."""
    return hash_model(state_of(model))


def check_tokenizer_fits(config: dict[str, Any], vocabulary_size: int, sequence_length: int) -> None:
    """Raise `ConfigError` if the tokenizer's vocabulary or the sequence length exceeds the model's limits."""
    shape = configs.shape_of(config)
    if 0 < shape.vocabulary < vocabulary_size:
        raise ConfigError(
            f"the tokenizer has {vocabulary_size} tokens, but the model has only {shape.vocabulary}; use the matching "
            f"tokenizer or, for an untrained model, set vocab_size to {vocabulary_size}"
        )
    if 0 < shape.context_length < sequence_length:
        raise ConfigError(
            f"sequence_length ({sequence_length}) must not exceed the model's context length ({shape.context_length})"
        )


def _instantiate(config: dict[str, Any]) -> torch.nn.Module:
    if INIT_KEY in config and (config[INIT_KEY], config.get("model_type")) != ("fan_in", "qwen3"):
        raise ConfigError(f'{INIT_KEY} must be "fan_in" and requires a qwen3 model; remove it from the config')
    settings = configs.text_settings(config)
    with configs.explain_errors(config):
        model: nn.Module = import_transformers().AutoModelForCausalLM.from_config(
            settings, dtype=torch.float32, trust_remote_code=False
        )
    return model.train()


_PLAIN = ("model.safetensors", "model.safetensors.index.json")
_MISMATCH_ELEMENTS = 2**26
"""Up to this excess of parameters over stored bytes, a model is loaded, so that the error can name the tensor."""

_OLD_BUFFERS = re.compile(r"\.(masked_bias|inv_freq|position_ids)$")
"""Buffers that older versions of transformers saved in checkpoints and that newer versions recompute."""

_TEXT_MODEL_PREFIXES = {
    r"^language_model\.model\.": "model.",
    r"^language_model\.lm_head\.": "lm_head.",
    r"^model\.language_model\.": "model.",
    r"^model\.text_model\.": "model.",
}
"""The prefixes of the text model's tensors in the checkpoint of a multimodal model, and their replacements."""


def initial_weights(config: dict[str, Any], seed: int, folder: Path | None = None) -> nn.Module:
    """Return a model that is loaded from `folder`, or initialized from the seed if `folder` is None.

    Raises:
        ConfigError: If the config or the weights are invalid.
    """
    return build_model(config, seed) if folder is None else read_weights(folder, config)


def weights_hash_of_folder(folder: Path, config: dict[str, Any]) -> str:
    """Compute the `init_hash` of the weights in a folder.

    Raises:
        ConfigError: If the weights cannot be loaded.
    """
    return weights_hash(read_weights(folder, config))


def read_weights(
    folder: Path, config: dict[str, Any], dtype: torch.dtype = torch.float32, quantize_on: torch.device | None = None
) -> nn.Module:
    """Load a model from a transformers folder (possibly sharded) or the Hub, using the given `dtype`.

    Of a multimodal model, only the text model is loaded. The model is loaded onto the CPU. If `quantize_on` is given,
    it is instead loaded onto that device, and its linear layers are frozen and quantized to 4 bits.

    Raises:
        ConfigError: If a tensor is pickled, quantized, missing, unexpected, of the wrong shape or not finite.
    """
    folder = hub.local_folder(folder)
    check_folder(folder, config)
    is_multimodal = configs.is_multimodal(config)
    empty = build_on_meta(config)
    _check_stored_size(folder, empty)
    errors: tuple[type[Exception], ...] = (OSError, SafetensorError, *configs.config_errors())
    with quiet_transformers():
        options = quantization.loading_options(empty, dtype, quantize_on) if quantize_on else {}
        try:
            found: Any = import_transformers().AutoModelForCausalLM.from_pretrained(
                folder,
                config=configs.text_settings(config),
                key_mapping=_TEXT_MODEL_PREFIXES if is_multimodal else None,
                dtype=dtype,
                use_safetensors=True,
                local_files_only=True,
                trust_remote_code=False,
                ignore_mismatched_sizes=True,  # reported below
                output_loading_info=True,
                **options,
            )
        except errors as error:
            if is_out_of_memory(error):
                raise memory_error(quantize_on or torch.device("cpu"), "the model's weights") from None
            why = " ".join(str(error).split())[:300]
            raise ConfigError(f"'{folder}' cannot be read: {why}; download it again, or run git lfs pull") from error
    model: nn.Module = found[0]
    report = found[1]
    expected = dict(empty.named_parameters())
    if problems := _find_mismatches(model, expected, report, is_multimodal):
        raise ConfigError(f"weights in '{folder}' do not match config.json: {min(problems)}; use the matching config")
    for name, weight in expected.items():
        # Restore requires_grad, which is reset when the model is loaded.
        loaded = model.get_parameter(name)
        loaded.requires_grad_(weight.requires_grad and loaded.is_floating_point())
    tensors: list[Tensor] = [*model.parameters(), *model.buffers()]
    for tensor in (each for each in tensors if each.is_cpu):
        # Copy the data, because the memory-mapped files may later be modified or deleted.
        tensor.data = tensor.data.clone()
    for name, value in trained_parameters(model).items():
        if not all_finite({name: value}):
            raise ConfigError(f"'{name}' in '{folder}' contains NaN or infinity; use another checkpoint")
    quantization.disable_cpu_inference_kernel(model)
    return model.train()


def _find_mismatches(
    model: nn.Module, expected: Collection[str], report: dict[str, Any], is_multimodal: bool
) -> list[str]:
    """Describe how a loaded model differs from the `expected` parameters, given the `report` of transformers."""
    unexpected = [name for name in report["unexpected_keys"] if not _OLD_BUFFERS.search(name)]
    if is_multimodal:  # Only the tensors of the other towers may be left over.
        parts = {tuple(name.split(".")[:2]) for name in expected}
        unexpected = [name for name in unexpected if tuple(name.split(".")[:2]) in parts]
    return [
        *(f"'{name}' has shape {tuple(found)}, not {tuple(shape)}" for name, found, shape in report["mismatched_keys"]),
        *(f"'{name}' is missing" for name in report["missing_keys"]),
        *(f"'{name}' is unexpected" for name in unexpected),
        *(f"'{name}' contradicts tie_word_embeddings" for name, _ in model.named_parameters() if name not in expected),
        *report.get("error_msgs", ()),
    ]


def _check_stored_size(folder: Path, empty: nn.Module) -> None:
    """Refuse a config that is far too large for its files, for which transformers would initialize the difference."""
    stored_bytes = sum(each.stat().st_size for each in folder.glob("*.safetensors") if each.is_file())
    if (count := sum(each.numel() for each in empty.parameters())) > stored_bytes + _MISMATCH_ELEMENTS:
        raise ConfigError(
            f"weights in '{folder}' do not match config.json: it describes {count:,} parameters, but the files have "
            f"only {size(stored_bytes)}; use the matching config, download the model again, or run git lfs pull"
        )


def check_folder(folder: Path, config: dict[str, Any]) -> None:
    """Reject unsafe or unsupported weight files before any of them is loaded."""
    if not any((folder / name).is_file() for name in _PLAIN):
        raise ConfigError(f"there is no {_PLAIN[0]} in '{folder}'; {SAFETENSORS_ADVICE}")
    _check_index(folder / _PLAIN[1])
    check_unquantized(folder, config)


def check_unquantized(model: Path, config: dict[str, Any]) -> None:
    """Raise `ConfigError` if a config says that the weights of `model`, a folder or a Hub model, are quantized."""
    for each in (config, config.get("text_config")):
        if isinstance(each, dict) and each.get("quantization_config"):
            raise ConfigError(
                f"the weights in '{model}' are quantized, so they cannot be trained; use a copy of the model in "
                "bfloat16, float16 or float32, with --lora and --load-in-4bit if memory is scarce. Its name usually "
                "lacks a suffix such as -FP8, -AWQ or -4bit, or ends in -BF16"
            )


def _check_index(index: Path) -> None:
    """Reject a shard index that refers to anything other than safetensors files in the same folder."""
    try:
        named = set(json.loads(index.read_bytes())["weight_map"].values())
    except OSError, ValueError, LookupError, AttributeError, TypeError:
        return  # The index is missing or invalid. An invalid index is reported later by transformers.
    for name in sorted(map(str, named)):
        if Path(name).name != name or not name.endswith(".safetensors"):
            raise ConfigError(f"'{index}' lists '{name}', which must be a safetensors file in the same folder")
