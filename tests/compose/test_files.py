"""Compose files and dashboard refer to files, services, options and metrics that exist."""

import json
import re
from typing import Any

import yaml

from peer.cli.join import command as join
from peer.lm.manifest import Manifest
from tests.compose.swarm import COMPOSE


def read(name: str) -> dict[str, Any]:
    return dict(yaml.safe_load((COMPOSE / name).read_text()))


def test_the_dashboard_shows_only_documented_metrics() -> None:
    page = (COMPOSE.parent / "docs" / "metrics.md").read_text()
    for panel in json.loads((COMPOSE / "grafana" / "swarm.json").read_text())["panels"]:
        for target in panel["targets"]:
            names = re.findall(r"\b(?:peerloom|process)_\w+", target["expr"])
            assert names, target["expr"]
            for name in names:
                assert name.startswith("process_") or f"`{re.sub('_bucket$', '', name)}`" in page


def test_panels_do_not_overlap_and_query_the_provisioned_source() -> None:
    panels = json.loads((COMPOSE / "grafana" / "swarm.json").read_text())["panels"]
    taken: set[tuple[int, int]] = set()
    for panel in panels:
        place = panel["gridPos"]
        cells = {(place["x"] + x, place["y"] + y) for x in range(place["w"]) for y in range(place["h"])}
        assert not taken & cells and max(x for x, _ in cells) < 24, panel["title"]
        taken |= cells
    assert len({panel["id"] for panel in panels}) == len(panels)
    (source,) = read("grafana/datasource.yml")["datasources"]
    assert {panel["datasource"]["uid"] for panel in panels} == {source["uid"]}
    assert source["url"].removeprefix("http://").split(":")[0] in read("compose.yaml")["services"]


def test_every_mounted_file_exists() -> None:
    for service in read("compose.yaml")["services"].values():
        for volume in service["volumes"]:
            mount = volume if isinstance(volume, str) else volume["source"]
            source = re.sub(r"\$\{\w+:-(.*?)\}", r"\1", mount).split(":")[0]
            assert source in read("compose.yaml")["volumes"] or (COMPOSE / source).is_file(), volume


def test_files_use_only_top_level_keys_supported_by_compose_v1() -> None:
    known = {"services", "volumes", "networks"}
    for name in ("compose.yaml", "cuda.yaml"):
        assert {key for key in read(name) if not key.startswith("x-")} <= known


def test_the_cuda_variant_changes_only_existing_services() -> None:
    assert set(read("cuda.yaml")["services"]) <= set(read("compose.yaml")["services"])


def test_prometheus_scrapes_every_peer_service_on_its_port() -> None:
    every = read("compose.yaml")["services"]
    services = {name: each["command"] for name, each in every.items() if "join" in each.get("command", ())}
    scraped = {
        name: source["port"]
        for job in read("prometheus.yml")["scrape_configs"]
        for source in job["dns_sd_configs"]
        for name in source["names"]
    }
    assert scraped == dict.fromkeys(services, 9464)
    assert all("--metrics=0.0.0.0:9464" in command for command in services.values())


def test_peers_are_started_with_valid_options() -> None:
    for name in ("peer", "slow-peer"):
        words = read("compose.yaml")["services"][name]["command"]
        assert words[1:3] == ["peer", "join"]
        given = join.make_context("join", [word.replace("@", "") for word in words[3:]]).params
        assert given["bootstrap"] == ("/data/address",)
        assert (given["max_upload"] is not None) == (name == "slow-peer")


def test_run_file_is_a_valid_manifest() -> None:
    assert Manifest.load(COMPOSE / "run.toml").model == "gpt-nano"
