"""Model configurations, from presets or config.json files.

Presets can be resolved without importing torch or transformers.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from peer.errors import ConfigError, suggest
from peer.system import files

CONFIG_SIZE_BYTES = 1 << 18
"""Maximum size of a config.json file, in bytes."""

_BIDIRECTIONAL = ("xlm", "xlnet")
"""Model types that transformers lists as causal although their attention is bidirectional."""

_NOT_ARCHITECTURE = ("_name_or_path", "dtype", "torch_dtype", "transformers_version")
"""Config keys that describe how a model was saved and must not affect the run id."""


_KERNELS = ("attn_implementation", "attn_implementation_internal", "experts_implementation", "use_kernels")
"""Suffixes of the config keys used to select kernels. Transformers may download such kernels from the Hub."""


GPT2_TOKENS = 50257
"""Size of the GPT-2 vocabulary. The last token in the vocabulary is the end-of-text token."""

BASELINE = "gpt2-124m"
"""Name of the preset that follows the original GPT-2 training recipe and serves as a baseline."""

INIT_KEY = "peerloom_init"
"""Config key that selects peerloom's weight initialization instead of the default. Transformers ignores this key."""


def _gpt2(layers: int, width: int, heads: int, positions: int, vocabulary: int) -> dict[str, Any]:
    # All values are explicit, so that a changed default in transformers does not affect a run.
    return {
        "model_type": "gpt2",
        "n_layer": layers,
        "n_embd": width,
        "n_head": heads,
        "n_positions": positions,
        "vocab_size": vocabulary,
        "activation_function": "gelu_pytorch_tanh",
        "layer_norm_epsilon": 1e-5,
        "initializer_range": 0.02,
        "embd_pdrop": 0.0,
        "attn_pdrop": 0.0,
        "resid_pdrop": 0.0,
        "tie_word_embeddings": True,
        "bos_token_id": vocabulary - 1,
        "eos_token_id": vocabulary - 1,
    }


def _qwen3(layers: int, width: int, heads: int, mlp_width: int, positions: int) -> dict[str, Any]:
    return {
        "model_type": "qwen3",
        "num_hidden_layers": layers,
        "hidden_size": width,
        "intermediate_size": mlp_width,
        "num_attention_heads": heads,
        "num_key_value_heads": heads,
        "head_dim": width // heads,
        "max_position_embeddings": positions,
        "vocab_size": 50304,  # GPT-2's vocabulary size, padded to a multiple of 128 for tensor cores.
        "hidden_act": "silu",
        "rms_norm_eps": 1e-6,
        "rope_theta": 10000.0,
        "attention_bias": False,
        "tie_word_embeddings": True,
        "bos_token_id": GPT2_TOKENS - 1,
        "eos_token_id": GPT2_TOKENS - 1,
        INIT_KEY: "fan_in",
    }


_PRESETS = {
    "gpt-nano": _gpt2(5, 128, 4, 256, 257),  # 1.1 M parameters, with a byte-level vocabulary
    "gpt-10m": _qwen3(6, 160, 5, 448, 512),  # 10.0 M parameters, including 8.0 M embedding parameters
    "gpt-125m": _qwen3(12, 768, 12, 2048, 1024),  # 123.6 M parameters
    "gpt-350m": _qwen3(24, 1024, 16, 2688, 1024),  # 350.4 M parameters
    "gpt-720m": _qwen3(30, 1344, 21, 3584, 1024),  # 718.0 M parameters
    BASELINE: _gpt2(12, 768, 12, 1024, GPT2_TOKENS),  # The original GPT-2 small, with 124.4 M parameters
}


def preset_names() -> tuple[str, ...]:
    """Return the names of all presets."""
    return tuple(_PRESETS)


def tokenizer_for(model: str, config: Mapping[str, Any], base: Path | None = None) -> str:
    """Return the path of the tokenizer.json next to a config file.

    If there is no such file, this function falls back to "gpt2", or to "bytes" if the model's vocabulary is too small
    for the GPT-2 tokenizer.
    """
    path = (base or Path()) / ("" if _is_text(model) else model)
    beside = (path if os.path.isdir(path) else path.parent) / "tokenizer.json"
    if os.path.isfile(beside):
        return os.path.abspath(beside)
    words = config.get("vocab_size")
    return "bytes" if isinstance(words, int) and words < GPT2_TOKENS else "gpt2"


