"""Many members that cost little CPU time: `crowd.py FOLDER COUNT`, in the folder of `tests.wan.linear_peers`.

They run real DHT nodes. Once FOLDER/crowd.go exists, they publish records as members and as relays, but serve nothing.
"""

from __future__ import annotations

import asyncio
import itertools
import sys
from dataclasses import replace
from pathlib import Path

from peer.net.addresses import with_key
from peer.net.dht import sign_record
from peer.net.identity import Identity
from peer.net.interfaces import local_hosts
from peer.net.join_link import JoinLink
from peer.net.network import RELAY_LIFE_S, RELAYS
from peer.net.records.liveness import LIFE_S, LONGEST_INTERVAL_S
from peer.net.tickets import make_ticket
from tests.net.lone_node import LoneNode


async def main(folder: Path, count: int) -> None:
    """Start the nodes, and renew their records in turn until the process is killed."""
    link = JoinLink.parse((folder / "link").read_text())
    nodes = []
    for number in range(count):
        home = folder / f"crowd{number}"
        nodes.append((Identity.load(home), node := LoneNode(home, link.bootstraps, local_hosts()[4])))
        await node.start()
    (folder / "crowd.ready").touch()
    while not ((folder / "crowd.go").exists() and (found := await node.members(link.run_id))):
        await asyncio.sleep(1)
    for renewals in itertools.count():
        latest = max([*found, *await node.members(link.run_id, everyone=True)], key=lambda each: each.round)
        for identity, node in nodes:
            record = replace(
                latest,
                peer_id=identity.peer_id,
                addresses=(with_key(identity.public_key, f"{local_hosts()[4]}:1"),),
                expires_s=node.now() + LIFE_S,
                swarm_size=len(found) + count,
                ticket=make_ticket(link.secret, identity.peer_id),
            )
            relay = replace(record, run_id=RELAYS, expires_s=node.now() + RELAY_LIFE_S)
            stores = [node.publish(sign_record(each, identity)) for each in (record, relay)]
            await asyncio.gather(*stores, asyncio.sleep(LONGEST_INTERVAL_S / count))
        if renewals:  # The other peers have noticed the size of the swarm.
            (folder / "crowd.live").touch()


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), int(sys.argv[2])))
