"""Without a link, a stranger gets nothing from a run that has an organizer. An invitation admits one identity."""

import asyncio
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

import peer
from peer.errors import ConfigError
from peer.lm.export.loading import checkpoint_weights
from peer.lm.export.model_card import Layout, model_card
from peer.lm.export.swarm_weights import WeightsFetcher, export_layout
from peer.lm.manifest import Manifest
from peer.membership import member_list
from peer.monitoring.dashboard.pages import HomePage
from peer.monitoring.status import read_status
from peer.net.base import Network, open_request
from peer.net.identity import Identity
from peer.net.join_link import JoinLink
from peer.net.memory_network import MemoryNetwork
from peer.net.version import PROTOCOL
from peer.net.wire.peer_pb2 import AmendmentRequest, Inquiry, Message, Offer, RunRequest, StateRequest, SummaryRequest
from peer.run import invitations, organizer
from peer.run.amendment_store import AmendmentStore
from peer.statesync.run_config import RUN, fetch_run_config
from peer.system.home import Home
from tests.statesync.fake_donor import start_client
from tests.support.memory_swarm import CONNECTION, MemorySwarm, tiny_run
from tests.support.script import Script

pytestmark = pytest.mark.virtual


class OrganizedSwarm(MemorySwarm):
    """A swarm whose daemons are named by their peer ids, with an organizer that has not joined yet."""

    def __init__(self, folder: Path, run: Manifest | None = None) -> None:
        self.home = Home(folder / "organizer")
        super().__init__(folder, organizer.create_run(run or tiny_run(rounds=100_000), self.home.path))
        self.organizer = Identity.load(self.home.path).peer_id

    def invite(self, name: str) -> JoinLink:
        """Save an invitation in the organizer's home."""
        store = AmendmentStore(self.run, self.home.amendment(self.run.run_id))
        access, links = invitations.invite(store.current.access, self.run, self.home, [name])
        amendment = replace(store.current, version=store.current.version + 1, access=access)
        organizer.sign_and_save(store, amendment, organizer.organizer_key(self.home, self.run))
        return links[name]

    def join_with(self, link: JoinLink, network: type[MemoryNetwork] = MemoryNetwork) -> str:
        """Start the daemon of an invited member, and return its id."""
        assert link.identity is not None
        self.join(link.identity.peer_id, network=network(self.hub, link.identity.peer_id, CONNECTION), link=link)
        return link.identity.peer_id

    async def ask(self, network: Network, ticket: bytes) -> dict[str, str]:
        """Send every kind of request to the organizer, and return the reason for each refusal or an empty string."""
        run_id = self.run.run_id
        summary = self.node(self.organizer).replica.summary.to_wire()
        offer = Offer(
            protocol=PROTOCOL, run_id=run_id, exchange_id=bytes(16), slices=[0], max_slices=1, summary=summary
        )
        requests = [
            Message(run_request=RunRequest(protocol=PROTOCOL, run_id=run_id, file=RUN)),
            Message(state_request=StateRequest(protocol=PROTOCOL, run_id=run_id)),
            Message(summary_request=SummaryRequest()),
            Message(amendment_request=AmendmentRequest(run_id=run_id)),
            Message(inquiry=Inquiry(exchange_id=bytes(16))),
            Message(offer=offer),
        ]
        reasons = {}
        for request in requests:
            request.ticket = ticket
            async with open_request(network, self.hub.records[run_id, self.organizer], request, 10) as stream:
                answer = await stream.receive(10)
            assert answer is not None
            reasons[str(request.WhichOneof("body"))] = answer.abort.reason
        return reasons


async def test_no_request_is_answered_without_the_callers_own_ticket(tmp_path: Path) -> None:
    swarm = OrganizedSwarm(tmp_path)
    swarm.join(swarm.organizer, home=swarm.home)
    await swarm.train(1, swarm.organizer)
    eve = await start_client(swarm.hub, "eve")
    published = swarm.hub.records[swarm.run.run_id, swarm.organizer].ticket
    for ticket in (b"", published, swarm.run.sign(Identity.generate()).ticket("eve")):
        assert set((await swarm.ask(eve, ticket)).values()) == {"ticket"}
    assert set((await swarm.ask(eve, swarm.run.ticket("eve"))).values()) == {""}
    await swarm.stop()