def resolve_config(model: str, base: Path | None = None) -> dict[str, Any]:
    """Return the config of a causal language model as a dict.

    Args:
        model: A preset name, a path to a config.json file or its folder, or a JSON string.
        base: Folder against which relative paths are resolved.

    Raises:
        ConfigError: If the config is missing, is invalid, or does not describe a supported causal language model.
    """
    if model in _PRESETS:
        return dict(_PRESETS[model])
    if _is_text(model):
        where, config = "{…}", _parsed(model, "{…}")
    else:
        path = (base or Path()) / model
        # Unlike Path.exists, os.path.exists does not raise an error for strings that are not valid paths.
        if os.path.exists(path / "config.json"):
            path = path / "config.json"
        if not os.path.isfile(path):
            raise ConfigError(
                f"unknown model '{model}'{suggest(model, _PRESETS)}; use a preset ({', '.join(_PRESETS)}), or a "
                "transformers config.json or its folder. For a model on the Hugging Face Hub, use --init hf:OWNER/NAME"
            )
        where, config = str(path), _read(path)
    _check(config, where)
    return {key: value for key, value in _without_kernels(config).items() if key not in _NOT_ARCHITECTURE}


def preset_text(config: Mapping[str, Any]) -> str:
    """Serialize a config as JSON that is valid inside a TOML multi-line literal string."""
    lines = ",\n".join(f"  {json.dumps(key)}: {json.dumps(value)}" for key, value in config.items())
    return f"{{\n{lines}\n}}".replace("'", "\\u0027").replace("\x7f", "\\u007f")


def preset_of_text(model: str) -> str | None:
    """Return the name of the preset whose config equals this JSON text, or None if there is no match."""
    config = _parsed(model, "{…}") if _is_text(model) else None
    return next((name for name, preset in _PRESETS.items() if _is_same_json(preset, config)), None)


def _is_same_json(one: object, other: object) -> bool:
    # Compare the serialized values, because 0 and 0.0 are equal in Python but produce different run ids.
    return json.dumps(one, sort_keys=True) == json.dumps(other, sort_keys=True)


def _is_text(model: str) -> bool:
    return model.lstrip().startswith("{")


def _without_kernels(value: Any) -> Any:
    if not isinstance(value, dict):
        return value
    return {key: _without_kernels(inner) for key, inner in value.items() if not key.endswith(_KERNELS)}


def _read(path: Path) -> dict[str, Any]:
    try:
        with path.open("rb") as file:
            raw = file.read(CONFIG_SIZE_BYTES + 1)
    except OSError as error:
        raise ConfigError(f"cannot read model config '{path}': {error.strerror}") from error
    # An oversized file is replaced by a placeholder that `_parsed` rejects.
    return _parsed(raw if len(raw) <= CONFIG_SIZE_BYTES else b"[]", str(path))


def _parsed(raw: str | bytes, where: str) -> dict[str, Any]:
    try:
        config = json.loads(raw)
    except (ValueError, RecursionError) as error:  # The input is not valid JSON or UTF-8, or is nested too deeply.
        raise ConfigError(f"model config '{where}' is not JSON ({error}); use a transformers config.json") from error
    if not isinstance(config, dict):
        raise ConfigError(f"model config '{where}' is too large or not a JSON object; use a transformers config.json")
    try:
        files.check_bounds(config)
    except ConfigError as error:
        raise ConfigError(f"model config '{where}': {error}") from error
    return config


def _check(config: dict[str, Any], path: str) -> None:
    from transformers.models.auto import modeling_auto as auto

    if _asks_for_code(config):
        raise ConfigError(f"model config '{path}' requires custom code (auto_map), which is never run; remove auto_map")
    if config.get("model_type") is None:
        raise ConfigError(f"model config '{path}' has no model_type; use the config.json of a transformers model")
    kind, causal = str(config["model_type"]), auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES
    encoders = auto.MODEL_FOR_MASKED_LM_MAPPING_NAMES.keys() - auto.MODEL_FOR_SEQ_TO_SEQ_CAUSAL_LM_MAPPING_NAMES.keys()
    if kind not in causal or kind in _BIDIRECTIONAL or (kind in encoders and config.get("is_decoder") is not True):
        hint = "" if kind in auto.MODEL_MAPPING_NAMES or kind in causal else suggest(kind, causal)
        raise ConfigError(
            f"model config '{path}' is of type '{kind}'{hint}, not a causal language model that transformers supports; "
            "upgrade transformers, or use a type such as llama"
        )


def _asks_for_code(value: Any) -> bool:
    if isinstance(value, dict):
        return "auto_map" in value or any(_asks_for_code(inner) for inner in value.values())
    return False
