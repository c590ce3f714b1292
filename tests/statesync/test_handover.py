"""A server gets a run's definition from its organizer, and only the one that its link names."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from peer.errors import ProtocolError
from peer.lm.daemon.download import receive_or_fetch_run
from peer.lm.manifest import Manifest
from peer.lm.models import tokenizer
from peer.net.identity import Identity
from peer.net.memory_network import MemoryHub
from peer.net.records.member import Member
from peer.run.amendment import Amendment
from peer.run.amendment_store import AmendmentStore
from peer.statesync.handover import offer_run
from peer.system.home import Home
from tests.statesync.fake_donor import start_client

KEY = Identity(bytes(32))


@pytest.mark.virtual
async def test_a_run_arrives_with_its_tokenizer_after_its_amendment_and_wrong_offers_change_nothing(
    tmp_path: Path,
) -> None:
    tokenizer.load_tokenizer("bytes").save(tmp_path / "own")
    file = tmp_path / "own" / tokenizer.FILE
    file.write_text(file.read_text() + " " * 200_000)  # It takes several fragments, and is not a shipped tokenizer.
    run = replace(Manifest.preset("gpt-nano"), tokenizer=str(file)).sign(KEY)
    hub = MemoryHub()
    laptop, network = [await start_client(hub, name) for name in ("laptop", "server")]
    (home := Home(tmp_path / "server")).create()
    waiting = asyncio.create_task(receive_or_fetch_run(network, run.link(), home, tmp_path))
    await asyncio.sleep(1)
    server = Member(run.run_id, "server", network.addresses, 0, 0, 0.0, ticket=run.ticket("server"))

    async def refusal_of(offered: Manifest) -> str:
        with pytest.raises(ProtocolError) as refused:
            await offer_run(laptop, server, offered)
        return refused.value.reason

    assert await refusal_of(run) == "starting"
    store = AmendmentStore(run)
    assert store.sign(Amendment(5, rounds=77), KEY) and await store.synchronize(laptop, [server])
    assert await refusal_of(replace(run, secret="22" * 16)) == "ticket"
    assert await refusal_of(replace(run, rounds=run.rounds + 1)) == "run"
    assert await refusal_of(replace(run, signature="00" * 72)) == "run"
    assert not waiting.done()

    await offer_run(laptop, server, run)
    received, is_new = await waiting
    assert is_new and isinstance(received, Manifest) and received.link() == run.link()
    assert Path(received.tokenizer).read_bytes() == file.read_bytes() and received.tokenizer != str(file)
    assert AmendmentStore(run, home.amendment(run.run_id)).current.rounds == 77
