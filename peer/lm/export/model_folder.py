"""Write a model folder in transformers format, with the tokenizer, the manifest and a model card."""

from __future__ import annotations

import json
import os
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from torch import Tensor

from peer.errors import ConfigError
from peer.lm.export.loading import CONFIG_FILE, load_weights
from peer.lm.export.model_card import CARD_FILE, model_card
from peer.lm.export.model_source import ModelSource
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm, lora
from peer.lm.models.configs import quiet_transformers
from peer.lm.models.tokenizer import DERIVED_KEY, GENERATION, Tokenizer
from peer.system import files
from peer.system.home import RUN_FILE


def write_model(found: ModelSource, run: Manifest, out: Path, merge: bool = False) -> None:
    """Write the model to `out`. For a LoRA run, only the adapter is written unless `merge` is set.

    Raises:
        ConfigError: If the weights are invalid, or if `out` is already in use or is not writable.
    """
    manifest = replace(run, secret="").to_portable_toml()  # A published model must not admit its readers to the run.
    texts = {CARD_FILE: model_card(found, run, merge), RUN_FILE: manifest}
    words = run.load_tokenizer()
    if run.lora is None:
        write_hf_folder(found.weights, run.config, words, out, texts)
    elif merge:
        model = run.lora.load_unquantized(run.lora.find_base(run.base_cache), run.config)
        _save_model(lora.merge(load_weights(model, found.weights)), run.config, words, out, texts)
    else:
        model = load_weights(run.build_on_meta(), found.weights)
        with _new_folder(out, words, texts) as folder:
            run.lora.save_adapter(model, found.weights, folder, run.base_cache)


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
    _save_model(load_weights(causal_lm.build_model(config, seed=0), weights), config, tokenizer, out, texts or {})


def _save_model(model: Any, config: dict[str, Any], tokenizer: Tokenizer, out: Path, texts: Mapping[str, str]) -> None:
    for key, value in config.items():
        if "drop" in key:  # Restore the original dropout rates, which were disabled for training.
            setattr(model.config, key, value)
    if tokenizer.is_shipped:  # A model with a custom tokenizer already has the correct special token ids.
        model.config.bos_token_id = model.config.eos_token_id = tokenizer.end_of_text
    model.generation_config = _derive_generation_config(model, tokenizer)
    with _new_folder(out, tokenizer, texts) as folder:
        generation = (folder / GENERATION).read_bytes() if (folder / GENERATION).exists() else None
        model.save_pretrained(folder)
        if generation:  # The base model's file takes precedence.
            (folder / GENERATION).write_bytes(generation)
        _restore_config_keys(folder / CONFIG_FILE, config)


def _derive_generation_config(model: Any, tokenizer: Tokenizer) -> Any:
    """Return settings that stop at the end of a text or an answer, and never sample a token that has no text."""
    from transformers import GenerationConfig

    settings = GenerationConfig.from_model_config(model.config)
    settings._from_model_config = False  # Otherwise, transformers ignores the keys that the model's config lacks.
    declared = settings.eos_token_id if isinstance(settings.eos_token_id, list) else [settings.eos_token_id]
    end_of_turn = tokenizer.encode(tokenizer.chat.end_of_turn)[-1:].tolist() if tokenizer.chat else []
    ends = [each for each in dict.fromkeys([*declared, tokenizer.end_of_text, *end_of_turn]) if each is not None]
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
                for path in sorted(folder.iterdir(), key=lambda path: path.name in (CONFIG_FILE, lora.WEIGHTS_FILE)):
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