@pytest.mark.slow
async def test_strangers_with_the_definition_are_not_members_even_if_they_are_most_peers(tmp_path: Path) -> None:
    swarm = OrganizedSwarm(tmp_path)
    strangers = ("eve", "fay", "gus")
    for name in strangers:
        swarm.join(name, replace(swarm.run, secret="00" * 16))
    await swarm.train(10, *strangers)
    await swarm.join_and_exchange("ann", "ben")
    await swarm.train(3, "ann", "ben")
    for name, other in (("ann", "ben"), ("ben", "ann")):
        assert swarm.events(name, "start")[0]["round"] == 0
        assert [each.peer_id for each in swarm.members(name).live] == [other]
        assert {each["partner"] for each in swarm.events(name, "exchange")} == {other}
        assert swarm.peers[name].network.swarm_size(swarm.run.run_id).size == 2
    await swarm.stop()


async def test_the_manifest_of_an_export_admits_nobody(tmp_path: Path) -> None:
    swarm = OrganizedSwarm(tmp_path)
    with pytest.raises(ConfigError, match="join link"):
        await swarm.join("eve", replace(swarm.run, secret=""))
    assert swarm.run.secret not in swarm.run.canonical()


def test_a_forged_secret_does_not_outlast_the_genuine_link(tmp_path: Path) -> None:
    run = OrganizedSwarm(tmp_path).run
    assert replace(run, secret="").with_secret_of(run.link()) == run
    with pytest.raises(ConfigError, match="forged"):
        replace(run, secret="00" * 16).with_secret_of(run.link())


@pytest.mark.slow
async def test_the_shared_link_is_void_once_the_organizer_restarts_with_invitations(tmp_path: Path) -> None:
    swarm = OrganizedSwarm(tmp_path)
    swarm.join(swarm.organizer, home=swarm.home)
    ada = swarm.join_with(swarm.invite("Ada"))
    await swarm.join_and_exchange("eve")
    await swarm.peers[swarm.organizer].stop()
    swarm.join(swarm.organizer, home=swarm.home, invitation_only=True)
    await swarm.until(lambda: swarm.events("eve", "pause") and len(swarm.events(swarm.organizer, "start")) == 2)
    assert swarm.events("eve", "pause")[-1]["reason"] == "uninvited"
    await swarm.train(2, ada)
    assert [each.peer_id for each in swarm.members(ada).live] == [swarm.organizer]

    fay = await start_client(swarm.hub, "fay")
    reasons = await swarm.ask(fay, swarm.run.ticket("fay"))
    assert reasons.pop("amendment_request") == "" and set(reasons.values()) == {"uninvited"}
    with pytest.raises(ConfigError, match="personal link"):
        await fetch_run_config(fay, swarm.run.link(), Manifest, tmp_path)
    for name in (swarm.organizer, ada):
        assert not swarm.events(name, "start")[-1]["link"]
        assert not JoinLink.parse(swarm.daemon(name).swarm.link).secret
    await swarm.stop()


async def test_the_keys_of_a_revoked_link_take_no_slot_of_a_member(tmp_path: Path) -> None:
    swarm = OrganizedSwarm(tmp_path)
    organizer.require_invitations(swarm.home, swarm.run)
    ada = swarm.invite("Ada").identity
    assert ada is not None
    swarm.join(swarm.organizer, home=swarm.home)
    await swarm.train(1, swarm.organizer)
    promise = AmendmentRequest(run_id=swarm.run.run_id, version=2**62)  # of an amendment that never comes
    for number in range(200):
        eve = await start_client(swarm.hub, f"eve{number}")
        stream = await eve.dial(f"{swarm.organizer}:1", 5)
        await stream.send(Message(amendment_request=promise, ticket=swarm.run.ticket(eve.peer_id)), 5)
    await asyncio.sleep(1)
    reasons = await swarm.ask(await start_client(swarm.hub, ada.peer_id), swarm.run.ticket(ada.peer_id))
    assert set(reasons.values()) == {""}
    await swarm.stop()


@pytest.mark.slow
async def test_an_invitation_is_not_doubted_because_the_first_requests_fail(tmp_path: Path) -> None:
    swarm = OrganizedSwarm(tmp_path)
    link = swarm.invite("Ada")
    swarm.join(swarm.organizer, home=swarm.home)
    await swarm.train(1, swarm.organizer)
    swarm.hub.partition([swarm.organizer])
    ada = swarm.join_with(link)
    await asyncio.sleep(20)
    swarm.hub.partition()
    await swarm.until(lambda: swarm.events(ada, "start"))
    assert not swarm.events(ada, "pause")
    await swarm.stop()


