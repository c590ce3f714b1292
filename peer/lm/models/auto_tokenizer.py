"""Lets transformers interpret a tokenizer's files, which may have come from another peer.

transformers passes the entries of tokenizer_config.json to a constructor, and some of them name files or code. So it
gets a temporary folder with only the entries that describe tokens. It never sees the chat template.
"""

import json
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import tokenizers

from peer.errors import ConfigError
from peer.lm.models.configs import quiet_transformers
from peer.system.files import disk_error_advice

_FILE, _SETTINGS = "tokenizer.json", "tokenizer_config.json"
_TOKEN_TABLES = ("added_tokens_decoder", "additional_special_tokens", "extra_special_tokens")
_SWITCHES = (
    *("add_bos_token", "add_eos_token", "add_prefix_space", "legacy", "split_special_tokens", "fix_mistral_regex"),
    *("do_lower_case", "strip_accents", "tokenize_chinese_chars"),
)

_MAX_SPECIAL_TOKENS = 10_000
"""transformers takes quadratic time to register special tokens."""


def load(
    files: Mapping[str, bytes], model_type: str, embeddings: int | None
) -> tuple[tokenizers.Tokenizer, dict[str, str]]:
    """Return the backend that ``AutoTokenizer`` builds, and its special tokens by name, such as "bos_token".

    Args:
        files: The contents of the tokenizer's files, by name.
        model_type: The type of the model, or an empty string.
        embeddings: The model's vocabulary size. Special tokens with higher ids are dropped.

    Raises:
        ValueError: If the files are invalid.
        ConfigError: If there is no space for the temporary folder.
    """
    try:
        with tempfile.TemporaryDirectory() as folder:
            loaded = _from_pretrained(Path(folder), files, model_type)
        backend = _without_unusable_tokens(loaded.backend_tokenizer, embeddings)
        special_tokens = {name: each for name, each in loaded.special_tokens_map.items() if isinstance(each, str)}
    except Exception as error:  # The tokenizers library does not raise a more specific exception type.
        if isinstance(error, OSError) and error.errno:
            raise ConfigError(disk_error_advice(error, Path(tempfile.gettempdir()))) from error
        raise ValueError(f"is not a tokenizer ({error}); use a tokenizer.json") from error
    backend.no_truncation()
    backend.no_padding()
    return backend, special_tokens


def read_chat_templates(files: Mapping[str, bytes]) -> dict[str, str]:
    """Return the chat templates by name. The result is empty unless one of them is the "default"."""
    if "chat_template.jinja" in files:
        # Like transformers, which reads the file in text mode, accept the line ends of Windows.
        return {"default": files["chat_template.jinja"].decode(errors="replace").replace("\r\n", "\n")}
    found = _table(files, _SETTINGS).get("chat_template") or _table(files, "chat_template.json").get("chat_template")
    if isinstance(found, list):
        found = {str(each.get("name")): each.get("template") for each in found if isinstance(each, dict)}
    named = found if isinstance(found, dict) else {"default": found}
    sources = {name: source for name, source in named.items() if source and isinstance(source, str)}
    return sources if "default" in sources else {}


def _from_pretrained(folder: Path, files: Mapping[str, bytes], model_type: str) -> Any:
    from transformers import AutoTokenizer, PreTrainedConfig

    settings = _table(files, _SETTINGS)
    for key, value in settings.items():
        if key.endswith("_token") and isinstance(value, dict):
            value["__type"] = "AddedToken"  # Older files lack this entry.
    kind = _choose_class(settings.get("tokenizer_class"), model_type) if settings else "TokenizersBackend"
    tables = {
        _SETTINGS: _token_entries(settings) | {"tokenizer_class": kind},
        "special_tokens_map.json": _token_entries(_table(files, "special_tokens_map.json")),
        "added_tokens.json": _table(files, "added_tokens.json"),
    }
    (folder / _FILE).write_bytes(files[_FILE])
    for name, table in tables.items():
        (folder / name).write_text(json.dumps(table))
    config = PreTrainedConfig()
    vars(config)["model_type"] = model_type
    with quiet_transformers():
        return AutoTokenizer.from_pretrained(folder, config=config, local_files_only=True, trust_remote_code=False)


def _choose_class(declared: object, model_type: str) -> str:
    """Return the name of the tokenizer's class, or of the generic class if it cannot read a tokenizer.json."""
    from transformers import TokenizersBackend
    from transformers.models.auto.tokenization_auto import TOKENIZER_MAPPING_NAMES, tokenizer_class_from_name

    name = str(declared or TOKENIZER_MAPPING_NAMES.get(model_type))
    # transformers would import any of its own attributes by this name.
    is_known = name.removesuffix("Fast") in TOKENIZER_MAPPING_NAMES.values()
    kind = tokenizer_class_from_name(name.removesuffix("Fast")) if is_known else None
    return name if isinstance(kind, type) and issubclass(kind, TokenizersBackend) else "TokenizersBackend"


def _token_entries(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries of a configuration that define tokens, or that switch a step of tokenization on or off."""
    switches = {key: table[key] for key in _SWITCHES if key in table and isinstance(table[key], bool | None)}
    tokens = {key: value for key, value in table.items() if key.endswith("_token") or key in _TOKEN_TABLES}
    if len(tokens) + sum(len(tokens.get(key) or ()) for key in _TOKEN_TABLES[1:]) > _MAX_SPECIAL_TOKENS:
        raise ValueError(f"it has more than {_MAX_SPECIAL_TOKENS:,} special tokens")
    if isinstance(named := tokens.get("extra_special_tokens"), dict):
        tokens["extra_special_tokens"] = {key: value for key, value in named.items() if key.endswith("_token")}
    return tokens | switches


def _without_unusable_tokens(backend: tokenizers.Tokenizer, embeddings: int | None) -> tokenizers.Tokenizer:
    added = backend.get_added_tokens_decoder()
    unusable = {each for each, token in added.items() if embeddings and token.special and each >= embeddings}
    if not unusable:
        return backend
    content = json.loads(backend.to_str())
    content["added_tokens"] = [each for each in content["added_tokens"] if each["id"] not in unusable]
    return tokenizers.Tokenizer.from_str(json.dumps(content))


def _table(files: Mapping[str, bytes], name: str) -> dict[str, Any]:
    try:
        return dict(json.loads(files.get(name, b"{}")))
    except (ValueError, TypeError, RecursionError) as error:
        raise ValueError(f"comes with an invalid {name} ({error}); fix or remove that file") from error
