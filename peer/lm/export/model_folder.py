"""Write a model folder in transformers format, with the tokenizer, the manifest and a model card."""

import json
import os
import re
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from torch import Tensor

from peer.errors import ConfigError
from peer.lm.export import base_layout
from peer.lm.export.exported_run import exported_manifest
from peer.lm.export.loading import CONFIG_FILE, load_weights
from peer.lm.export.model_card import Layout, model_card
from peer.lm.export.model_source import ModelSource
from peer.lm.manifest import Manifest
from peer.lm.models import adapter_files, causal_lm, configs
from peer.lm.models.configs import quiet_transformers
from peer.lm.models.hub import CARD_FILE
from peer.lm.models.tokenizer import DERIVED_KEY, GENERATION, Tokenizer
from peer.system import files
from peer.system.home import RUN_FILE

_PREDICTION_LAYERS = re.compile(r"(?=.*(mtp|nextn))(.*_)?num_.*layers")
"""Config keys that declare layers for multi-token prediction, which transformers does not build."""


def write_model(
    found: ModelSource, run: Manifest, out: Path, merge: bool = False, base: Path | None = None, float32: bool = False
) -> Layout:
    """Write a run's model to `out`, and return what was written.

    Args:
        found: The trained weights.
        run: The run's manifest.
        out: A new or empty folder.
        merge: For a LoRA run, whether the complete model is written instead of the adapter.
        base: The verified base model of a full fine-tuning run, whose layout the result then has.
        float32: Whether trained weights are stored in float32 instead of the base model's dtype.

    Raises:
        ConfigError: If the weights are invalid, or if `out` is already in use or is not writable.
    """
    manifest = exported_manifest(run, found.amendment)
    words = run.load_tokenizer()
    model = load_weights(run.build_on_meta(), found.weights)  # This only validates the weights.
    with _new_folder(out, words, {RUN_FILE: manifest}) as folder:
        if run.lora and not merge:
            adapter_files.write_adapter(folder, found.weights, model, run.config, run.lora, run.base_cache)
            layout = Layout(is_adapter=True)
        elif base := run.lora.find_base(run.base_cache) if run.lora else base:
            kept_share = base_layout.write_weights(base, run.config, _updates(run, found.weights), folder, float32)
            base_layout.write_config(base, run.config, folder, float32)
            _add_generation_config(model, words, folder)
            layout = Layout(kept_share=kept_share)
        else:
            _save_model(found.weights, run.config, words, folder)
            layout = Layout()
        (folder / CARD_FILE).write_text(model_card(found, run, layout), encoding="utf-8")
    return layout


def _updates(run: Manifest, weights: Mapping[str, Tensor]) -> Mapping[str, base_layout.Update]:
    if run.lora:
        return run.lora.merging_updates(run.config, weights)
    return {name: partial(lambda trained, _: trained.detach(), each) for name, each in weights.items()}


def write_hf_folder(
    weights: Mapping[str, Tensor],
    config: dict[str, Any],
    tokenizer: Tokenizer,
    out: Path,
    texts: Mapping[str, str] | None = None,
) -> None:
    """Atomically write a model folder that ``from_pretrained`` can load.

    The folder contains the model, its tokenizer and the additional files in `texts`.

    Raises:
        ConfigError: If the weights are invalid, or if `out` is already in use or is not writable.
    """
    with _new_folder(out, tokenizer, texts or {}) as folder:
        _save_model(weights, config, tokenizer, folder)


def _save_model(weights: Mapping[str, Tensor], config: dict[str, Any], tokenizer: Tokenizer, folder: Path) -> None:
    """Save the trained model in float32, without any other part of its base model."""
    model: Any = load_weights(causal_lm.build_for_loading(config, seed=0), weights)
    if configs.is_multimodal(config):
        config = config["text_config"] | {"model_type": model.config.model_type}
    for key, value in config.items():
        if "drop" in key:  # Restore the original dropout rates, which were disabled for training.
            setattr(model.config, key, value)
        elif _PREDICTION_LAYERS.fullmatch(key):
            setattr(model.config, key, 0)
    if tokenizer.is_shipped:  # A model with a custom tokenizer already has the correct special token ids.
        model.config.bos_token_id = model.config.eos_token_id = tokenizer.end_of_text
    model.generation_config = _derive_generation_config(model, tokenizer)
    generation = (folder / GENERATION).read_bytes() if (folder / GENERATION).exists() else None
    model.save_pretrained(folder)
    if generation:  # The base model's file takes precedence.
        (folder / GENERATION).write_bytes(generation)
    _restore_config_keys(folder / CONFIG_FILE, config)


