"""Resolves `hf:OWNER/NAME` to a local copy of a model on the Hugging Face Hub."""

import os
import re
from functools import cache
from pathlib import Path

from peer.errors import ConfigError
from peer.lm.models.hub_client import REQUEST_TIMEOUT_S, configure_session, network_errors
from peer.system.home import RUN_FILE
from peer.system.progress import activity

HUB = "hf:"
CARD_FILE = "README.md"

_CONFIGS = ("config.json", "adapter_config.json")

_NAME = re.compile(r"hf:((?:[\w.-]+/)?[\w.-]+)(?:@([\w.-]+))?", re.ASCII)


class PrivateModel(ConfigError):
    """Raised when a model that the user has not chosen is private or missing."""


def is_on_hub(folder: str | Path) -> bool:
    """Return whether `folder` names a model on the Hub instead of a local path."""
    return str(folder).startswith(HUB)


@cache
def local_folder(folder: Path, wait: bool = True, with_weights: bool = True, is_chosen: bool = True) -> Path:
    """Return a model's local folder, downloading a Hub model to the Hugging Face cache if necessary.

    Args:
        folder: A local folder, or hf:OWNER/NAME with an optional @REVISION.
        wait: Whether to wait for an unreachable Hub before the download has begun. Pass False if the model has another
            source. An outage during the download is always waited out.
        with_weights: If False, only the configuration, the tokenizer, the card and the manifest are downloaded.
        is_chosen: Whether the user has named the model. If not, it may be public or gated, but not private.

    Raises:
        PrivateModel: If the model is not chosen, and the Hub does not show it to anonymous users.
        ConfigError: If the model does not exist, or the folder contains a broken symlink.
        Unreachable: If the Hub remains unreachable.
    """
    if not is_on_hub(folder):
        if folder.is_file():
            raise ConfigError(f"'{folder}' is a file; specify its folder")
        if broken := [path for path in folder.glob("*") if path.is_symlink() and not path.exists()]:
            raise ConfigError(f"'{min(broken)}' is a broken symlink; copy the original folder with: cp -rL")
        _refuse_trainer_output(folder)
        return folder
    name = _NAME.fullmatch(str(folder))
    if name is None:
        raise ConfigError(f"'{folder}' is not a valid Hub model; use hf:OWNER/NAME, such as hf:openai-community/gpt2")
    from peer.lm.models.hub_download import WEIGHTS, download_model  # huggingface_hub is slow to load.
    from peer.lm.models.tokenizer import COMPANIONS, FILE

    configure_session()
    # Pickled files and code are never downloaded.
    wanted = [*_CONFIGS, CARD_FILE, RUN_FILE, FILE, *COMPANIONS]
    if with_weights:
        wanted += [WEIGHTS, "*.safetensors.index.json"]
    with activity(f"looking up {name[1]} on the Hugging Face Hub"):
        found = download_model(name[1], name[2] or "main", wanted, wait, is_chosen)
    if not any((found / each).exists() for each in _CONFIGS):
        raise ConfigError(
            f"model '{name[1]}' has no {' and no '.join(_CONFIGS)} outside of its subfolders; choose a model in the "
            "format of transformers or peft, or download a subfolder and pass its path"
        )
    return found


def _refuse_trainer_output(folder: Path) -> None:
    """Raise `ConfigError` if a folder holds only the checkpoints of a ``Trainer``, which saves no model by itself."""
    if any(os.path.exists(folder / each) for each in _CONFIGS):
        return
    if checkpoints := [each.parent for each in folder.glob("checkpoint-*/trainer_state.json")]:
        last = max(checkpoints, key=lambda each: (len(each.name), each.name))
        raise ConfigError(f"'{folder}' holds only the checkpoints of a Trainer; specify one of them, such as '{last}'")


@cache
def is_public(model: Path) -> bool:
    """Return whether the Hub confirms that anyone can download hf:OWNER/NAME. False if the Hub does not answer."""
    import huggingface_hub

    repository = str(model).removeprefix(HUB).partition("@")[0]
    errors: tuple[type[BaseException], ...] = (*network_errors(), ValueError)
    try:
        info = huggingface_hub.HfApi().model_info(repository, token=False, timeout=REQUEST_TIMEOUT_S)
    except errors:
        return False
    return info.gated is False and not info.private
