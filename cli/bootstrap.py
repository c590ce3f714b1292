"""peer bootstrap: a standalone DHT node for peer discovery."""

import asyncio
from contextlib import suppress
from dataclasses import replace
from typing import Any

import click

from peer.errors import ConfigError
from peer.lm.daemon.config import MODEL, Config
from peer.net.addresses import BOOTSTRAP_PORT, ip_version, is_loopback, parse_multiaddr
from peer.net.identity import Identity
from peer.net.join_link import JoinLink
from peer.net.link_scope import Scope, scope_of, select_first_node
from peer.system.files import raise_file_limit
from peer.system.home import BOOTSTRAP_HOME, Home
from peer.system.lease import RENEW_S
from peer.system.signals import run_until_signal
from peer.system.tasks import start_service

from .help import ADDRESSES, Command, examples, link_argument, option, settings
from .saved_options import forget_option, load_node_config, save_node_config

MAX_UPLOAD = "200Mbit"


@click.command(name="bootstrap", cls=Command, epilog=examples("peer bootstrap --announce peer.example.org:7700"))
@link_argument
@settings(*ADDRESSES)
@option("--max-upload", metavar="RATE", help=f"Limit on the relayed traffic in bit/s.  [default: {MAX_UPLOAD}]")
@option("--home", metavar="FOLDER", help=f"Directory that stores the node's key.  [default: {BOOTSTRAP_HOME}]")
@forget_option((*ADDRESSES, "max_upload", "link"), "announce or link, or all but bootstrap and link")
def command(**flags: Any) -> None:
    """Run a bootstrap node for peer discovery and relaying until interrupted.

    The node does not train, so it needs no GPU and little memory, but it must accept inbound connections. It writes its
    address to HOME/address and prints it for use with --bootstrap. It listens on one TCP port, by
    default 7700. One node can serve any number of runs. With a run's LINK, it relays only for that run,
    so that strangers cannot occupy it. The link and the options are saved for the next start, and `peer service`
    keeps the node running.

    On a cluster whose compute nodes reach only the login node, run `peer bootstrap LINK` on the login node, and add its
    address to `peer join LINK` with --bootstrap.
    """
    config = load_node_config(flags, {"home": BOOTSTRAP_HOME, "port": BOOTSTRAP_PORT, "max_upload": MAX_UPLOAD})
    if config.quota is not None:
        raise ConfigError(
            f"a bootstrap node has no quota; remove it from '{Home(config.home).config}', and use --max-upload"
        )
    raise_file_limit()
    with suppress(KeyboardInterrupt):
        run_until_signal(_serve(config, flags))


async def _serve(config: Config, flags: dict[str, Any]) -> None:
    from peer.net.base import cancel_tasks, describe_overload
    from peer.net.client import refuse_stream
    from peer.net.limits import RateLimits
    from peer.net.network import InternetNetwork
    from peer.run.amendment_store import AmendmentStore

    home = Home(config.home)
    with home.lock():
        if home.read_address() and not home.identity_key.exists():
            raise ConfigError(
                f"'{home.identity_key}' is missing, and all join links name that key. Restore it, or delete "
                f"'{home.address}' to start with a new key, and then share new links"
            )
        identity = Identity.load(home.path)
        endpoint = replace(config.endpoint, is_public=True, lan=False, secret=config.link.secret if config.link else "")
        network = InternetNetwork(identity, home.path, endpoint, RateLimits(config.max_upload, relay_share=1.0))
        tasks: list[asyncio.Task[None]] = []
        try:
            if config.link and config.link.secret:
                store = AmendmentStore(config.link, home.amendment(config.link.run_id))
                await network.start(store.serve_stream)
                tasks = [start_service(store.follow(network, tuple, lambda: network.set_access(store.current.access)))]
            else:
                await network.start(refuse_stream)
            best, *others = sorted(network.bootstraps, key=_is_loopback)
            save_node_config(config, flags)
            home.write_address(best)
            click.echo(_describe_node(best, others, network.is_isolated, config.link))
            for failure in network.bootstrap_failures:
                if failure.has_other_key:
                    click.echo(f"The {failure.detail}")
            reported: list[str] = []
            while True:
                problems = [overload] if (overload := describe_overload(network)) else []
                problems += [stale.detail] if (stale := network.stale_link) else []
                if problems != reported:
                    click.echo("\n".join(f"Warning: {each}." for each in problems) or "No warning applies anymore.")
                    reported = problems
                home.lease.renew()
                await asyncio.sleep(RENEW_S)
        finally:
            await cancel_tasks(tasks)
            await network.close()


def _is_loopback(address: str) -> bool:
    return is_loopback(parse_multiaddr(address).host)


def _describe_node(best: str, others: list[str], isolated: bool, link: JoinLink | None) -> str:
    lines = [
        "Add this address to the command that starts your run, and then share the run's join link. For example:",
        f"  peer join --model {MODEL} --bootstrap {' --bootstrap '.join(select_first_node([best, *others]))}",
    ]
    if link is not None:
        lines = [f"This node relays only for the members of run {link.run_id}. Its address is:", f"  {best}"]
        lines += ["A machine that can reach only this one joins with: peer join LINK --bootstrap ADDRESS"]
    if others:
        lines += ["This node's other addresses:", *(f"  {address}" for address in others)]
    if _is_loopback(best):
        lines += ["These addresses are reachable only from this machine. Set a public address with --announce HOST."]
    elif scope_of(best) is Scope.LOCAL_NETWORK:
        lines += ["This is a private address. If the machine also has a public one, set it with --announce HOST."]
    elif ip_version(parse_multiaddr(best).host):
        lines += ["If this address changes, all links stop working. To avoid that, --announce a host name."]
    if isolated and link is None:
        lines += ["No other bootstrap node is reachable; retrying."]
    return "\n".join(lines)
