"""Change who takes part in a run: invite members, appoint servers, and block peers."""

from collections.abc import Sequence
from dataclasses import replace

from peer.errors import ConfigError
from peer.monitoring.status import read_status
from peer.net.join_link import MAX_BOOTSTRAPS, JoinLink
from peer.net.link_scope import describe_scope, select_first_node, shareable
from peer.net.records.member import Member
from peer.net.tickets import PEER_ID
from peer.organizing.session import Session
from peer.run import invitations
from peer.run.amendment import Amendment
from peer.run.organizer import own_peer_id, resolve_peer_id, with_blocked
from peer.system import event_log
from peer.system.home import Home
from peer.system.units import counted


def invite(session: Session, names: Sequence[str], start_over: bool = False) -> dict[str, JoinLink]:
    """Invite members, and return the personal link of each name."""
    links: dict[str, JoinLink] = {}

    def revise(old: Amendment, connected: Sequence[Member]) -> Amendment:
        access, issued = invitations.invite(old.access, session.run, session.home, names)
        addresses = _choose_addresses(session, [*access.auxiliary_addresses, *session.bootstraps], connected)
        links.update({name: link.via(addresses) for name, link in issued.items()})
        if not access.is_invitation_only:
            session.say(f"The shared link also works. To void it: peer run amend --invitation-only{session.options}")
        for limit in invitations.describe_limits(access, session.run):
            session.say(limit)
        return replace(old, access=access)

    session.publish(revise, start_over, f"{counted(len(names), 'member')} invited")
    return links


def _choose_addresses(session: Session, configured: Sequence[str], connected: Sequence[Member]) -> list[str]:
    """Return the DHT nodes for a new link: the bootstrap node, the organizer's peer, and other reachable peers."""
    home = session.home
    own = shareable(read_status(home).bootstraps) if home.events.exists() else []
    own_id = own_peer_id(home)
    others = [each.node for each in connected if each.node and each.is_dialed and each.peer_id != own_id]
    if not (configured or own or others):
        raise ConfigError(f"a link needs an address; add --bootstrap, or run your peer first; {home.start_advice}")
    if not (configured or others):
        session.say(
            "These links contain only this machine's address. To make them work while it is offline, add --bootstrap, "
            "or repeat this command when other peers are connected."
        )
    addresses = list(dict.fromkeys([*select_first_node(configured), *own, *configured[1:], *others]))[:MAX_BOOTSTRAPS]
    session.say(f"Each new link {describe_scope(addresses)}.")
    return addresses


def appoint(session: Session, host: str, port: int, start_over: bool = False) -> JoinLink:
    """Appoint an auxiliary peer, and return its link."""
    links: list[JoinLink] = []

    def revise(old: Amendment, connected: Sequence[Member]) -> Amendment:
        access, name, link = invitations.appoint(old.access, session.run, session.home, host, port)
        session.say(
            f"Appointing {host} under the name '{name}'. Only the links that you share from now on lead to it, so send "
            "new ones to those who have not joined yet."
        )
        links.append(link)
        return replace(old, access=access)

    session.publish(revise, start_over, "Auxiliary peer appointed")
    return links[0]


def set_blocked(session: Session, peers: Sequence[str], is_blocked: bool, start_over: bool = False) -> None:
    """Block or unblock peers, which are given by their names, their ids, or prefixes of their ids."""
    home = session.home

    def revise(old: Amendment, connected: Sequence[Member]) -> Amendment:
        # A name that has been invited again stands for its valid invitation.
        ids_by_name = {name: each for each, name in (*old.access.invited.items(), *old.access.members.items())}
        names = {each: name for name, each in ids_by_name.items()}
        known = {*(each.peer_id for each in connected), *old.access.blocked, *old.access.invited}
        known |= _find_logged_peers(home)
        ids = {resolve_peer_id(peer, known, names) for peer in peers}
        if is_blocked and own_peer_id(home) in ids:
            raise ConfigError(f"the local peer cannot be blocked; stop it instead, or run: peer pause{home.option}")
        if is_blocked and not old.access.is_invitation_only:
            session.say(
                f"They can return under another id until you run: peer run amend --invitation-only{session.options}"
            )
        return replace(old, access=with_blocked(old.access, ids, is_blocked))

    summary = f"{counted(len(set(peers)), 'peer')} {'blocked' if is_blocked else 'unblocked'}"
    session.publish(revise, start_over, summary)


def _find_logged_peers(home: Home) -> set[str]:
    """Return the ids of the partners and donors of the local peer, which its messages abbreviate."""
    named = {record.get(key) for record in event_log.read(home.events) for key in ("partner", "source")}
    return {each for each in named if isinstance(each, str) and PEER_ID.fullmatch(each)}
