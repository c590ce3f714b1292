"""A rank that opens a swarm in the given home, and prints all that it receives and the join link."""

import sys
from typing import Any

import peer
from peer.distributed import channel

read_message = channel._read_message


def eavesdrop(stream: Any) -> Any:
    print("received:", message := read_message(stream), flush=True)
    return message


channel._read_message = eavesdrop
with peer.Swarm(peer.Run("job", inner_steps=2, rounds=6), sys.argv[1], listen="127.0.0.1") as swarm:
    print("link:", swarm.link, flush=True)
