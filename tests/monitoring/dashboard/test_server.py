"""peer/monitoring/dashboard/server.py enforces access control, and serves the same figures as `peer top`."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from aiohttp.test_utils import TestClient, TestServer

from peer.errors import ConfigError
from peer.monitoring.dashboard.overview import lines, network_lines
from peer.monitoring.dashboard.pages import HomePage
from peer.monitoring.dashboard.server import MAX_REQUEST_BYTES, application, serve
from peer.monitoring.status import read_status
from peer.system.home import Home
from tests.support.sample_events import EXCHANGE, ROUND, START, STOP, daemon, write_log


@pytest.fixture
def home(tmp_path: Path) -> Home:
    home = Home(tmp_path)
    write_log(home, START, replace(ROUND, work_share=0.25), EXCHANGE, STOP)
    return home


@asynccontextmanager
async def client(home: Home, token: str = "") -> AsyncIterator[TestClient[Any, Any]]:
    async with TestClient(TestServer(application(HomePage(home), token))) as client:
        yield client


def own(client: TestClient[Any, Any]) -> dict[str, str]:
    """Return the header of a same-origin request."""
    return {"Origin": str(client.make_url("/")).rstrip("/")}


async def test_page_figures_match_the_commands(home: Home) -> None:
    async with client(home) as page:
        figures = await (await page.get("/figures")).json()
    status = read_status(home)
    assert figures["details"] == [list(pair) for pair in (*lines(status), *network_lines(status))]
    assert (figures["state"], figures["loss"]) == ("stopped", status.loss)
    assert [point[1:] for point in figures["curves"]["this peer"]] == [[4, 2.25]]


def test_the_page_shows_the_peers_share_of_the_work_only_while_it_trains(home: Home) -> None:
    assert ("speed", "0", "tokens/s") in HomePage(home).figures()["tiles"]
    with daemon(home, START, replace(ROUND, work_share=0.25)):
        figures = HomePage(home).figures()
    assert ("speed", "512", "tokens/s; 25 % of the swarm's work") in figures["tiles"]
    assert "25 %" in dict(figures["details"])["swarm"]


async def test_home_without_a_peer_suggests_a_command(tmp_path: Path) -> None:
    async with client(Home(tmp_path / "none")) as page:
        figures = await (await page.get("/figures")).json()
    assert figures["state"] == "empty"
    assert "peer join" in figures["sentence"]


async def test_pause_and_resume_match_the_commands(home: Home) -> None:
    async with client(home) as page:
        assert (await (await page.post("/pause", headers=own(page))).json())["button"] == "resume"
        assert home.paused_s is not None
        assert (await (await page.post("/resume", headers=own(page))).json())["button"] == "pause"
        assert home.paused_s is None


@pytest.mark.parametrize("origin", [{}, {"Origin": "https://example.org"}, {"Origin": "null"}])
@pytest.mark.parametrize("address", ["/pause", "/resume", "/text"])
async def test_cross_origin_actions_are_refused(address: str, origin: dict[str, str], home: Home) -> None:
    async with client(home) as page:
        assert (await page.post(address, headers=origin)).status == 403
    assert home.paused_s is None


async def test_foreign_host_header_is_refused(home: Home) -> None:
    """Otherwise a website could read the page through DNS rebinding."""
    async with client(home) as page:
        for address in ("/", "/figures", "/page.js"):
            assert (await page.get(address, headers={"Host": "example.org"})).status == 403
            assert (await page.get(address, headers={"Host": "localhost:1"})).status == 200


@pytest.mark.parametrize("headers", [{"Host": "a:b"}, {"Origin": "http://["}])
async def test_malformed_headers_are_refused(headers: dict[str, str], home: Home) -> None:
    async with client(home) as page:
        assert (await page.post("/pause", headers=headers)).status == 400
    assert home.paused_s is None


async def test_remote_access_requires_the_token(home: Home) -> None:
    async with client(home, token="secret") as page:
        for address in ("/", "/figures", "/page.js", "/secre/", "/pause"):
            assert (await page.get(address)).status == 404
        assert (await page.get("/secret/figures", headers={"Host": "192.0.2.1"})).status == 200
        assert (await page.post("/secret/pause")).status == 403


async def test_content_security_policy_blocks_external_resources(home: Home) -> None:
    async with client(home) as page:
        for address in ("/", "/page.css", "/page.js", "/figures"):
            response = await page.get(address)
            assert response.status == 200
            assert response.headers["Content-Security-Policy"].startswith("default-src 'none'; script-src 'self'; ")


async def test_request_size_is_bounded_and_path_traversal_is_refused(home: Home) -> None:
    async with client(home) as page:
        assert (await page.post("/text", data=b"a" * (MAX_REQUEST_BYTES + 1), headers=own(page))).status == 413
        assert (await page.get("/%2e%2e/server.py")).status == 404


async def test_corrupted_samples_file_is_ignored(home: Home) -> None:
    home.samples.write_text(json.dumps([{"round": 3}]))
    async with client(home) as page:
        assert (await (await page.get("/figures")).json())["samples"] == []


async def test_port_in_use_is_an_actionable_error(home: Home) -> None:
    async with client(home) as page:
        with pytest.raises(ConfigError, match=r"Address already in use.*use another"):
            await serve(HomePage(home), "127.0.0.1", page.port)
