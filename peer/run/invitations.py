"""Issue personal invitations. `peer.run.access` explains how they admit a peer."""

import hashlib
import itertools
from collections.abc import Sequence
from dataclasses import replace

from peer.errors import ConfigError
from peer.net.addresses import format_transport
from peer.net.join_link import JoinLink
from peer.net.limits import MAX_REGISTERED
from peer.net.tickets import SECRET_BYTES
from peer.run.access import MAX_AUXILIARIES, MAX_INVITED, NAME, ORGANIZER, AccessList
from peer.run.definition import Run
from peer.run.organizer import organizer_key, with_organizer
from peer.system.home import Home

AUXILIARY = "auxiliary"
"""The name under which the first auxiliary peer is invited. Further ones are numbered."""


def invite(access: AccessList, run: Run, home: Home, names: Sequence[str]) -> tuple[AccessList, dict[str, JoinLink]]:
    """Return the access list with the given members added, and a link without addresses for each of them.

    A link derives from the organizer's key and the name, so inviting a member again gives the same link unless that
    link has been revoked.

    Raises:
        ConfigError: If a name is invalid or repeated, if the list is full, or if `home` lacks the organizer's key.
    """
    key = organizer_key(home, run)
    invited = dict(with_organizer(access, home).invited)
    links: dict[str, JoinLink] = {}
    for name in names:
        if not NAME.fullmatch(name) or name == ORGANIZER:
            raise ConfigError(f"{name[:80]!r} cannot be a member's name; use up to 64 letters, digits, spaces or .'@+-")
        if name in links:
            raise ConfigError(f"'{name}' is listed twice; each peer needs its own name, such as '{name} 2'")
        for attempt in itertools.count():
            signature = key.sign(f"peerloom invitation v1\0{run.run_id} {attempt} {name}".encode())
            links[name] = replace(run.link(), invitation=hashlib.sha256(signature).digest()[:SECRET_BYTES].hex())
            if (identity := links[name].identity) and identity.peer_id not in access.blocked:
                invited[identity.peer_id] = name
                break
    if len(invited) > MAX_INVITED:
        raise ConfigError(f"a run can have at most {MAX_INVITED:,} invitations; invite fewer members")
    return replace(access, invited=invited), links


def describe_limits(access: AccessList, run: Run) -> list[str]:
    """Return a sentence for each limit that the invited members would exceed if all of them were online."""
    servers = len(access.auxiliary_addresses)
    members = len(access.members) - servers
    # Each peer behind a router registers with two relays, if there are two.
    relayed = MAX_REGISTERED * max(1, servers // 2)
    limits = []
    if members > relayed:
        limits.append(
            f"Only {relayed:,} members behind a router are sure to find a relay at the same time. Further ones need "
            f"members who forward a port, or more servers: every two of these add room for {MAX_REGISTERED}."
        )
    if members > run.shards:
        limits.append(
            f"The run has {run.shards:,} shards of data, so if more members train at the same time, some of them read "
            "the same batches. Only a new run can have more `shards`."
        )
    return limits


def appoint(access: AccessList, run: Run, home: Home, host: str, port: int) -> tuple[AccessList, str, JoinLink]:
    """Return the access list with an auxiliary peer at the given address, its name, and its link.

    The link determines the key of the peer's DHT node, so members know its multiaddr before it has been started.
    Appointing the same address again gives the same link.

    Raises:
        ConfigError: If there are too many auxiliary peers, or if `home` lacks the organizer's key.
    """
    transport = format_transport(host, port)
    known = {access.members.get(peer_id): address for peer_id, address in access.auxiliaries.items()}
    names = [AUXILIARY, *(f"{AUXILIARY} {number}" for number in range(2, MAX_AUXILIARIES + 1))]
    same = [name for name in names if known.get(name, "").startswith(f"{transport}/")]
    if (name := next(iter(same + [each for each in names if each not in access.members.values()]), None)) is None:
        raise ConfigError(f"a run can have {MAX_AUXILIARIES} auxiliary peers; dismiss one with: peer run block NAME")
    access, links = invite(access, run, home, [name])
    identity = links[name].identity
    assert identity is not None
    address = f"{transport}/p2p/{identity.dht_id}"
    auxiliaries = {peer_id: each for peer_id, each in access.auxiliaries.items() if peer_id not in access.blocked}
    return replace(access, auxiliaries=auxiliaries | {identity.peer_id: address}), name, links[name].via([address])
