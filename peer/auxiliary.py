"""The main loop of an auxiliary peer, which takes the place of a training script and its `peer.Optimizer`.

An auxiliary peer is an ordinary member with the same life cycle. What differs is its replica
(`peer.replica.auxiliary`) and the way in which it answers offers (`peer.averaging.auxiliary`).
"""

import logging
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

from peer.errors import ConfigError
from peer.net.addresses import format_address
from peer.net.base import Network
from peer.net.client import refuse_stream
from peer.net.identity import Identity
from peer.net.join_link import JoinLink
from peer.net.network import InternetNetwork
from peer.net.wire.peer_pb2 import StateHeader
from peer.node.components import Components
from peer.node.config import SwarmConfig
from peer.node.node import Node
from peer.replica.auxiliary import AuxiliaryReplica
from peer.replica.checkpoints import checkpoint_list
from peer.replica.validator import Validator
from peer.statesync.model_shapes import allocate_state, fetch_shapes
from peer.swarm import Swarm
from peer.system import formats
from peer.system.home import Home

MAX_WAITED_ROUNDS = 60
"""Number of rounds after which a checkpoint that is due is saved without a loss."""

logger = logging.getLogger(__name__)


def mix(swarm: Swarm, max_jobs: float = math.inf) -> None:
    """Serve as the auxiliary peer of an open swarm, and block until it has left.

    Args:
        swarm: A swarm with ``serve=True`` and the identity that the organizer has appointed.
        max_jobs: See `AuxiliaryReplica`.

    Raises:
        PeerError: If the model does not fit this machine, or if the peer has failed.
    """
    node = swarm.node
    if (shapes := _find_shapes(node)) is None:
        return
    replica = AuxiliaryReplica(swarm.run, allocate_state(shapes), max_jobs)
    swarm.info.parameters = sum(
        each.numel() for each in (*replica.state.weights.values(), *replica.state.fixed.values())
    )
    components = node.attach(Validator(replica, None, node.events.write))
    waited_rounds = 0
    while not node.has_left:
        replica.queue.serve_until(lambda: replica.has_new_round or node.has_left)
        with replica.queue.owner:
            if not node.has_left:
                node.log_round(replica.end_round())
                waited_rounds = _save_if_due(components, waited_rounds)
    node.wait_for_turn()


def _save_if_due(components: Components, waited_rounds: int) -> int:
    """Save the model once a member has measured its loss, and return for how many rounds that has been awaited."""
    replica = components.replica
    checkpoints = components.checkpoints
    validation = components.history.take_loss()
    if replica.weights_status != "trained" or replica.awaits_rollback:  # A save might delete its checkpoint.
        return 0
    state = replace(replica.capture(), validation=validation)
    if not checkpoints.is_due:
        checkpoints.keep_if_best(state)
    elif validation is None and components.history.others_losses and waited_rounds < MAX_WAITED_ROUNDS:
        return waited_rounds + 1
    else:
        checkpoints.save_in_background(state, measured=validation is not None)
    return 0


def _find_shapes(node: Node) -> StateHeader | None:
    """Return the model's tensors, or None if the peer has been stopped. A checkpoint proves the saved ones right."""
    home = node.home
    if checkpoint_list.newest(home.path) is not None:
        with suppress(OSError, ValueError, LookupError, TypeError):
            stored = formats.SHAPES.read(home.shapes)
            return StateHeader(tensors=stored["tensors"], unshared=stored["unshared"])
    if (shapes := node.ask_members(fetch_shapes)) is not None:
        tensors = [{"name": each.name, "shape": list(each.shape)} for each in shapes.tensors]
        unshared = [{"name": each.name, "shape": list(each.shape), "signs": each.signs} for each in shapes.unshared]
        with home.checked_access():
            formats.SHAPES.write(home.shapes, {"tensors": tensors, "unshared": unshared})
    return shapes


@asynccontextmanager
async def listen(link: JoinLink, config: SwarmConfig, home: Home) -> AsyncIterator[Network]:
    """Run the DHT node and the relay of an appointment. Members behind NAT need them to send the run's definition.

    Raises:
        ConfigError: If the link is no appointment, if the home belongs to another peer, or if a port is in use.
    """
    identity = link.identity
    if identity is None or (address := link.appointment) is None:
        raise ConfigError(
            "this link does not appoint an auxiliary peer; ask the organizer to run: peer run appoint HOST"
        )
    home.create()
    if home.shapes.exists() and not home.is_running and (holder := home.holder()) and holder.run_id == link.run_id:
        home.identity_key.unlink(missing_ok=True)  # This server may have been appointed anew, with another key.
    if not home.identity_key.exists():
        identity.save(home.identity_key)
    elif Identity.load(home.path).peer_id != identity.peer_id:
        raise ConfigError(f"home '{home.path}' belongs to another peer; select a new folder with --home")
    endpoint = replace(
        config.endpoint,
        port=config.port or address.port,
        announce=format_address(address.host, address.port),
        is_public=True,
        lan=False,
        port_mapping=False,
        secret=link.secret,
    )
    with home.lock(link.run_id, identity.peer_id):
        network = InternetNetwork(identity, home.path, endpoint, config.rate_limits)
        await network.start(refuse_stream)
        logger.info(f"members must be able to reach TCP port {address.port} of {address.host}")
        try:
            yield network
        finally:
            await network.close()