def _add_generation_config(model: Any, tokenizer: Tokenizer, folder: Path) -> None:
    if not (folder / GENERATION).exists():
        _derive_generation_config(model, tokenizer).save_pretrained(folder)


def _derive_generation_config(model: Any, tokenizer: Tokenizer) -> Any:
    """Return settings that stop at the end of a text or an answer, and never sample a token that has no text."""
    from transformers import GenerationConfig

    settings = GenerationConfig.from_model_config(model.config)
    settings._from_model_config = False  # Otherwise, transformers ignores the keys that the model's config lacks.
    declared = settings.eos_token_id if isinstance(settings.eos_token_id, list) else [settings.eos_token_id]
    ends = [each for each in dict.fromkeys([*declared, *tokenizer.stop_ids]) if each is not None]
    settings.eos_token_id = ends if len(ends) > 1 else ends[0]
    if padding := list(range(tokenizer.vocabulary_size, getattr(model.config.get_text_config(), "vocab_size", 0))):
        settings.suppress_tokens = padding
    setattr(settings, DERIVED_KEY, True)
    return settings


def _restore_config_keys(path: Path, config: Mapping[str, Any]) -> None:
    """Add the keys that ``save_pretrained`` has renamed or dropped to a saved config.json.

    Transformers 5 moves `rope_theta` and `rope_scaling` into `rope_parameters`, for example. A tool that looks for the
    original keys would silently use their defaults.
    """
    saved = json.loads(path.read_bytes())
    original = config if config["model_type"] == saved["model_type"] else {}
    restored = {**original, **saved, "torch_dtype": saved["dtype"]}
    if saved["model_type"] == "gpt2":  # GGUF converters read the context length under its original name.
        restored.setdefault("n_ctx", saved["n_positions"])
    path.write_text(json.dumps(restored, indent=2, sort_keys=True) + "\n", encoding="utf-8")


@contextmanager
def _new_folder(out: Path, tokenizer: Tokenizer, texts: Mapping[str, str]) -> Iterator[Path]:
    """Yield a temporary folder that contains the tokenizer, in which to save the weights.

    On exit, `texts` are added and the folder is moved to `out`.
    """
    check_free(out)
    out = out.resolve()
    parent = out if out.exists() else out.parent
    try:
        parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=parent, prefix=f".{out.name}-") as around, quiet_transformers():
            # Use a subfolder, because the temporary folder is readable only by its owner.
            folder = Path(around) / "model"
            folder.mkdir()
            with files.system_errors(folder):
                tokenizer.save(folder)
                yield folder
            for name, text in texts.items():
                (folder / name).write_text(text, encoding="utf-8")
            for path in folder.iterdir():
                # Reset the permissions, because safetensors creates files that are readable only by their owner.
                with files.if_supported():
                    path.chmod(folder.stat().st_mode & 0o666)
            # Move the files individually, because `out` cannot be replaced if it is the working directory or a mount
            # point.
            if out.exists():
                for path in sorted(
                    folder.iterdir(), key=lambda path: path.name in (CONFIG_FILE, adapter_files.WEIGHTS_FILE)
                ):
                    os.replace(path, out / path.name)
            else:
                os.replace(folder, out)
    except OSError as error:
        raise ConfigError(f"cannot write '{out}': {files.disk_error_advice(error, out.parent)}") from error


def check_free(out: Path) -> None:
    """Raise `ConfigError` if the output path is already in use."""
    try:
        taken = out.exists() and not (out.is_dir() and not any(out.iterdir()))
    except OSError as error:
        raise ConfigError(f"cannot write '{out}': {error.strerror}; choose another folder") from error
    if taken:
        raise ConfigError(f"'{out}' already exists; choose a new or empty folder")
