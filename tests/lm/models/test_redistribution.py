"""Peers serve a base model only if the organizer has chosen to, and the organizer is told."""

import asyncio
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from peer.cli.main import group
from peer.errors import ConfigError, Unreachable
from peer.lm.daemon.config import Config
from peer.lm.daemon.download import download_base, run_metered
from peer.lm.export.model_folder import write_hf_folder
from peer.lm.fine_tuning import define_fine_tuning
from peer.lm.manifest import Manifest
from peer.lm.models import causal_lm, hub
from peer.lm.models.tokenizer import load_tokenizer
from peer.net.base import open_request
from peer.net.memory_network import MemoryHub
from peer.net.version import PROTOCOL
from peer.net.wire.peer_pb2 import Message, RunRequest
from peer.node.config import SwarmConfig
from peer.node.download_limits import DownloadLimits
from peer.run.definition import RESTRICTED
from peer.system import runtime
from peer.system.home import Home
from peer.system.traffic import MonthlyTraffic
from tests.lm.fake_huggingface_hub import FakeHub
from tests.lm.join_command import start
from tests.statesync.fake_donor import start_client
from tests.support.memory_swarm import CORPUS, MemorySwarm, tiny_run
from tests.support.messages import collect_messages

ON_HUB = "hf:some/model"
FOLDER = "hub/some/model"
CONFIG = tiny_run().config


def forget_the_hub() -> None:
    """Become another machine, which has no cached files."""
    hub.local_folder.cache_clear()
    hub.is_public.cache_clear()
    shutil.rmtree("cache", ignore_errors=True)


@pytest.fixture(autouse=True)
def model_on_hub(fake_hub: FakeHub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("huggingface_hub.constants.HF_ASSETS_CACHE", str(tmp_path / "cache" / "assets"))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "cache" / "hub"))
    write_hf_folder(causal_lm.build_model(CONFIG, 7).state_dict(), CONFIG, load_tokenizer("bytes"), Path(FOLDER))
    forget_the_hub()
    yield
    forget_the_hub()


def create_run(init: str, *options: str) -> Manifest:
    arguments = ["run", "new", "run.toml", "--init", init, "--data", str(CORPUS), "--home", "home", *options]
    assert CliRunner().invoke(group, arguments, catch_exceptions=False).exit_code == 0
    return Manifest.load(Path("run.toml"))


@pytest.mark.parametrize(
    ("init", "access", "options", "serve", "advice"),
    [
        (ON_HUB, "public", "--lora 4", "fallback", ""),
        (ON_HUB, "gated", "--lora 4", "never", "with --serve-base"),
        (ON_HUB, "private", "--lora 4", "never", "with --serve-base"),
        (ON_HUB, "gated", "--lora 4 --serve-base", "always", "with --no-serve-base"),
        (FOLDER, "public", "--lora 4", "always", "with --no-serve-base"),
        (FOLDER, "public", "--lora 4 --no-serve-base", "never", "with --serve-base"),
        (ON_HUB, "public", "", None, ""),
        (ON_HUB, "gated", "", None, "--invitation-only"),
        (FOLDER, "public", "", None, "--invitation-only"),
    ],
)
def test_the_signed_manifest_records_the_choice_and_the_organizer_is_told(
    fake_hub: FakeHub,
    monkeypatch: pytest.MonkeyPatch,
    init: str,
    access: str,
    options: str,
    serve: str | None,
    advice: str,
) -> None:
    monkeypatch.setenv("HF_TOKEN", "hf_ann")
    fake_hub.model_access = access
    messages = collect_messages()
    run = create_run(init, *options.split())
    assert run.organizer and (run.lora and run.lora.serve) == serve
    told = [message for message in messages if "serve-base" in message]
    assert len(told) == bool(advice) and all(advice in message for message in told)


@pytest.mark.slow
def test_peer_join_records_the_choice_and_refuses_to_ignore_it() -> None:
    options = f"--init {FOLDER} --data {CORPUS}"
    _, run = start("ann", f"{options} --lora 4 --no-serve-base")
    assert run.lora and run.lora.serve == "never"
    with pytest.raises(ConfigError, match="--serve-base conflicts"):
        start("ann", f"{options} --lora 4 --serve-base")
    with pytest.raises(ConfigError, match="--lora"):
        start("ben", f"{options} --no-serve-base")


@pytest.mark.parametrize(
    ("access", "options", "mode", "asks_peers"),
    [
        ("gated", "", "gated", False),
        ("gated", "", "forbidden", False),
        ("gated", "", "offline", False),
        ("gated", "--serve-base", "gated", True),
        ("public", "", "gated", False),  # The model was gated after the run had been created.
        ("public", "", "forbidden", False),
        ("public", "", "offline", True),
    ],
)
def test_a_volunteer_without_the_hub_asks_peers_only_if_the_manifest_allows_it(
    fake_hub: FakeHub, access: str, options: str, mode: str, asks_peers: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_hub.model_access = access
    run = create_run(ON_HUB, "--lora", "4", *options.split())
    forget_the_hub()
    fake_hub.set_mode(mode)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", mode == "offline")
    with pytest.raises((ConfigError, Unreachable)) as raised:
        download_base(run, Config(), None)
    assert ("no bootstrap address" in str(raised.value)) == asks_peers
    if not asks_peers and mode != "offline":
        assert f"request access at {fake_hub.endpoint}/some/model" in str(raised.value)


@pytest.mark.parametrize(("quota", "used_bytes"), [("1GB", 1_000_000), ("250kB", 300_000)])
@pytest.mark.virtual
async def test_a_download_from_peers_counts_toward_the_quota_and_stops_at_it(
    tmp_path: Path, quota: str, used_bytes: int
) -> None:
    home, network = Home(tmp_path), await start_client(MemoryHub(), "client")
    limits = DownloadLimits(SwarmConfig.of({"quota": quota}), home)

    async def download() -> None:
        await asyncio.sleep(0.5)
        for _ in range(10):
            network.transferred_bytes += 100_000
            await asyncio.sleep(1)

    assert await run_metered(limits, network, download()) == (quota == "1GB")
    limits.flush()
    assert (
        MonthlyTraffic(home.traffic).used_bytes(runtime.local_time().date()) == network.transferred_bytes == used_bytes
    )


@pytest.mark.parametrize("serve_base", [False, True])
@pytest.mark.virtual
async def test_a_daemon_sends_the_base_only_if_the_manifest_allows_it(tmp_path: Path, serve_base: bool) -> None:
    new = define_fine_tuning(Path(FOLDER), rank=4, serve_base=serve_base)
    swarm = MemorySwarm(tmp_path, run := replace(tiny_run(rounds=10**6), lora=new.lora))
    swarm.join("ann", init=Path(FOLDER))
    await swarm.train(1, "ann")
    client = await start_client(swarm.hub, "client")
    (ann,) = await client.members(run.run_id)
    request = RunRequest(protocol=PROTOCOL, run_id=run.run_id, file=RESTRICTED + "model.safetensors")
    async with open_request(client, ann, Message(run_request=request), 60) as stream:
        answer = await stream.receive(60)
    await swarm.stop()
    assert answer is not None and answer.HasField("abort") != serve_base
    assert answer.fragment.payload == (Path(FOLDER, "model.safetensors").read_bytes() if serve_base else b"")
