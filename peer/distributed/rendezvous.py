"""Connects each rank of a job to rank 0.

Rank 0 listens on a port, and publishes it in the job's store together with a random token, which the other ranks must
present. The port is closed once all have connected. This also works before ``init_process_group``, so a script can open
its swarm and read the run's definition before it sets up its trainer.

The store has no authentication, so whoever reaches it can read the token and pose as a rank. No secret may therefore be
sent over these connections.
"""

import hmac
import json
import logging
import os
import secrets
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from datetime import timedelta

import torch.distributed as dist
from torch.distributed import Store, TCPStore  # type: ignore[attr-defined]

from peer.errors import ConfigError
from peer.system.units import duration

STORE_KEY = "peerloom/rank-0"
TOKEN_BYTES = 16
RANK_BYTES = 4

POLL_S = 0.1
HANDSHAKE_TIMEOUT_S = 5.0

QUIET_S = 10.0
"""Time after which a rank says whom it is waiting for."""

ADVICE = (
    "the processes of a job form one peer, so every rank must run `peer join` or open peer.Swarm. If this process is "
    "meant to be a peer by itself, unset RANK and WORLD_SIZE"
)

logger = logging.getLogger(__name__)

_stores: list[Store] = []
"""Keeps the store's server alive, because the other ranks may already be connecting to it to form the process group."""


def has_process_group() -> bool:
    """Return whether ``init_process_group`` has been called."""
    return dist.is_available() and dist.is_initialized()


def find_rank() -> tuple[int, int]:
    """Return this process's rank and the number of ranks, from the process group or from torchrun's variables."""
    if has_process_group():
        return dist.get_rank(), dist.get_world_size()
    rank, size = (os.environ.get(name, "") for name in ("RANK", "WORLD_SIZE"))
    return (int(rank), int(size)) if rank.isdecimal() and size.isdecimal() else (0, 1)


def connect_ranks(timeout_s: float, check: Callable[[], None] | None) -> dict[int, socket.socket]:
    """Return this rank's connections by the rank at their other end.

    Args:
        timeout_s: Time to wait for the other ranks.
        check: If rank 0 has started the other ranks itself, a function that raises an exception if one has exited.

    Raises:
        ConfigError: If a rank does not connect in time.
    """
    rank, size = find_rank()
    if size == 1:
        return {}
    try:
        store = open_store(rank, timeout_s)
        return {0: _dial(store, rank, size, timeout_s)} if rank else _accept(store, size, timeout_s, check)
    except dist.DistError as error:
        raise ConfigError(f"rank {rank} cannot use the job's store ({str(error).splitlines()[0]}); {ADVICE}") from None


def open_store(rank: int, timeout_s: float) -> Store:
    """Return the store of the process group, or else the one at MASTER_ADDR, which rank 0 or torchrun serves."""
    if has_process_group():
        assert dist.group.WORLD is not None
        return dist.group.WORLD.get_group_store()
    if _stores:
        return _stores[0]
    host, port = (os.environ.get(name, "") for name in ("MASTER_ADDR", "MASTER_PORT"))
    if not (host and port.isdecimal()):
        raise ConfigError(f"WORLD_SIZE is set, but MASTER_ADDR or MASTER_PORT is not; {ADVICE}")
    is_server = rank == 0 and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True"
    if not is_server:  # The store's own attempts to connect cannot be interrupted.
        for _ in _wait(lambda: f"rank 0 at {host}:{port}", timeout_s):
            with suppress(OSError), socket.create_connection((host, int(port)), HANDSHAKE_TIMEOUT_S):
                break
    timeout = timedelta(seconds=timeout_s)
    # The store has no authentication, and by default it listens on all interfaces.
    listener = socket.create_server((host, int(port))).detach() if is_server and host == "127.0.0.1" else None
    _stores.append(
        TCPStore(
            host,
            int(port),
            None,
            is_server,
            timeout,
            wait_for_workers=False,
            multi_tenant=True,
            master_listen_fd=listener,
        )
    )
    return _stores[-1]


def _accept(store: Store, size: int, timeout_s: float, check: Callable[[], None] | None) -> dict[int, socket.socket]:
    token = secrets.token_bytes(TOKEN_BYTES)
    missing = set(range(1, size))
    connections = {}
    host, listener = _listen(size)
    with listener:
        listener.setblocking(False)
        store.set(STORE_KEY, json.dumps([host, listener.getsockname()[1], token.hex()]))
        for _ in _wait(lambda: f"rank {min(missing)} of a job with {size} ranks", timeout_s, warns=check is None):
            if check is not None:
                check()
            with suppress(OSError), ExitStack() as stack:
                connection = stack.enter_context(listener.accept()[0])
                connection.settimeout(HANDSHAKE_TIMEOUT_S)
                greeting = connection.recv(TOKEN_BYTES + RANK_BYTES)
                rank = int.from_bytes(greeting[TOKEN_BYTES:])
                if hmac.compare_digest(greeting[:TOKEN_BYTES], token) and rank in missing:
                    connection.sendall(b"\0")
                    connections[rank] = connection
                    missing.remove(rank)
                    stack.pop_all()
            if not missing:
                break
    return connections


def _find_leader(size: int) -> str:
    """Return the host of rank 0 according to this process's environment, or an empty string if that does not say."""
    host = os.environ.get("MASTER_ADDR", "")
    return "127.0.0.1" if os.environ.get("LOCAL_WORLD_SIZE") == str(size) or host == "localhost" else host


def _listen(size: int) -> tuple[str, socket.socket]:
    """Return the host name under which the other ranks reach rank 0, and a socket that listens there."""
    host = _find_leader(size) or socket.gethostname()
    if host in ("127.0.0.1", "localhost"):
        return "127.0.0.1", socket.create_server(("127.0.0.1", 0))
    if socket.has_dualstack_ipv6():
        return host, socket.create_server(("", 0), family=socket.AF_INET6, dualstack_ipv6=True)
    return host, socket.create_server(("", 0))


def _dial(store: Store, rank: int, size: int, timeout_s: float) -> socket.socket:
    for _ in _wait(lambda: "rank 0", timeout_s):
        if store.check([STORE_KEY]):
            host, port, token = json.loads(store.get(STORE_KEY))  # The entry may be left over from before a restart.
            host = _find_leader(size) or host  # Anybody can write to the store.
            with suppress(OSError), ExitStack() as stack:
                connection = stack.enter_context(socket.create_connection((host, port), HANDSHAKE_TIMEOUT_S))
                connection.settimeout(timeout_s)
                connection.sendall(bytes.fromhex(token) + rank.to_bytes(RANK_BYTES))
                if connection.recv(1):
                    stack.pop_all()
                    break
    return connection


def _wait(describe: Callable[[], str], timeout_s: float, warns: bool = True) -> Iterator[None]:
    """Yield once per attempt, and raise `ConfigError` when the time is up."""
    began_s = time.monotonic()
    while (waited_s := time.monotonic() - began_s) < timeout_s:
        if waited_s > QUIET_S and warns:
            logger.warning("waiting for %s; %s", describe(), ADVICE)
            warns = False
        yield
        time.sleep(POLL_S)
    raise ConfigError(f"gave up waiting for {describe()} after {duration(timeout_s)}; {ADVICE}")
