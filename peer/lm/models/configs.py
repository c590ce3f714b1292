"""Model configurations, from presets or config.json files.

A run holds its config as the JSON that was published, so the run id does not depend on the version of transformers.
Only transformers interprets that JSON. Presets can be resolved without importing torch or transformers.
"""

import json
import math
import os
import threading
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from peer.errors import ConfigError, suggest
from peer.lm.models.size_limits import check_sizes
from peer.system import files

if TYPE_CHECKING:
    from transformers import PretrainedConfig

CONFIG_SIZE_BYTES = 1 << 18
"""Maximum size of a config.json file, in bytes."""

_BIDIRECTIONAL = ("xlm", "xlnet")
"""Model types that transformers lists as causal although their attention is bidirectional."""

_NOT_ARCHITECTURE = ("_name_or_path", "dtype", "torch_dtype", "transformers_version")
"""Config keys that describe how a model was saved and must not affect the run id."""

_CODE = (
    *("auto_map", "transformers_weights"),
    *("attn_implementation", "attn_implementation_internal", "experts_implementation", "use_kernels"),
)
"""Suffixes of the config keys that make transformers load custom code, unchecked weight files or Hub kernels."""

_FLOAT_TAG = "__float__"
"""Transformers writes an infinite value as ``{"__float__": "Infinity"}``, because JSON has no such number."""

_SHAPE_KEYS = ("num_hidden_layers", "hidden_size", "vocab_size", "max_position_embeddings")
"""The fields of `ModelShape`, under the names that transformers provides for all architectures."""

_IMPORTING = threading.Lock()

GPT2_TOKENS = 50257
"""Size of the GPT-2 vocabulary. The last token in the vocabulary is the end-of-text token."""

BASELINE = "gpt2-124m"
"""Name of the preset that follows the original GPT-2 training recipe and serves as a baseline."""

INIT_KEY = "peerloom_init"
"""Config key that selects peerloom's weight initialization instead of the default. Transformers ignores this key."""


@dataclass(frozen=True)
class ModelShape:
    """The dimensions of a language model, or of the text model within a multimodal model.

    A dimension is 0 if the architecture does not declare it.
    """

    layers: int
    width: int
    vocabulary: int
    context_length: int

    def limit_length(self, length: int) -> int:
        """Return `length`, or the context length if that is shorter."""
        return min(length, self.context_length or length)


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
    return "bytes" if 0 < shape_of(config).vocabulary < GPT2_TOKENS else "gpt2"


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
    resolved = {key: value for key, value in without_code(config).items() if key not in _NOT_ARCHITECTURE}
    _check(resolved, where, has_custom_code="auto_map" in config)
    return resolved


def shape_of(config: Mapping[str, Any]) -> ModelShape:
    """Return the dimensions of the model that is trained.

    Raises:
        ConfigError: If transformers rejects the config.
    """
    if config not in _PRESETS.values():
        return _read_shape(json.dumps(config))
    is_gpt2 = config["model_type"] == "gpt2"
    keys = ("n_layer", "n_embd", "vocab_size", "n_positions") if is_gpt2 else _SHAPE_KEYS
    return ModelShape(*(config[key] for key in keys))


@lru_cache
def _read_shape(text: str) -> ModelShape:
    config = json.loads(text)
    with explain_errors(config):
        settings = text_settings(config).get_text_config()
        values = [getattr(settings, key, None) for key in _SHAPE_KEYS]
    return ModelShape(*(max(0, value) if isinstance(value, int) else 0 for value in values))


def config_settings(config: Mapping[str, Any]) -> PretrainedConfig:
    """Return the transformers config object of the whole model, with dropout disabled.

    Raises:
        ConfigError: If a size exceeds its limit, or if transformers rejects the config.
    """
    check_sizes(config)
    # Published configs have deprecated keys, which their users cannot change.
    with explain_errors(config), quiet_transformers(), warnings.catch_warnings(action="ignore", category=FutureWarning):
        # This is also a copy, which is needed because transformers modifies nested values such as rope_scaling.
        values = json.loads(json.dumps(config), object_hook=_decode_float)
        settings: PretrainedConfig = import_transformers().AutoConfig.for_model(**values)
        _disable_dropout(settings)
    check_sizes(vars(settings))  # Some sizes are computed from others.
    return settings


def text_settings(config: Mapping[str, Any]) -> PretrainedConfig:
    """Return the transformers config object of the model that is trained: the text model, if it is multimodal.

    Raises:
        ConfigError: If transformers rejects the config.
    """
    settings = config_settings(config)
    text: Any = getattr(settings, "text_config", None)
    if type(text) not in import_transformers().MODEL_FOR_CAUSAL_LM_MAPPING:
        return settings
    if "tie_word_embeddings" in config:  # The output layer belongs to the outer model.
        text.tie_word_embeddings = settings.tie_word_embeddings
    return cast("PretrainedConfig", text)


def is_multimodal(config: Mapping[str, Any]) -> bool:
    """Return whether the model that is trained is only the text model within the model that a config describes."""
    return type(text_settings(config)) is not type(config_settings(config))


