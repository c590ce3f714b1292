"""Apply the organizer's rollback in the organizer's own home. All other peers download its weights from there."""

from __future__ import annotations

import logging

from peer.core.amendment import Rollback
from peer.errors import ConfigError
from peer.statesync.resume import CheckpointLoader
from peer.storage import checkpoint_list

logger = logging.getLogger(__name__)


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
