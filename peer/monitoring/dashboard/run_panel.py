"""The part of a dashboard that shows what `peer run show` prints."""

import asyncio
from dataclasses import asdict
from typing import Any

from peer.membership.member_list import MemberList
from peer.monitoring.run_report import build_report, gather_evidence
from peer.monitoring.run_screen import describe_run
from peer.monitoring.status import known_bootstraps
from peer.net.client import ClientOptions, connect
from peer.net.identity import Identity
from peer.run.amendment_store import AmendmentStore
from peer.run.definition import Run
from peer.system.home import Home

REFRESH_S = 15.0


class RunPanel:
    """Asks a run for its report, but only while somebody looks at the page."""

    def __init__(self) -> None:
        self._figures: dict[str, Any] | None = None
        self._is_wanted = asyncio.Event()

    def figures(self) -> dict[str, Any] | None:
        """Return the content of the panel, or None before the first report."""
        self._is_wanted.set()
        return self._figures

    async def follow(self, members: MemberList) -> None:
        """Keep the content up to date until cancelled."""
        while True:
            await self._is_wanted.wait()
            evidence = await gather_evidence(members)
            report = build_report(members.definition, members.amendment, evidence)
            screen = describe_run(report, members.amendment.access)
            curve = [(each.time_s, each.validation.round, each.validation.loss) for each in screen.curve]
            self._figures = asdict(screen) | {"curve": curve}
            self._is_wanted.clear()
            await asyncio.sleep(REFRESH_S)

    async def follow_home(self, home: Home, run: Run, listen: str | None) -> None:
        """Like `follow`, with the identity and the addresses of the peer in a home."""
        await self._is_wanted.wait()
        store = AmendmentStore(run, home.amendment(run.run_id))
        addresses = known_bootstraps(home, store.current.access.auxiliary_addresses)
        options = ClientOptions(
            addresses, identity=Identity.load(home.path), listen=listen, secret=run.link().secret, may_be_offline=True
        )
        async with connect(options) as network:
            await self.follow(MemberList(network, run, store, is_client=True))
