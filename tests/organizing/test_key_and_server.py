"""A run whose organizer has only a key and a server, with real processes. Tests that share a run go in order."""

import json
import os
import re
import shutil
import urllib.request
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from peer.lm.manifest import Manifest
from tests.support.memory_swarm import CORPUS
from tests.support.ports import choose_port
from tests.support.process_swarm import DEADLINE_S, STEP_S, Processes, run_peer, tiny_config

pytestmark = [pytest.mark.realtime, pytest.mark.xdist_group("key-and-server")]


class Community(Processes):
    """A run that is organized from the home "laptop"."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.step_s = STEP_S
        self.links: dict[str, str] = {}
        self.appointment = ""

    def organize(self, *arguments: str | Path, status: int = 0, home: str = "laptop") -> str:
        return run_peer("run", *arguments, "--home", self.folder / home, status=status).stdout

    def start_run(self, *options: str) -> str:
        """Create a tiny run, start it on a new server, and return the output of that command."""
        folder = self.folder
        (folder / "tiny.json").write_text(tiny_config(64))
        run = Manifest.preset(str(folder / "tiny.json"))
        run = replace(run, tokenizer="bytes", rounds=100_000, inner_steps=None, round_seconds=2.0)
        (folder / "draft.toml").write_text(replace(run, data=replace(run.data, sequence_length=64, batch=4)).to_toml())
        self.organize("new", folder / "run.toml", *options, "--run", folder / "draft.toml")
        printed = self.organize("appoint", f"127.0.0.1:{choose_port()}", "--run", folder / "run.toml")
        self.appointment = printed.split()[-1]
        self.start("server", "auxiliary", self.appointment, "--home", folder / "server", "--web", "--quota", "1TB")
        return self.organize("start", "--run", folder / "run.toml")

    def show(self, status: int = 0, home: str = "laptop") -> dict[str, Any]:
        return dict(json.loads(self.organize("show", "--json", status=status, home=home)))

    def join(self, name: str, *options: str | Path) -> None:
        self.start(name, "join", self.links[name], "--home", self.folder / name, "--device", "cpu", *options)

    def export(self, out: str, home: str, *options: str, status: int = 0) -> str:
        done = run_peer("export", self.folder / out, "--no-eval", "--home", self.folder / home, *options, status=status)
        return done.stdout + done.stderr


@pytest.fixture(scope="module")
def community(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Community]:
    with closing(Community(tmp_path_factory.mktemp("community"))) as community:
        community.start_run("--invitation-only")
        community.links = dict(
            line.split("\tpeer join ") for line in community.organize("invite", "ben", "cat").splitlines()
        )
        yield community


def test_a_link_works_only_for_its_own_command(community: Community) -> None:
    refused = run_peer("auxiliary", community.links["cat"], "--home", community.folder / "unused", status=1)
    assert "peer run appoint" in refused.stderr
    refused = run_peer("join", community.appointment, "--home", community.folder / "unused", status=1)
    assert "peer auxiliary" in refused.stderr


def test_the_server_keeps_a_new_run_open_and_its_limits_across_a_restart(community: Community) -> None:
    report = community.show()
    assert (report["state"], report["round"]) == ("idle", 0)
    community.stop("server")
    assert [each["status"] for each in community.show(status=3)["servers"]] == ["offline"]
    community.start("server", "auxiliary", "--home", community.folder / "server", "--web")
    community.join("ben")
    community.until(lambda: community.events("server", "round") and community.events("ben", "validation"))
    report = community.show()
    assert report["state"] == "training" and report["left_s"] == pytest.approx(200_000, rel=0.01)
    assert report["servers"][0]["machine"]["disk_bytes"] == shutil.disk_usage(community.folder).total
    assert community.events("server", "start")[-1]["quota"] == 10**12
    status = run_peer("status", "--home", community.folder / "server").stdout
    assert "auxiliary" in status and "tokens/s" not in status


def test_a_member_with_other_data_shows_in_the_terminal_and_on_the_servers_dashboard(community: Community) -> None:
    community.join("cat", "--data", CORPUS)
    community.until(lambda: len(community.events("cat", "round")) > 2)
    assert community.events("cat", "start")[0]["round"] > 0
    printed = community.organize("show", status=3)
    assert re.search(r"ben +online .* the run's", printed) and re.search(r"cat +online .* its own", printed)
    url = re.findall(r"dashboard at (\S+)", community.log("server"))[-1]

    def read_panel() -> Any:
        with urllib.request.urlopen(f"{url}figures", timeout=DEADLINE_S) as page:
            return json.load(page).get("run")

    community.until(read_panel)
    panel = read_panel()
    assert len(panel["attention"]) == 1 and panel["attention"][0] in printed
    assert all(table["title"] in printed for table in panel["tables"]) and len(panel["tables"]) == 3
    community.stop("cat")


def test_every_home_exports_the_final_model_or_fails(community: Community) -> None:
    community.organize("amend", "--finish-in", "8")
    assert community.processes["ben"].wait(DEADLINE_S) == 0, community.log("ben")
    community.until(lambda: community.events("server", "activity")[-1]["phase"] == "serving")
    report = community.show()
    measured = {each["loss"] for name in ("ben", "cat") for each in community.events(name, "validation")}
    latest = report["history"]["curve"][-1]["validation"]["loss"]
    assert report["state"] == "finished" and min(abs(latest - each) for each in measured) < 1e-3
    for home in ("laptop", "cat"):
        assert "the model on which the peers ended" in community.export(f"from-{home}", home)
    assert not (community.folder / "laptop" / "events.jsonl").exists()

    (community.folder / "spare").mkdir()
    for key in ("organizer.key", "identity.key"):
        shutil.copy(community.folder / "laptop" / key, community.folder / "spare")
    address = community.events("server", "start")[-1]["bootstraps"][0]
    community.organize("start", "--run", community.folder / "run.toml", "--bootstrap", address, home="spare")
    assert community.show(home="spare")["state"] == "finished"

    community.stop("server")
    assert "--checkpoint latest" in community.export("from-nobody", "cat", status=os.EX_TEMPFAIL)
    community.export("from-server", "server")
    saved, served = (load_file(community.folder / out / "model.safetensors") for out in ("from-server", "from-laptop"))
    torch.testing.assert_close(saved, served, rtol=0, atol=0)
    community.export("from-ben", "ben")
    final = load_file(community.folder / "from-ben" / "model.safetensors")
    for out in ("from-laptop", "from-cat"):
        torch.testing.assert_close(load_file(community.folder / out / "model.safetensors"), final, rtol=0, atol=0.02)


def test_the_server_keeps_a_run_with_a_shared_link_until_the_organizers_home_joins(tmp_path: Path) -> None:
    with closing(Community(tmp_path)) as community:
        community.links["ben"] = re.findall(r"peer join (\S+)", community.start_run())[0]
        community.join("ben")
        community.until(lambda: len(community.events("server", "round")) > 3)
        community.until(lambda: community.events("ben", "round")[-1]["loss"] < 4)
        community.stop("ben")
        community.start("laptop", "join", "--home", tmp_path / "laptop", "--device", "cpu")
        community.until(lambda: community.events("laptop", "round"))
        (start,) = community.events("laptop", "start")
        assert start["how"] == "caught-up" and start["round"] >= community.events("ben", "round")[-1]["round"] - 5
        assert community.events("laptop", "round")[0]["loss"] < 4.2
        community.join("ben")  # The members know only the server's address.
        community.until(lambda: start["peer_id"] in {each["partner"] for each in community.events("ben", "exchange")})
        assert re.search(r"organizer +online", community.organize("show"))