def import_transformers() -> Any:
    """Import transformers lazily under a lock, because the import is slow and not thread-safe."""
    with _IMPORTING:
        import transformers

        _ = transformers.AutoModelForCausalLM  # Accessing this attribute triggers most of the lazy imports.
    return transformers


@contextmanager
def quiet_transformers() -> Iterator[None]:
    """Suppress the progress bars and warnings of transformers."""
    logging = import_transformers().utils.logging
    bars, level = logging.is_progress_bar_enabled(), logging.get_verbosity()
    logging.disable_progress_bar()
    logging.set_verbosity_error()
    try:
        yield
    finally:
        logging.set_verbosity(level)
        if bars:
            logging.enable_progress_bar()


def config_errors() -> tuple[type[Exception], ...]:
    """Return the exceptions that transformers raises for invalid or inconsistent config values."""
    from huggingface_hub.errors import StrictDataclassError

    built_in = (ArithmeticError, AssertionError, AttributeError, ImportError, LookupError, RuntimeError, TypeError)
    return (*built_in, ValueError, StrictDataclassError)


@contextmanager
def explain_errors(config: Mapping[str, Any]) -> Iterator[None]:
    """Convert the exceptions of `config_errors` to `ConfigError`."""
    try:
        yield
    except ConfigError:
        raise
    except config_errors() as error:
        why = " ".join(str(error).split())
        raise ConfigError(
            f"transformers cannot build a model from this '{config.get('model_type')}' config: {why}"
        ) from error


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


def without_code(value: Any) -> Any:
    """Return a config without the keys that would make transformers load code or unchecked files."""
    if not isinstance(value, dict):
        return value
    return {key: without_code(inner) for key, inner in value.items() if not key.endswith(_CODE)}


def _encode_float(name: str) -> Any:
    return math.nan if name == "NaN" else {_FLOAT_TAG: name}


def _decode_float(value: dict[str, Any]) -> Any:
    return float(value[_FLOAT_TAG]) if value.keys() == {_FLOAT_TAG} else value


def _disable_dropout(settings: PretrainedConfig) -> None:
    # Edit the config rather than the modules, because attention reads its dropout rate from the config.
    # Dropout rates are identified by the substring "drop" in their config keys.
    for key, value in list(vars(settings).items()):
        if isinstance(value, import_transformers().PretrainedConfig):
            _disable_dropout(value)
        elif "drop" in key and isinstance(value, (int, float)) and not isinstance(value, bool):
            setattr(settings, key, type(value)(0))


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
        config = json.loads(raw, parse_constant=_encode_float)
    except (ValueError, RecursionError) as error:  # The input is not valid JSON or UTF-8, or is nested too deeply.
        raise ConfigError(f"model config '{where}' is not JSON ({error}); use a transformers config.json") from error
    if not isinstance(config, dict):
        raise ConfigError(f"model config '{where}' is too large or not a JSON object; use a transformers config.json")
    try:
        files.check_bounds(config)
        check_sizes(config)
    except ConfigError as error:
        raise ConfigError(f"model config '{where}': {error}") from error
    return config


def _check(config: dict[str, Any], path: str, has_custom_code: bool) -> None:
    """Raise `ConfigError` unless transformers has a causal language model for a config or for its text model."""
    transformers = import_transformers()
    if config.get("model_type") is None:
        raise ConfigError(f"model config '{path}' has no model_type; use the config.json of a transformers model")
    kind = str(config["model_type"])
    where = f"model config '{path}' is of type '{kind}'"
    if kind not in transformers.CONFIG_MAPPING:
        if has_custom_code:
            raise ConfigError(
                f"{where}, which requires custom code (auto_map), and such code is never run; choose a model that "
                "transformers supports natively (often published with the suffix -hf), or upgrade transformers"
            )
        hint = suggest(kind, transformers.CONFIG_MAPPING.keys())
        raise ConfigError(
            f"{where}{hint}, which transformers {transformers.__version__} does not know; upgrade transformers"
        )
    if not _is_causal(config):
        raise ConfigError(
            f"{where}, not a causal language model that transformers can train on text alone; choose a model for text "
            "generation, such as one of type llama, qwen3 or gemma3"
        )


def _is_causal(config: dict[str, Any]) -> bool:
    from transformers.models.auto import modeling_auto as auto

    causal = auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES
    if config["model_type"] not in causal.keys() | auto.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES.keys():
        return False
    text = text_settings(config)
    if text.model_type not in causal or text.model_type in _BIDIRECTIONAL:
        return False
    if text.is_encoder_decoder and is_multimodal(config):
        return False
    if getattr(text, "use_bidirectional_attention", None) in (True, "all"):  # an embedding model
        return False
    encoders = auto.MODEL_FOR_MASKED_LM_MAPPING_NAMES.keys() - auto.MODEL_FOR_SEQ_TO_SEQ_CAUSAL_LM_MAPPING_NAMES.keys()
    return text.model_type not in encoders or getattr(text, "is_decoder", None) is True
