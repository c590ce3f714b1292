"""Start a run on its servers, so that members can join although the organizer's home never trains."""

import asyncio

from peer.errors import ConfigError, ProtocolError, Unreachable
from peer.membership.member_list import MemberList
from peer.monitoring.run_report import locate_server
from peer.net.base import Member, Network
from peer.net.join_link import JoinLink
from peer.organizing.session import Session
from peer.run.organizer import organizer_key
from peer.statesync.handover import offer_run
from peer.system import runtime

WAIT_S, RETRY_S = 120.0, 2.0
"""Time for which a server may still be starting, and the interval between two attempts, in seconds."""


def start_run(session: Session) -> JoinLink | None:
    """Hand the run to its servers unless it is already online, and store it in the home.

    The session's run must be complete, with its attachments.

    Returns:
        The shared join link, or None if the run is invitation-only.

    Raises:
        ConfigError: If the home lacks the key or belongs to another run, or if no server has been appointed.
        Unreachable: If no server accepts the run.
    """
    run = session.run
    home = session.home
    organizer_key(home, run)
    run.check_home(home)
    store = session.open_store()

    async def work(network: Network) -> None:
        await hand_over(MemberList(network, run, store, is_client=True), session)

    if not session.addresses:
        raise _no_server(session)
    session.connect(work)
    if not home.manifest.exists():
        home.expect_history()  # If this home ever trains, it is a member like any other.
        run.store(home)
    access = store.current.access
    return None if access.is_invitation_only else run.link().via(access.auxiliary_addresses)


async def hand_over(members: MemberList, session: Session) -> None:
    """Offer the run to its servers until a member could join it. See `start_run` for the errors."""
    await members.refresh_amendment()
    if await members.refresh(voters=True):
        session.say("The run is already online.")
        return
    if not (servers := [locate_server(members, each) for each in members.auxiliary_ids]):
        raise _no_server(session)
    end_s = runtime.monotonic() + WAIT_S
    failures = await asyncio.gather(*(_offer(members, each) for each in servers))
    if all(failures):
        session.say("Waiting for the server, on which `peer auxiliary` must be running.")
    while not await members.refresh(voters=True):
        if runtime.monotonic() > end_s:
            raise Unreachable(
                f"no server has opened the run ({'; '.join(filter(None, failures)) or 'it has no record'}). Start it "
                "with the command that `peer run appoint` prints, check that its port is open, and try again"
            )
        await asyncio.sleep(RETRY_S)
        if all(failures):
            failures = await asyncio.gather(*(_offer(members, each) for each in servers))
    session.say("The server has the run, and training begins when the first member joins.")


async def _offer(members: MemberList, server: Member) -> str:
    """Send the amendment and the definition to a server, and return why that has failed, or an empty string."""
    try:
        await members.amendments.synchronize(members.network, [server])
        await offer_run(members.network, server, members.definition)
    except (Unreachable, ProtocolError) as error:
        return str(error)
    return ""


def _no_server(session: Session) -> ConfigError:
    return ConfigError(
        f"this run has no server; appoint one with: peer run appoint HOST{session.options}. Without a server, your own "
        f"peer starts the run: peer join{session.options}"
    )
