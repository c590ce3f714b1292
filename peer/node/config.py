"""The settings of one peer. Unlike the settings of a `Run`, these may differ between the peers of a swarm."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Annotated, Any, Self

from pydantic import BeforeValidator, Field

from peer.averaging.pacing import BandwidthBudget
from peer.net.addresses import MAX_PORT, parse_announce, parse_bootstrap
from peer.net.join_link import JoinLink
from peer.node.hours import DailyHours
from peer.system import toml, units
lazy from peer.net.limits import RELAY_SHARE, RateLimits
lazy from peer.net.network import Endpoint

Rate = Annotated[float, BeforeValidator(toml.from_text(units.parse_rate))]


@dataclass(frozen=True)
class SwarmConfig:
    """The settings of one peer.

    Settings correspond to the options of `peer join`. For example, ``max_upload`` corresponds to ``--max-upload``.

    When passed to `Swarm`, values use the command-line format, such as "20Mbit", "50GB" or "22:00-07:00".

    Attributes:
        link: A join link. The addresses in the link are added to `bootstrap`.
        invitation_only: Whether to admit only members that the organizer has invited with `peer run invite`. The
            organizer can also set this option when restarting a run. For other peers, it only verifies the setting.
        bootstrap: One or more multiaddrs of DHT nodes that are used to discover other peers.
        rounds: Number of rounds after which the peer leaves the swarm, even if the run has not finished.
        peers: Number of peers to wait for before training starts, overriding `Run.peers`. Once any peer starts
            training, the others also stop waiting.
        port: TCP port on which to accept connections from other peers. If it is 0, a free port is
            selected automatically.
        announce: Address that other peers connect to, given as HOST or HOST:PORT. By default, the address is detected
            automatically.
        listen: Local IP address to listen on. Defaults to all interfaces.
        port_mapping: Whether to request port forwarding from the router via UPnP if other peers cannot connect.
        lan: Whether to discover peers of the same run on the local network.
        max_upload: Upload limit in bit/s.
        max_download: Download limit in bit/s.
        quota: Monthly limit on the combined upload and download traffic, in bytes.
        max_disk: Disk budget for checkpoints, in bytes. The default depends on the model size.
        hours: Hours during which to train, in local time.
        share: Maximum fraction of the upload bandwidth that exchanges may use, even if the connection is idle.
        relay: Whether to relay traffic for peers behind NAT.
        serve: Whether to keep serving the model after the run has ended.
        checkpoint: Checkpoint to resume from, such as "best". Defaults to the latest checkpoint.
        start_over: Whether to start from round 0 if no member is online. By default, a peer that has joined with a link
            or has been restored from its keys waits for the swarm's model.
        yield_gpu: Whether to pause training while another program uses the model's GPU.
    """

    __pydantic_config__ = toml.CHECKED

    link: Annotated[JoinLink, BeforeValidator(toml.from_text(JoinLink.parse))] | None = None
    invitation_only: bool = False
    bootstrap: Annotated[
        tuple[Annotated[str, BeforeValidator(toml.from_text(parse_bootstrap))], ...],
        BeforeValidator(lambda value: [value] if isinstance(value, str) else value),
    ] = ()
    rounds: Annotated[int, Field(ge=1)] | None = None
    peers: Annotated[int, Field(ge=1, le=1000)] | None = None
    port: Annotated[int, Field(ge=0, le=MAX_PORT)] = 0
    announce: str | None = None
    listen: str | None = None
    port_mapping: bool = True
    lan: bool = True
    max_upload: Rate | None = None
    max_download: Rate | None = None
    quota: Annotated[int, BeforeValidator(toml.from_text(units.parse_size))] | None = None
    max_disk: Annotated[int, BeforeValidator(toml.from_text(units.parse_size))] | None = None
    hours: Annotated[DailyHours, BeforeValidator(toml.from_text(DailyHours.parse))] | None = None
    share: Annotated[float, Field(ge=0.01, le=1)] = 1.0
    relay: bool = True
    serve: bool = False
    checkpoint: str | None = None
    start_over: bool = False
    yield_gpu: bool = False

    @classmethod
    def of(cls, values: Mapping[str, Any]) -> Self:
        """Parse and validate settings.

        Raises:
            ConfigError: If a setting is unknown or invalid.
        """
        config = toml.validate(cls, dict(values))
        if config.announce is not None:
            parse_announce(config.announce)
        linked = config.link.bootstraps if config.link is not None else ()
        return replace(config, bootstrap=tuple(dict.fromkeys((*config.bootstrap, *linked))))

    @property
    def bandwidth(self) -> BandwidthBudget:
        """The bandwidth limits for exchanges."""
        return BandwidthBudget(self.share, self.max_upload, self.max_download)

    @property
    def endpoint(self) -> Endpoint:
        """The listening address and the discovery settings."""
        return Endpoint(
            self.bootstrap,
            port=self.port,
            announce=self.announce,
            lan=self.lan,
            listen=self.listen,
            port_mapping=self.port_mapping,
        )

    @cached_property
    def rate_limits(self) -> RateLimits:
        """The rate limiter for the peer's traffic. It can also be used for other downloads, such as training data."""
        return RateLimits(self.max_upload, self.max_download, RELAY_SHARE if self.relay else 0.0)