@pytest.mark.slow
async def test_a_member_waits_until_a_peer_knows_of_its_invitation(tmp_path: Path) -> None:
    swarm = OrganizedSwarm(tmp_path)
    swarm.join("eve")  # Eve withholds the amendment that excludes her.
    await swarm.train(1, "eve")
    organizer.require_invitations(swarm.home, swarm.run)
    ada = swarm.join_with(swarm.invite("Ada"))
    await asyncio.sleep(60)
    await swarm.peers[ada].stop()
    swarm.join(ada)  # A restart needs no link.
    await asyncio.sleep(60)
    assert len(swarm.events(ada, "pause")) == 2 and not swarm.events(ada, "start")
    swarm.join(swarm.organizer, home=swarm.home)
    await swarm.until(lambda: swarm.events(ada, "exchange"))
    assert {each["partner"] for each in swarm.events(ada, "exchange")} == {swarm.organizer}
    await swarm.stop()


async def test_only_the_organizer_can_make_a_run_invitation_only(tmp_path: Path) -> None:
    swarm = OrganizedSwarm(tmp_path)
    with pytest.raises(ConfigError, match="not invitation-only"):
        await swarm.join("ann", invitation_only=True)
    with pytest.raises(ConfigError, match="no organizer"):
        await swarm.join("ben", tiny_run(), invitation_only=True)


async def test_an_invited_member_can_insist_on_an_invitation_only_run(tmp_path: Path) -> None:
    swarm = OrganizedSwarm(tmp_path)
    link = swarm.invite("Ada")
    assert link.identity is not None
    life = swarm.join(link.identity.peer_id, link=link, invitation_only=True)
    await asyncio.sleep(60)
    swarm.join(swarm.organizer, home=swarm.home)
    with pytest.raises(ConfigError, match="not invitation-only"):
        await life
    assert not swarm.events(link.identity.peer_id, "exchange")
    await swarm.peers[swarm.organizer].stop()


async def test_the_status_of_a_running_peer_does_not_show_a_void_link(tmp_path: Path) -> None:
    swarm = OrganizedSwarm(tmp_path)
    swarm.join(swarm.organizer, home=swarm.home)
    await swarm.train(1, swarm.organizer)
    assert JoinLink.parse(read_status(swarm.home).link).secret
    organizer.require_invitations(swarm.home, swarm.run)
    await swarm.until(lambda: swarm.events(swarm.organizer, "amendment"))
    assert not read_status(swarm.home).link
    await swarm.stop()


async def test_a_client_gets_the_access_list_although_most_peers_withhold_it(tmp_path: Path) -> None:
    swarm = OrganizedSwarm(tmp_path)
    organizer.require_invitations(swarm.home, swarm.run)
    swarm.join(swarm.organizer, home=swarm.home)
    await swarm.train(1, swarm.organizer)
    record = swarm.hub.records[swarm.run.run_id, swarm.organizer]
    for name in (f"eve{number}" for number in range(30)):
        eve = await start_client(swarm.hub, name)
        await eve.publish(replace(record, peer_id=name, addresses=eve.addresses, ticket=swarm.run.ticket(name)))
    for name in ("ann", "ben", "cat"):
        members = member_list.MemberList(await start_client(swarm.hub, name), swarm.run, is_client=True)
        await members.refresh_amendment()
        assert members.amendment.access.is_invitation_only
    await swarm.stop()


@pytest.mark.slow
async def test_members_keep_their_credit_after_they_and_the_observer_have_left(tmp_path: Path) -> None:
    swarm = OrganizedSwarm(tmp_path)
    links = [swarm.invite(name) for name in ("Ada_L", "No_Show")]
    swarm.join(swarm.organizer, home=swarm.home, invitation_only=True)
    ada = swarm.join_with(links[0])
    await swarm.train(8, ada)
    await swarm.stop()
    await asyncio.sleep(600)
    swarm.join(swarm.organizer, home=swarm.home)
    await swarm.train(2, swarm.organizer)
    known = member_list.read(swarm.home.swarm)
    assert known is not None
    work = {each.name: each.work for each in known.credits}
    rounds = [each["tokens"] for each in swarm.events(ada, "round")]
    assert sum(rounds[:-2]) <= work["Ada_L"] <= sum(rounds) + rounds[-1] and work["No_Show"] == 0
    assert [row[0] for row in HomePage(swarm.home).figures()["credits"]["rows"]] == ["organizer", "Ada_L", "No_Show"]
    card = model_card(checkpoint_weights(swarm.home, swarm.run), tiny_run(), Layout())
    assert "\n| Ada\\_L | " in card and "Show" not in card
    await swarm.stop()


