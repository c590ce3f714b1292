"""A fake Hugging Face Hub that serves listings and range requests from a folder.

The files of the dataset or model OWNER/NAME are in FOLDER/OWNER/NAME/.
"""

import hashlib
import json
import math
import re
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

import pytest
import yaml

from peer.lm.data import huggingface, retries
from peer.lm.data.hub_listing import Catalog
from peer.lm.data.hub_requests import HubClient
from peer.lm.models.hub import local_folder
from peer.system import runtime

COMMIT = "0123456789abcdef0123456789abcdef01234567"


class FakeHub(ThreadingHTTPServer):
    """The server. Like the real hub, it redirects requests for Parquet files to another host.

    Attributes:
        mode: "up", "failing" (503), "hanging" (no answer until the mode changes), "portal" (a login page for every
            URL), "no-cdn" (the other host is blocked), "gated", or "truncating" (files end early). For models,
            there are also "forbidden" (403) and "no-range" (ranges are ignored).
        model_access: How the Hub describes its models: "public", "gated" or "private". A private one is described only
            to a caller with a token. The files can still be downloaded unless `mode` says otherwise.
        dataset_access: "gated", "auto" (gated, with automatic approval) or "private", for the datasets that only a
            caller with a token may download.
        fault: A pair (n, mode). After n more bytes of a model's weights, the mode is set and the connection is cut.
            In the mode "hanging", the connection stays open until the mode changes again.
        commit: The latest commit. All commits have the same files.
        sent_bytes: Bytes of files sent so far.
        requests: Number of requests by rate limit bucket: "api", "datasets" (files) and "cdn". Requests for a
            model's files are counted under its owner.
        tokens: The pairs of bucket and Authorization header that were seen.
        limited: Numbers of the file requests that are answered with 429 and `limit_headers`.
        limited_until_s: Until `clock` reaches this time, every request is answered with 429 and the time that is left.
        revoked: Tokens that are answered with 401, even for public files.
        broken: For the end of a file's path, the status with which that file is always answered.
        page_size: Number of entries in a page of a tree listing. The `siblings` of a dataset end there too.
        statuses: Number of responses by status.
    """

    daemon_threads = True
    block_on_close = False

    def __init__(self, folder: Path) -> None:
        super().__init__(("127.0.0.1", 0), _RequestHandler)
        self.folder = folder
        self.sent_bytes = 0
        self.mode, self.commit = "up", COMMIT
        self.model_access = "public"
        self.dataset_access: dict[str, str] = {}
        self.requests = Counter[str]()
        self.fault: tuple[int, str] | None = None
        self.tokens = set[tuple[str, str]]()
        self.limited = set[int]()
        self.limit_headers = {"RateLimit": '"resolvers";r=0;t=1'}
        self.clock: Callable[[], float] = time.monotonic
        self.limited_until_s = -math.inf
        self.revoked = set[str]()
        self.broken: dict[str, int] = {}
        self.page_size = 1000
        self.statuses = Counter[int]()
        self.mode_changed = threading.Condition()

    @property
    def endpoint(self) -> str:
        """The value for HF_ENDPOINT."""
        return f"http://127.0.0.1:{self.server_port}"

    def set_mode(self, mode: str) -> None:
        """Set the mode, which also applies to hanging requests."""
        with self.mode_changed:
            self.mode = mode
            self.mode_changed.notify_all()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Suppress the error output when a client disconnects."""


@contextmanager
def serve_hub(folder: Path) -> Iterator[FakeHub]:
    """Serve a folder for the duration of the context."""
    with FakeHub(folder) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True)
        thread.start()
        try:
            yield server
        finally:
            server.set_mode("failing")
            server.shutdown()
            thread.join()


def restart_client(clock: Callable[[], float] = runtime.monotonic) -> None:
    """Forget what this process has learned about the Hub, as a restart does."""
    from huggingface_hub import close_session

    close_session()
    huggingface.client = HubClient(clock)
    huggingface.catalog = Catalog(huggingface.client)


@pytest.fixture
def fake_hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeHub]:
    """Serve the folder "hub" as the Hub for this process and its children."""
    monkeypatch.setattr(retries, "FIRST_RETRY_S", 0.001)
    with use_hub(tmp_path / "hub", tmp_path, monkeypatch) as server:
        yield server


@contextmanager
def use_hub(folder: Path, caches: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeHub]:
    """Serve a folder as the Hub for this process and its children, whose caches are in another folder."""
    from huggingface_hub import constants

    with serve_hub(folder) as server:
        monkeypatch.setattr(constants, "ENDPOINT", server.endpoint)
        # These two clients keep the endpoint with which they were created. peft uses the first.
        monkeypatch.setattr("huggingface_hub.hf_api.api.endpoint", server.endpoint)
        monkeypatch.setattr("transformers.utils.hub._hf_api", None, raising=False)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_TELEMETRY", True)  # Its thread would outlive the server.
        template = server.endpoint + "/{repo_id}/resolve/{revision}/{filename}"
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(caches / "hub-cache"))
        monkeypatch.setenv("HF_HUB_CACHE", str(caches / "hub-cache"))
        monkeypatch.setattr(constants, "HF_ASSETS_CACHE", str(caches / "assets"))
        monkeypatch.setenv("HF_ASSETS_CACHE", str(caches / "assets"))
        local_folder.cache_clear()
        monkeypatch.setattr(huggingface, "client", huggingface.client)  # to be restored
        monkeypatch.setattr(huggingface, "catalog", huggingface.catalog)
        restart_client()
        monkeypatch.setenv("HF_ENDPOINT", server.endpoint)
        monkeypatch.setenv("HF_HUB_OFFLINE", "0")
        yield server


class _RequestHandler(BaseHTTPRequestHandler):
    disable_nagle_algorithm = True
    protocol_version = "HTTP/1.1"
    server: FakeHub

    def log_message(self, format: str, *args: Any) -> None:
        pass

    def do_GET(self) -> None:
        hub, url = self.server, urlsplit(self.path)
        bucket = url.path.split("/")[1]
        with hub.mode_changed:
            hub.mode_changed.wait_for(lambda: hub.mode != "hanging")
            hub.requests[bucket] += 1
            hub.tokens.add((bucket, self.headers.get("authorization", "")))
            is_limited = bucket == "datasets" and hub.requests[bucket] in hub.limited
        if is_limited:
            self._send(429, b"", hub.limit_headers)
        elif (left_s := hub.limited_until_s - hub.clock()) > 0:
            policy = "api" if bucket == "api" else "resolvers"
            self._send(429, b"", {"RateLimit": f'"{policy}";r=0;t={math.ceil(left_s)}'})
        elif self.headers.get("authorization", "").removeprefix("Bearer ") in hub.revoked:
            self._send(401, b"", {"X-Error-Message": "Invalid credentials in Authorization header"})
        elif statuses := [status for name, status in hub.broken.items() if url.path.endswith(name)]:
            self._send(statuses[0], b"")
        elif hub.mode == "failing" or (hub.mode, bucket) == ("no-cdn", "cdn"):
            self._send(503, b"out of order")
        elif self._lacks_token(url.path):
            self._refuse(401, "RepoNotFound")
        elif hub.mode == "portal":
            self._send(200, b"<html>Please log in</html>")
        elif found := re.fullmatch(r"/api/datasets/([^/]+/[^/]+)/revision/(\w+)", url.path):
            self._send_dataset_info(hub.folder / found[1], found[2], parse_qs(url.query))
        elif found := re.fullmatch(r"/api/datasets/([^/]+/[^/]+)/tree/\w+", url.path):
            self._send_tree(hub.folder / found[1], url.path, parse_qs(url.query))
        elif re.fullmatch(r"/api/models/[^/]+/[^/]+/tree/\w+/.+", url.path):  # Subfolders are never listed.
            self._send(404, b"", {"X-Error-Code": "EntryNotFound"})
        elif hub.mode == "forbidden":
            self._send(403, b"")
        elif found := re.fullmatch(r"/api/models/([^/]+/[^/]+)(?:/revision/(\w+))?", url.path):
            self._send_model_info(hub.folder / found[1], found[2] or "main")
        elif hub.mode == "gated":
            self._refuse(403, "GatedRepo")
        elif bucket == "datasets" and url.path.endswith(".parquet"):
            self._send(302, b"", {"Location": f"http://localhost:{hub.server_port}/cdn{url.path}"})
        elif found := re.search(r"/datasets/([^/]+/[^/]+)/resolve/[0-9a-f]{40}/(.+)", unquote(url.path)):
            self._send_file(hub.folder / found[1] / found[2])
        elif self.command == "HEAD" and (found := re.fullmatch(r"/([^/]+/[^/]+)/resolve/(\w+)/(.+)", url.path)):
            self._send_metadata(hub.folder / found[1] / found[3], found[2])
        elif bucket != "cdn" and url.path.endswith(".safetensors"):
            self._send(302, b"", {"Location": f"http://localhost:{hub.server_port}/cdn{url.path}"})
        elif found := re.search(r"/([^/]+/[^/]+)/resolve/\w+/(.+)", unquote(url.path)):
            self._send_model_file(hub.folder / found[1] / found[2])
        else:
            self._send(404, b"")

    do_HEAD = do_GET

    def _lacks_token(self, path: str) -> bool:
        found = re.match(r"(/api)?/datasets/([^/]+/[^/]+)/", path)
        if found is None or "authorization" in self.headers:
            return False
        access = self.server.dataset_access.get(found[2])
        return access == "private" or (access in ("gated", "auto") and not found[1])

    def _send_model_info(self, root: Path, revision: str) -> None:
        if not root.is_dir():
            return self._refuse(404, "RepoNotFound")
        commit = self.server.commit if revision == "main" else revision
        access = self.server.model_access
        if access == "private" and "authorization" not in self.headers:
            return self._refuse(401, "RepoNotFound")
        flags = {"gated": "manual" if access == "gated" else False, "private": access == "private"}
        paths = [path for path in root.rglob("*") if path.is_file()]
        siblings = [{"rfilename": path.relative_to(root).as_posix(), "size": path.stat().st_size} for path in paths]
        self._send_json({"id": f"{root.parent.name}/{root.name}", "sha": commit, "siblings": siblings, **flags})

    def _send_metadata(self, path: Path, revision: str) -> None:
        if not path.is_file():
            return self._send(404, b"", {"X-Error-Code": "EntryNotFound"})
        raw = path.read_bytes()
        commit = self.server.commit if revision == "main" else revision
        self._send(200, raw, {"X-Repo-Commit": commit, "ETag": f'"{hashlib.sha256(raw).hexdigest()}"'})

    def _send_model_file(self, path: Path) -> None:
        hub, raw = self.server, path.read_bytes()
        first = 0 if hub.mode == "no-range" else int(self.headers.get("range", "bytes=0-")[6:-1])
        fault = hub.fault if path.suffix == ".safetensors" else None
        body = raw[first : first + fault[0]] if fault else raw[first:]
        headers = {"Content-Length": str(len(raw) - first)}
        if first:
            headers["Content-Range"] = f"bytes {first}-{len(raw) - 1}/{len(raw)}"
        hub.sent_bytes += len(body)
        if fault:
            hub.fault = None
            hub.set_mode(fault[1])
            self.close_connection = True
        self._send(206 if first else 200, body, headers)
        with hub.mode_changed:
            hub.mode_changed.wait_for(lambda: hub.mode != "hanging")

    def _send_dataset_info(self, root: Path, revision: str, query: dict[str, list[str]]) -> None:
        if not root.is_dir():
            return self._refuse(404, "RepoNotFound")
        info: dict[str, Any] = {"sha": self.server.commit if revision == "main" else revision}
        if "gated" in query.get("expand", []):
            access = self.server.dataset_access.get(f"{root.parent.name}/{root.name}", "")
            info["gated"] = {"gated": "manual", "auto": "auto"}.get(access, False)
        if (readme := root / "README.md").exists():
            info["cardData"] = yaml.safe_load(readme.read_text().split("---")[1])
        if "expand" not in query:
            paths = [path for path in sorted(root.rglob("*")) if path.is_file()][: self.server.page_size]
            info["siblings"] = [
                {"rfilename": str(path.relative_to(root)), "size": path.stat().st_size} for path in paths
            ]
        self._send_json(info)

    def _send_tree(self, root: Path, route: str, query: dict[str, list[str]]) -> None:
        if not root.is_dir():
            return self._refuse(404, "RepoNotFound")
        paths = sorted(root.rglob("*") if query.get("recursive") == ["true"] else root.iterdir(), reverse=True)
        first = int(query.get("cursor", ["0"])[0])
        end = first + self.server.page_size
        entries = [
            {"type": "file", "path": str(path.relative_to(root)), "size": path.stat().st_size}
            if path.is_file()
            else {"type": "directory", "path": str(path.relative_to(root)), "size": 0}
            for path in paths[first:end]
        ]
        link = {"Link": f'<{self.server.endpoint}{route}?expand=false&recursive=true&cursor={end}>; rel="next"'}
        self._send(200, json.dumps(entries).encode(), link if end < len(paths) else {})

    def _refuse(self, status: int, code: str) -> None:
        """Send the status to a caller who has a token, and 401 to an anonymous one."""
        self._send(status if "authorization" in self.headers else 401, b"{}", {"X-Error-Code": code})

    def _send_file(self, path: Path) -> None:
        if not path.is_file():
            return self._send(404, b"", {"X-Error-Code": "EntryNotFound"})
        first, last = map(int, self.headers["range"].removeprefix("bytes=").split("-"))
        with path.open("rb") as file:
            file.seek(first)
            raw = file.read(last - first + (self.server.mode != "truncating"))
        self.server.sent_bytes += len(raw)
        self._send(206, raw, {"Content-Range": f"bytes {first}-{last}/{path.stat().st_size}"})

    def _send_json(self, value: Any) -> None:
        self._send(200, json.dumps(value).encode(), {"Content-Type": "application/json"})

    def _send(self, status: int, raw: bytes, headers: dict[str, str] | None = None) -> None:
        self.server.statuses[status] += 1
        self.send_response(status)
        for key, value in {"Content-Length": str(len(raw)), **(headers or {})}.items():
            self.send_header(key, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(raw)
