"""Identify the files of the pretrained model that a run starts from, and find them again on any machine."""

import hashlib
import logging
import re
import shutil
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Any, Self

from pydantic import Field

from peer.errors import ConfigError
from peer.lm.models import hub
from peer.lm.models.hub_client import reason

_FILE_NAME = r"^(config\.json|model[A-Za-z0-9._-]{0,64}\.safetensors|model\.safetensors\.index\.json)$"

_MAX_LICENSES = 16
_MAX_CARD_TEXT = 500
_CardText = Annotated[str, Field(max_length=_MAX_CARD_TEXT)]

logger = logging.getLogger(__name__)

_Size = Annotated[int, Field(ge=0, le=2**44)]
"""The size of a file in bytes. A negative one would offset another in the check for free disk space."""


@dataclass(frozen=True, kw_only=True)
class BaseFiles:
    """The base model of a run.

    Attributes:
        base: The base model as hf:OWNER/NAME@COMMIT, or an empty string if the model is not on the Hub.
        files: The name, size in bytes, and SHA-256 checksum of each base model file.
        license: The licenses that the base model's card declares, by their identifiers on the Hub, such as "mit".
        license_name: The name of a license whose identifier is "other".
        license_link: The address of the license's text.
    """

    base: Annotated[str, Field(pattern=r"^(hf:[A-Za-z0-9._/-]{1,200}@[0-9a-f]{40})?$")] = ""
    files: Annotated[tuple[tuple[Annotated[str, Field(pattern=_FILE_NAME)], _Size, str], ...], Field(min_length=2)]
    license: Annotated[tuple[_CardText, ...], Field(max_length=_MAX_LICENSES)] | None = None
    license_name: _CardText | None = None
    license_link: _CardText | None = None

    def with_files_of(self, source: Path) -> Self:
        """Return a copy that identifies a model, which is stored in a local folder or on the Hub."""
        folder = hub.local_folder(source)
        base = f"{str(source).partition('@')[0]}@{folder.name}" if hub.is_on_hub(source) else ""
        return replace(self, base=base, files=_hash_files(folder), **_read_license(folder / hub.CARD_FILE))

    @property
    def size_bytes(self) -> int:
        """Total size of the base model's files."""
        return sum(size_bytes for _, size_bytes, _ in self.files)

    @property
    def repository(self) -> str:
        """The base model's name on the Hub, or an empty string."""
        return self.base.removeprefix(hub.HUB).partition("@")[0]

    @property
    def commit(self) -> str:
        """The base model's revision on the Hub, or an empty string."""
        return self.base.partition("@")[2]

    def is_in(self, folder: Path) -> bool:
        """Return whether a local folder holds the base model."""
        return _hash_files(folder) == self.files

    def verified_folder(self, source: Path, wait: bool = True, is_chosen: bool = True) -> Path:
        """Return the local folder of `source` (see `hub.local_folder`), which must be the base model.

        Raises:
            PeerError: If the model is not available, or its checksums do not match.
        """
        folder = hub.local_folder(source, wait=wait, is_chosen=is_chosen)
        self.check_files(_hash_files(folder), folder)
        return folder

    def check_files(self, found: tuple[tuple[str, int, str], ...], folder: Path) -> None:
        """Raise `ConfigError` unless the files that were found in a folder are those of the base model."""
        if found != self.files:
            raise ConfigError(
                f"'{folder}' is not the run's base model (missing files or a checksum mismatch); pass an unchanged "
                f"copy of {self.base or 'the folder that the organizer gave to --init'}"
            )

    def link(self, folder: Path, cache: Path) -> None:
        """Link the base model's files in `folder` into `cache`.

        Raises:
            ConfigError: If `cache` is not writable.
        """
        try:
            cache.mkdir(parents=True, exist_ok=True)
            for name, _, _ in self.files:
                if (cache / name).resolve() != (target := (folder / name).resolve()):
                    (cache / name).unlink(missing_ok=True)
                    _link_or_copy(target, cache / name)
        except OSError as error:
            raise ConfigError(f"cannot write '{cache}' ({error.strerror}); set HF_HOME to another folder") from error


def cache_folder(run_id: str) -> Path:
    """Return the folder for the base model of a LoRA run.

    Each run has a separate folder, so that its base model is never served to peers of another run.
    """
    from huggingface_hub import constants

    return Path(constants.HF_ASSETS_CACHE) / "peerloom" / run_id


def _read_license(card: Path) -> dict[str, Any]:
    """Return the license fields of `BaseFiles` from the metadata of a model card."""
    from huggingface_hub import RepoCard

    metadata: dict[str, Any] = {}
    try:
        text = card.read_text(encoding="utf-8-sig", errors="replace") if card.is_file() else ""
        if text.lstrip().startswith("---"):
            metadata = RepoCard(text).data.to_dict()  # type: ignore[no-untyped-call]
    except Exception as error:  # noqa: BLE001  # huggingface_hub passes on the errors of its YAML parser.
        logger.warning("the license in '%s' cannot be read (%s), so exports will not name it", card, reason(error))

    def read_texts(key: str) -> tuple[str, ...]:
        values = metadata[key] if isinstance(metadata.get(key), list) else [metadata.get(key)]
        lines = (" ".join(each.split()) for each in values[:_MAX_LICENSES] if isinstance(each, str))
        return tuple(each[:_MAX_CARD_TEXT] for each in lines if each and each.isprintable())

    details = {key: next(iter(read_texts(key)), None) for key in ("license_name", "license_link")}
    return {"license": read_texts("license") or None, **details}


def _link_or_copy(target: Path, path: Path) -> None:
    try:
        path.symlink_to(target)
    except FileExistsError:  # Another peer on this machine was faster.
        pass
    except OSError:  # The drive has no symbolic links. A partial copy fails its checksum, and is then replaced.
        shutil.copyfile(target, path)


def _hash_files(folder: Path) -> tuple[tuple[str, int, str], ...]:
    found = []
    for path in sorted(each for each in folder.glob("*") if re.match(_FILE_NAME, each.name)):
        with suppress(OSError), path.open("rb") as file:
            found.append((path.name, path.stat().st_size, hashlib.file_digest(file, "sha256").hexdigest()))
    return tuple(found)
