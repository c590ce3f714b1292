"""Store a frozen model in 4 bits with bitsandbytes, as in QLoRA (arXiv:2305.14314).

The linear layers use the NF4 data type with double quantization, except for the output head and the layers that Mamba's
kernels read directly. Embeddings and the stacked weights of a mixture of experts are not linear layers.
"""

import importlib.util
import logging
from typing import Any

import torch
from torch import nn

from peer.errors import ConfigError
from peer.lm.models import layers
from peer.system.installation import package_command

BYTES_PER_WEIGHT = 1 / 2 + 1 / 64 + 4 / (64 * 256)
"""Four bits, an 8-bit scale for each block of 64 weights, and a float32 scale for each group of 256 blocks."""


def require_bitsandbytes() -> None:
    """Raise `ConfigError` if bitsandbytes is not installed."""
    if importlib.util.find_spec("bitsandbytes") is None:
        raise ConfigError(
            "this run loads its base model in 4 bits, which requires bitsandbytes (the extra 'qlora'); install it "
            f"with: {package_command('bitsandbytes')}"
        )


def loading_options(model: nn.Module, dtype: torch.dtype, device: torch.device) -> dict[str, Any]:
    """Return the arguments that make ``from_pretrained`` quantize each weight on `device` as it is read.

    `model` is an unquantized model of the same architecture, and may be on the meta device.

    Raises:
        ConfigError: If bitsandbytes is not installed.
    """
    require_bitsandbytes()
    from transformers import BitsAndBytesConfig

    config = BitsAndBytesConfig(
        load_in_4bit=True,
        bnb_4bit_quant_type="nf4",
        bnb_4bit_use_double_quant=True,
        bnb_4bit_compute_dtype=dtype,
        llm_int8_skip_modules=skipped_layers(model),
    )
    return {"quantization_config": config, "device_map": {"": device}}


def disable_cpu_inference_kernel(model: nn.Module) -> None:
    """Make a quantized model compute the same function in evaluation mode as in training mode.

    On some CPUs, bitsandbytes otherwise repacks the weights for a bfloat16 kernel, which has no backward pass.
    """
    for module in model.modules():
        if hasattr(module, "support_avx512bf16_for_cpu"):
            module.support_avx512bf16_for_cpu = False  # type: ignore[assignment]


def frozen_bytes(model: Any, dtype: torch.dtype, in_4bit: bool) -> int:
    """Return the memory that the frozen parameters take once they are loaded.

    Args:
        model: An unquantized transformers model, which may be on the meta device.
        dtype: The dtype of the parameters that are not quantized.
        in_4bit: Whether the linear layers are quantized. The result then includes one dequantized matrix, which each
            layer needs temporarily. Embeddings and the stacked weights of a mixture of experts are never quantized.
    """
    frozen = sum(each.numel() for each in model.parameters() if not each.requires_grad)
    quantized = linear_layers(model).values() if in_4bit else ()
    counts = [each.weight.numel() for each in quantized if not each.weight.requires_grad]
    return int(BYTES_PER_WEIGHT * sum(counts) + dtype.itemsize * (frozen - sum(counts) + max(counts, default=0)))


def round_weight(layer: nn.Module, weight: torch.Tensor) -> torch.Tensor:
    """Return the values that a weight of one of the `linear_layers` has after quantization.

    Raises:
        ConfigError: If bitsandbytes is not installed.
    """
    require_bitsandbytes()
    from bitsandbytes import functional

    is_transposed = not isinstance(layer, nn.Linear)  # GPT-2 stores the transpose.
    matrix = weight.T if is_transposed else weight
    packed, state = functional.quantize_4bit(matrix.contiguous(), compress_statistics=True, quant_type="nf4")
    rounded: torch.Tensor = functional.dequantize_4bit(packed, state)
    return rounded.T if is_transposed else rounded


def skipped_layers(model: Any) -> list[str]:
    """Return the names of the linear layers that are not quantized, as ``llm_int8_skip_modules`` takes them."""
    from transformers.quantizers.base import HfQuantizer

    usual = HfQuantizer.get_modules_to_not_convert(model, None, model._keep_in_fp32_modules)
    return sorted({*usual, *layers.fused_layers(model)})


def count_quantized(model: nn.Module) -> int:
    """Count the frozen parameters of an unquantized model that loading it in 4 bits would quantize."""
    return sum(each.weight.numel() for each in linear_layers(model).values() if not each.weight.requires_grad)


def linear_layers(model: nn.Module) -> dict[str, Any]:
    """Return the layers that transformers quantizes, by name."""
    from transformers.pytorch_utils import Conv1D
    from transformers.quantizers.quantizers_utils import should_convert_module

    skipped = skipped_layers(model)
    linear = {name: each for name, each in model.named_modules() if type(each) in (nn.Linear, Conv1D)}
    return {name: each for name, each in linear.items() if should_convert_module(name, skipped)}


# On some CPUs, importing bitsandbytes warns that the optional package for the kernel disabled above is missing.
logging.getLogger("bitsandbytes.backends.cpu.ops").setLevel(logging.ERROR)
