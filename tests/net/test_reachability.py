"""`peer.net.reachability`: how a peer infers its reachability from dial-backs."""

import asyncio
from typing import Any

import pytest

from peer.errors import Unreachable
from peer.net.grpc_transport import GrpcTransport
from peer.net.identity import Identity
from peer.net.reachability import ReachabilityMonitor
from peer.net.wire.peer_pb2 import DialBackResponse

HERE, LIE = "203.0.113.5", "198.51.100.9"


class Observers:
    """Stands in for `NatTraversal`, with a fixed answer per observer; None means no answer."""

    def __init__(self, answers: list[tuple[str, bool] | None]) -> None:
        self.answers = answers

    async def dial_back(self, observer: str, port: int) -> DialBackResponse:
        if (answer := self.answers[int(observer)]) is None:
            raise Unreachable("did not connect back")
        seen, reachable = answer
        return DialBackResponse(seen=f"{seen}:7", reachable=reachable, detail="" if reachable else "no\x1b[2Jway")


@pytest.mark.parametrize(
    ("answers", "host", "is_reachable"),
    [
        ([(HERE, True)], HERE, True),
        ([None, (HERE, True), None], HERE, True),
        ([(HERE, True), (HERE, True), None], HERE, True),
        ([(LIE, True), (HERE, True), (HERE, True)], HERE, True),
        ([(LIE, True), (HERE, False), (HERE, False)], HERE, False),  # a firewall and a dishonest observer
        ([(HERE, True), (HERE, False)], HERE, True),  # one of them may have lost packets
        ([(HERE, True), (HERE, False), (HERE, False)], HERE, False),
        ([(LIE, True), (HERE, True)], LIE, False),
        ([(HERE, False)], HERE, False),
        ([None, None], "", False),
    ],
)
async def test_no_single_observer_determines_the_dialable_address(
    answers: list[tuple[str, bool] | None], host: str, is_reachable: bool
) -> None:
    traversal: Any = Observers(answers)
    monitor = ReachabilityMonitor(traversal, traversal, traversal, None)
    found, refused = await monitor._ask([str(number) for number in range(len(answers))], 7)
    assert (found, not refused) == (host, is_reachable)
    assert refused.isprintable()
    assert (refused == "did not connect back") == (not any(answers))


@pytest.mark.parametrize("route", ["relayed", "none"])
@pytest.mark.parametrize("listen", [None, "127.0.0.1"])
async def test_a_peer_that_listens_on_loopback_does_not_blame_its_router(listen: str | None, route: str) -> None:
    class Relay:
        async def dial_back(self, *_: object) -> DialBackResponse:
            return DialBackResponse(seen=f"{HERE}:7", reachable=False, detail="timed out")

        async def register(self, relay: str, ready: asyncio.Future[None]) -> None:
            ready.set_result(None)
            await asyncio.Event().wait()

    relay: Any = Relay()
    monitor = ReachabilityMonitor(GrpcTransport(Identity.generate()), relay, relay, None, listen=listen)
    found, _ = await monitor._measure_with([f"{'a' * 64}@{LIE}:7"], may_register=route == "relayed")
    await monitor.close()
    assert found.route == route
    assert ("--listen" in found.detail) == bool(listen)
    assert ("router" in found.detail) == (route == "relayed" and not listen)
