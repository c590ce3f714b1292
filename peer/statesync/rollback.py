"""Find the checkpoint of a rollback in a home. Whoever holds it loads it, and its weights spread from there."""

import os
import shutil
from pathlib import Path

from peer.errors import ConfigError
from peer.replica.checkpoints import checkpoint, checkpoint_list
from peer.replica.checkpoints.checkpoint_list import CheckpointEntry
from peer.replica.state import all_finite
from peer.run.definition import Run
from peer.system import files
from peer.system.home import Home


def find_copies(home: Home, round: int, sha256: str) -> list[CheckpointEntry]:
    """Return the checkpoints with the given weights, starting with the pinned one, and then with the oldest."""
    entries = [checkpoint_list.find_entry(home.rollback), *reversed(checkpoint_list.entries(home.path))]
    return [each for each in entries if each and (each.round, each.sha256) == (round, sha256)]


def pin_checkpoint(home: Home, run: Run, path: Path) -> None:
    """Verify a checkpoint and protect it from automatic deletion by linking or copying it to `Home.rollback`.

    Raises:
        ConfigError: If the checkpoint is damaged, has non-finite weights, belongs to another run, or cannot be copied.
            In these cases, the previously pinned checkpoint is kept.
    """
    new, old = home.rollback.with_suffix(".new"), home.rollback.with_suffix(".old")
    try:
        shutil.rmtree(new, ignore_errors=True)
        new.mkdir(mode=0o700)
        for file in path.iterdir():
            try:
                os.link(file, new / file.name)
            except OSError:  # the target is on another file system, or hard links are not supported
                shutil.copyfile(file, new / file.name)
        # Read both the weights and the anchor so that both files are verified.
        if not all_finite(checkpoint.read(path, run.run_id, ["weights", "anchor"]).state.weights):
            raise ConfigError(f"the weights of checkpoint '{path}' are not finite; choose an earlier checkpoint")
        if home.rollback.exists():
            shutil.rmtree(old, ignore_errors=True)
            home.rollback.rename(old)
        new.rename(home.rollback)
        shutil.rmtree(old, ignore_errors=True)
    except OSError as error:
        raise ConfigError(f"cannot keep checkpoint '{path}': {files.disk_error_advice(error, home.path)}") from error
    finally:
        shutil.rmtree(new, ignore_errors=True)
