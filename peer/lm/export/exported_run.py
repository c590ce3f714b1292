"""The manifest that `peer export` writes next to a model or an adapter, and what a new run inherits from it."""

import logging
import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from peer.errors import ConfigError
from peer.lm.manifest import AMENDED, Manifest
from peer.lm.models import adapter_files, hub, tokenizer
from peer.run.amendment import Amendment
from peer.system import toml
from peer.system.home import RUN_FILE

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class _Amended:
    """The section `AMENDED`. Exports before 0.10 lack it, so their runs may have been invitation-only."""

    invitation_only: bool = True
    corpus: tuple[str, ...] = ()


def exported_manifest(run: Manifest, amendment: Amendment) -> str:
    """Return the manifest of an export. A published model must not admit its readers to the run."""
    text = replace(run, secret="").to_portable_toml()
    if not run.organizer:
        return text
    amended: dict[str, object] = {"invitation_only": amendment.access.is_invitation_only}
    if amendment.corpus:
        amended["corpus"] = amendment.corpus
    return f"{text}\n{toml.dump({AMENDED: amended})}"


def inherits_invitations(model: Path | None) -> bool:
    """Return whether a new run that starts from a model has to be invitation-only, and say so if it does."""
    table = _read_table(model) if model else {}
    if not (table.get("organizer") and _parse_amended(table).invitation_only):
        return False
    logger.info(
        f"the run that trained '{model}' {'was' if AMENDED in table else 'may have been'} invitation-only, so this one "
        "is too; to admit whoever has its link: peer run amend --no-invitation-only"
    )
    return True


def read_continued_run(model: Path) -> Manifest | None:
    """Return `read_exported_run` as the template of a new run, which has the last data and no organizer."""
    if (run := read_exported_run(model)) is None:
        return None
    corpus = _parse_amended(_read_table(model)).corpus or run.data.corpus
    return replace(run.unsigned(), peers=None).with_corpus(corpus)


def _read_table(model: Path) -> dict[str, Any]:
    path = hub.local_folder(model, with_weights=False) / RUN_FILE
    with suppress(ConfigError):
        return toml.parse(toml.read(path))
    return {}


def _parse_amended(table: Mapping[str, Any]) -> _Amended:
    with suppress(ConfigError):
        return toml.validate(_Amended, table.get(AMENDED, {}))
    return _Amended()


def read_exported_run(model: Path) -> Manifest | None:
    """Return the run that has trained a model, or None if no manifest describes the model's present files.

    Other tools may have changed an export since it was written. It is then used like a model from those tools.

    Args:
        model: The folder of a model or an adapter, or hf:OWNER/NAME.

    Raises:
        PeerError: If the model is not available, or if it is an adapter that is not supported.
    """
    folder = hub.local_folder(model, with_weights=False)
    if not os.path.exists(folder / RUN_FILE):
        return None
    rank = adapter_files.read_rank(model) if adapter_files.is_adapter(folder) else None
    try:
        run = Manifest.load(folder / RUN_FILE)
        if rank and rank != (run.lora and run.lora.rank):
            raise ConfigError("it belongs to another adapter")
        is_own_tokenizer = run.tokenizer in (*tokenizer.SHIPPED, os.path.abspath(folder / tokenizer.FILE))
        if hub.is_on_hub(model) and (run.data.paths or not is_own_tokenizer):
            raise ConfigError("it refers to local files")
    except ConfigError as error:
        logger.warning("the %s of '%s' is ignored: %s", RUN_FILE, model, str(error).partition("; ")[0])
        return None
    return run
