"""Combine the tokenizer that is saved with an adapter with the other files of its base model.

A trainer may change the chat template and the special tokens. It saves them next to the adapter, but without the base
model's license, and sometimes without tokenizer.json. A run needs all of these files in one folder.
"""

import hashlib
import os
import tempfile
from collections.abc import Mapping
from pathlib import Path

from peer.errors import ConfigError
from peer.lm.models.base_files import cache_folder
from peer.lm.models.tokenizer import COMPANIONS, FILE, GENERATION, SETTINGS

_TEMPLATES = ("chat_template.jinja", "chat_template.json")
_TIED_TO_SETTINGS = ("special_tokens_map.json", "added_tokens.json", GENERATION, *_TEMPLATES)
"""Files of the base model that would override or contradict the tokenizer_config.json of an adapter."""

_TERMS = ("LICENSE", "NOTICE", "USE_POLICY")
"""Prefixes of the files that an adapter cannot replace."""


def tokenizer_folder(adapter: Path, base: Path) -> Path | None:
    """Return a folder in the cache with an adapter's tokenizer, or None if the adapter has no tokenizer.

    Raises:
        ConfigError: If a file cannot be read, or if the cache is not writable.
    """
    own = _read(adapter)
    if own.keys().isdisjoint((FILE, SETTINGS, *_TEMPLATES)):
        return None
    inherited = {
        name: each for name, each in _read(base).items() if not (SETTINGS in own and name in _TIED_TO_SETTINGS)
    }
    found = inherited | own | {name: each for name, each in inherited.items() if name.startswith(_TERMS)}
    if FILE not in found:
        raise ConfigError(
            f"neither the adapter nor its base model has a {FILE}; create that file with transformers: "
            "AutoTokenizer.from_pretrained(ADAPTER).save_pretrained(ADAPTER)"
        )
    return _store(found)


def _read(folder: Path) -> dict[str, bytes]:
    try:
        return {name: (folder / name).read_bytes() for name in (FILE, *COMPANIONS) if os.path.isfile(folder / name)}
    except OSError as error:
        raise ConfigError(f"cannot read '{error.filename}': {error.strerror}") from error


def _store(found: Mapping[str, bytes]) -> Path:
    """Write files to a folder that is named after their content, so that several processes can share it."""
    checksums = " ".join(f"{name} {hashlib.sha256(found[name]).hexdigest()}" for name in sorted(found))
    folder = cache_folder(f"tokenizer-{hashlib.sha256(checksums.encode()).hexdigest()[:16]}").absolute()
    if _read(folder) == found:
        return folder
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=folder) as fresh:
            for name, content in found.items():
                Path(fresh, name).write_bytes(content)
                os.replace(Path(fresh, name), folder / name)
    except OSError as error:
        raise ConfigError(f"cannot write '{folder}' ({error.strerror}); set HF_HOME to another folder") from error
    return folder