@pytest.mark.slow
async def test_work_that_is_not_in_the_model_is_not_credited(tmp_path: Path) -> None:
    swarm = OrganizedSwarm(tmp_path)
    link = swarm.invite("Ada")
    swarm.join(swarm.organizer, home=swarm.home)
    ada = swarm.join_with(link)
    await swarm.train(8, ada)
    await swarm.stop()
    kept = sum(each["tokens"] for each in swarm.events(ada, "round"))
    await swarm.train(10, swarm.join_with(link))  # a fork, which loses to the longer one of the organizer
    await swarm.stop()
    swarm.join(swarm.organizer, home=swarm.home)
    await swarm.train(40, swarm.organizer)
    lost = len(swarm.events(ada, "round"))
    await swarm.train(6, swarm.join_with(link))
    client = member_list.MemberList(await start_client(swarm.hub, "client"), swarm.run, is_client=True)
    await client.refresh_amendment()
    exported = await WeightsFetcher(swarm.run, export_layout(swarm.run), client, None, tmp_path).fetch()
    await swarm.stop()
    most = kept + sum(each["tokens"] for each in swarm.events(ada, "round")[lost - 2 :])
    saved = checkpoint_weights(swarm.home, swarm.run)
    for credits in (swarm.members(ada).credits, client.credits, exported.credits, saved.credits):
        assert kept <= {each.name: each.work for each in credits}["Ada"] <= most


@pytest.mark.slow
async def test_a_home_that_gets_a_second_invitation_is_credited_once(tmp_path: Path) -> None:
    swarm = OrganizedSwarm(tmp_path)
    links = {name: swarm.invite(name) for name in ("Ada", "Ada 2")}
    swarm.join(swarm.organizer, home=swarm.home, invitation_only=True)
    done = {}
    for name, link in links.items():
        assert link.identity is not None
        peer_id = link.identity.peer_id
        swarm.join(peer_id, home=Home(tmp_path / "ada"), link=link)
        await swarm.train(6, peer_id)
        await swarm.peers[peer_id].stop()
        done[name] = sum(each["tokens"] for each in swarm.events(peer_id, "round"))
    await swarm.stop()
    credited = {each.name: each.work for each in swarm.members(swarm.organizer).credits}
    assert all(done[name] / 2 <= credited[name] <= done[name] * 7 / 6 for name in links)


@pytest.mark.slow
async def test_an_organizer_resumes_its_run_from_the_swarm_with_only_its_keys(tmp_path: Path) -> None:
    run = peer.Run("mine", rounds=1000, inner_steps=3)
    swarm = MemorySwarm(tmp_path, run)
    first = Script(swarm, "ann", organize=True)
    await first.reach(1)
    assert any("back up organizer.key and identity.key" in each for each in swarm.messages)
    member = Script(swarm, "ben", first.swarm.run)
    await member.reach(10)
    await first.crash()
    (restored := tmp_path / "restored").mkdir()
    for name in ("organizer.key", "identity.key"):
        shutil.copy(first.home.path / name, restored)
    second = Script(swarm, "restored", organize=True)
    await second.until(lambda: second.events("exchange"))
    assert second.swarm.run.link() == first.swarm.run.link()
    assert second.events("start")[0]["how"] == "caught-up" and second.events("start")[0]["round"] >= 10
    await second.stop()
    await member.stop()


def test_an_invitation_replaces_the_identity_of_a_home_but_keeps_its_key(tmp_path: Path) -> None:
    swarm = OrganizedSwarm(tmp_path)
    link = swarm.invite("Ada")
    home = Home(tmp_path / "ada")
    previous = Identity.load(home.path).peer_id
    assert link.identity is not None
    for _ in range(2):
        assert swarm.run.accept_invitation(link, home).peer_id == link.identity.peer_id
    assert {Identity.load(home.path, each.name).peer_id for each in home.path.glob("*.key")} == {
        previous,
        link.identity.peer_id,
    }
    with pytest.raises(ConfigError, match="organizer's"):
        swarm.run.accept_invitation(link, swarm.home)
    assert Identity.load(swarm.home.path).peer_id == swarm.organizer
