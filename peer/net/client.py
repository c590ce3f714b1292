"""Temporary network connections for commands that do not train, such as `peer doctor` and `peer export`."""

import logging
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from peer.errors import ConfigError, Refusal
from peer.net.base import Network, Stream, describe_isolation, refuse
from peer.net.dht import KNOWN_FILE
from peer.net.identity import Identity
from peer.net.limits import RateLimits
from peer.net.network import Endpoint, InternetNetwork
from peer.net.ports import PORT_FILE
from peer.system.files import scratch_folder
from peer.system.signals import run_until_signal

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class ClientOptions(Endpoint):
    """Network settings for a client. A client does not publish a record, so it can share a running peer's identity.

    Attributes:
        limits: Upload and download rate limits.
        identity: The client's identity. If None, a temporary identity is used. Temporary identities are not admitted to
            invitation-only runs.
        known_peers_file: File in which to save the addresses of discovered DHT nodes. An existing file is not
            overwritten.
        ports_of: Home folder from which to load the previously used port if `port` is 0.
        may_be_offline: Whether it is normal that no node answers, so that no warning is logged.
    """

    is_client = True

    limits: RateLimits = field(default_factory=lambda: RateLimits(relay_share=0.0))
    identity: Identity | None = None
    known_peers_file: Path | None = None
    ports_of: Path | None = None
    may_be_offline: bool = False
    port_mapping: bool = field(default=False, kw_only=True)

    @property
    def may_register(self) -> bool:
        """Whether the client registers with relays, which it does only if it takes the place of a stopped peer.

        A relay keeps one registration per peer id, so the client would displace a running peer with the same identity.
        """
        return self.ports_of is not None


def client_session[T](options: ClientOptions, work: Callable[[Network], Awaitable[T]]) -> T:
    """Open a temporary network connection, run `work`, and return its result.

    Raises:
        ConfigError: If no bootstrap address is given.
        KeyboardInterrupt: If a shutdown signal is received.
    """
    if not options.bootstraps:
        raise ConfigError("no bootstrap address is known; pass the address of a node or a peer with --bootstrap")
    return run_until_signal(_run(options, work))


async def _run[T](options: ClientOptions, work: Callable[[Network], Awaitable[T]]) -> T:
    async with connect(options) as network:
        return await work(network)


@asynccontextmanager
async def connect(options: ClientOptions) -> AsyncIterator[Network]:
    """Context manager that connects to the network as a client, without publishing a record or accepting streams."""
    identity = options.identity or Identity.generate()
    with scratch_folder() as folder:
        if options.ports_of is not None:
            with suppress(OSError):
                shutil.copyfile(options.ports_of / PORT_FILE, folder / PORT_FILE)
        network = InternetNetwork(identity, folder, options, options.limits)
        try:
            await network.start(refuse_stream)
            if network.is_isolated and not options.may_be_offline:
                logger.warning("cannot reach the swarm, and retrying: %s", describe_isolation(network))
            yield network
        finally:
            await network.close()
            if options.known_peers_file is not None and not options.known_peers_file.exists():
                with suppress(OSError):
                    shutil.copyfile(folder / KNOWN_FILE, options.known_peers_file)


async def refuse_stream(stream: Stream) -> None:
    """Refuse a request explicitly.

    Closing the stream is not enough, because a peer that has sent an `AmendmentRequest` takes a stream that ends
    without an answer to mean that both sides have the same amendment.
    """
    await refuse(stream, Refusal("run", "this node takes part in no run; try another peer"))
