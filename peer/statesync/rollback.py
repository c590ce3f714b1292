"""Apply the organizer's rollback in the organizer's own home. All other peers download its weights from there."""

from __future__ import annotations

import logging
import os
import shutil
from pathlib import Path

from peer.errors import ConfigError
from peer.replica.checkpoints import checkpoint, checkpoint_list
from peer.replica.state import all_finite
from peer.run.amendment import Rollback
from peer.run.definition import Run
from peer.statesync.resume import CheckpointLoader
from peer.system import files
from peer.system.home import Home

logger = logging.getLogger(__name__)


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


class RollbackFollower:
    """Handles each rollback once."""

    def __init__(self, loader: CheckpointLoader) -> None:
        self._loader = loader
        self._generation = 0

    async def follow(self, order: Rollback | None) -> None:
        """Continue from the checkpoint that a new order names, if this home has it."""
        loader = self._loader
        if order is None or order.generation <= max(self._generation, loader.replica.status.generation):
            return
        logger.info("the organizer has rolled the run back to round %d", order.round)
        pinned = loader.home.rollback
        try:
            if pinned.exists() and checkpoint_list.select(loader.home.path, str(pinned)).sha256 == order.sha256:
                state = await loader.read(str(pinned))
                state.generation = order.generation
                await loader.restore(state, "checkpoint", "rollback", "the organizer has rolled the run back")
        except ConfigError as error:
            logger.warning("cannot load the rollback checkpoint: %s. Repeat `peer run rollback`.", error)
        self._generation = order.generation
