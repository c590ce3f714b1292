"""Whoever defines a run is its organizer, and peers that name an existing run share it."""

from pathlib import Path

import pytest

import peer
from peer.lm.manifest import Manifest
from peer.net.join_link import JoinLink
from peer.net.memory_network import MemoryHub, MemoryNetwork
from peer.run.organizer import is_organizer
from peer.system.home import Home
from tests.lm.join_command import start

NODE = "/ip4/127.0.0.1/tcp/7700/p2p/12D3KooWD3eckifWpRn9wQpMG9R9hX3sD158z7EqHWmweQAJU5SA"
DRAFT = 'model = "gpt-nano"\nrounds = 50\n'


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("preset.toml").write_text('model = "gpt-nano"')
    Path("draft.toml").write_text(DRAFT)
    Path("shared.toml").write_text(f'{DRAFT}organizer = ""')
    Path("written.toml").write_text(Manifest.parse(DRAFT).to_toml())


@pytest.mark.parametrize(
    "arguments",
    [
        "--model gpt-125m --tokens 5B",
        f"--model gpt-nano --duration 1h --bootstrap {NODE}",
        "--model gpt-nano --inner lordo",
        "--run draft.toml",
        "--run written.toml --tokens 1M",
    ],
)
def test_whoever_defines_a_run_is_its_organizer_and_resumes_it(arguments: str) -> None:
    run = start("ann", arguments)[1]
    assert is_organizer(Home("ann"), run)
    Path("ann/inputs.json").unlink()
    assert start("ann", arguments)[1] == start("ann")[1] == run
    assert start("ben", "--run ann/run.toml")[1] == run and not is_organizer(Home("ben"), run)


@pytest.mark.parametrize(
    "arguments",
    [
        "--model gpt-125m",
        "--model gpt-nano --peers 3",
        "--run preset.toml",
        "--run shared.toml",
        "--run written.toml",
        f"{JoinLink(Manifest.parse(DRAFT).run_id, '', (NODE,))} --run draft.toml",
    ],
)
def test_peers_that_name_an_existing_run_share_it(arguments: str) -> None:
    assert start("ann", arguments)[1].run_id == start("ben", arguments)[1].run_id


@pytest.mark.parametrize("organize", [True, False])
def test_a_script_organizes_its_run_unless_it_declines(organize: bool) -> None:
    def open_run(home: str) -> peer.Run:
        run = peer.Run("net", rounds=3, inner_steps=2)
        with peer.Swarm(run, home, organize=organize, network=MemoryNetwork(MemoryHub(), home)) as swarm:
            return swarm.run

    run = open_run("ann")
    assert open_run("ann").run_id == run.run_id
    assert is_organizer(Home("ann"), run) == (open_run("ben").run_id != run.run_id) == organize
