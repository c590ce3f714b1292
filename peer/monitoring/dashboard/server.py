"""HTTP server and access control for the dashboard."""

import asyncio
import logging
import os
import secrets
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from pathlib import Path
from urllib.parse import urlsplit

from aiohttp import ClientConnectionResetError, web

from peer.errors import ConfigError, PeerError
from peer.monitoring.dashboard.pages import HomePage, RunPage
from peer.monitoring.dashboard.texts import generate
from peer.net.addresses import format_address, is_loopback
from peer.net.client import ClientOptions, client_session
from peer.net.join_link import JoinLink
from peer.net.lan_discovery import own_host
from peer.system.home import Home
from peer.system.signals import run_until_signal

STATIC = Path(__file__).with_name("static")
PORT = 7780
MAX_REQUEST_BYTES = 64 << 10

HEADERS = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
    "img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",  # the URL may contain a secret token
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-cache",
}

logger = logging.getLogger(__name__)

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


def application(page: HomePage | RunPage, token: str = "") -> web.Application:
    """Create the aiohttp application that serves a dashboard page.

    Args:
        page: The page to serve.
        token: Secret prefix of all URL paths. If empty, the Host header must contain a loopback address.
    """

    async def index(_: web.Request) -> web.FileResponse:
        return web.FileResponse(STATIC / "index.html")

    async def figures(_: web.Request) -> web.Response:
        return web.json_response(page.figures())

    @web.middleware
    async def guard(request: web.Request, handler: Handler) -> web.StreamResponse:
        try:
            host, origin = request.url.host or "", urlsplit(request.headers.get("Origin", "")).netloc
        except ValueError as error:
            raise web.HTTPBadRequest(text="The Host or Origin header is malformed.") from error
        if not token and not is_loopback(host):
            # This check prevents DNS rebinding attacks.
            raise web.HTTPForbidden(text="This page is only available locally, at 127.0.0.1.")
        if request.method != "GET" and origin != request.host:
            raise web.HTTPForbidden(text="Cross-origin requests are not allowed.")
        try:
            return await handler(request)
        except PeerError as error:
            raise web.HTTPConflict(text=str(error)) from error

    async def add_headers(_: web.Request, response: web.StreamResponse) -> None:
        response.headers.update(HEADERS)

    app = web.Application(middlewares=[guard], client_max_size=MAX_REQUEST_BYTES)
    app.on_response_prepare.append(add_headers)
    root = f"/{token}" if token else ""
    app.router.add_get(f"{root}/", index)
    app.router.add_get(f"{root}/figures", figures)
    if isinstance(page, HomePage):
        _add_actions(app, root, page)
    app.router.add_static(f"{root}/", STATIC)
    return app


def _add_actions(app: web.Application, root: str, page: HomePage) -> None:
    """Add the routes for pausing and resuming training and for generating text."""
    one_at_a_time = asyncio.Lock()

    async def pause(_: web.Request) -> web.Response:
        page.home.pause()
        return web.json_response(page.figures())

    async def resume(_: web.Request) -> web.Response:
        page.home.resume()
        return web.json_response(page.figures())

    async def text(request: web.Request) -> web.StreamResponse:
        if page.home.is_library:
            raise web.HTTPNotFound(text="This run has no language model.")
        prompt = (await request.read()).decode(errors="replace")
        response = web.StreamResponse(headers={"Content-Type": "text/plain; charset=utf-8"})
        with suppress(ClientConnectionResetError):  # the client has disconnected
            async with one_at_a_time, aclosing(generate(page.home, prompt)) as output:
                # Wait for the first output before sending the headers, so that early errors can be reported with an
                # HTTP status code.
                first = await anext(output, b"")
                await response.prepare(request)
                await response.write(first)
                try:
                    async for part in output:
                        await response.write(part)
                except PeerError as error:
                    await response.write(f"\n[{error}]".encode())
        return response

    app.router.add_post(f"{root}/pause", pause)
    app.router.add_post(f"{root}/resume", resume)
    app.router.add_post(f"{root}/text", text)


async def serve(page: HomePage | RunPage, host: str, port: int | None) -> None:
    """Serve a page until cancelled, and log its URL.

    Args:
        page: The page to serve.
        host: Address to listen on. A secret token is added to the URL unless the address is a loopback address.
        port: Port to listen on. If None, `PORT` is used, or any free port if `PORT` is unavailable.

    Raises:
        ConfigError: If the address cannot be bound.
    """
    token = "" if is_loopback(host) else secrets.token_urlsafe(16)
    runner = web.AppRunner(application(page, token), access_log=None, shutdown_timeout=1.0, handler_cancellation=True)
    await runner.setup()
    try:
        ports = (PORT, 0) if port is None else (port,)
        for each in ports:
            try:
                await web.TCPSite(runner, host, each).start()
                break
            except OSError as error:
                if each == ports[-1]:
                    why = os.strerror(error.errno) if error.errno and error.errno > 0 else error.strerror
                    detail = f"cannot listen on {host}, port {ports[0]} ({why}); use another --port or --host"
                    raise ConfigError(detail) from error
        name = own_host() if host in ("0.0.0.0", "::") else host
        logger.info(f"dashboard at http://{format_address(name, runner.addresses[0][1])}/{token and token + '/'}")
        await page.run()
    finally:
        await runner.cleanup()


def serve_home(home: Home, host: str, port: int | None, listen: str | None) -> None:
    """Serve the dashboard for a local peer until a shutdown signal is received. `listen` is that peer's setting.

    Raises:
        ConfigError: If the address cannot be bound.
    """
    with suppress(KeyboardInterrupt):
        run_until_signal(serve(HomePage(home, listen), host, port))


def serve_run(link: JoinLink, host: str, port: int | None) -> None:
    """Serve the dashboard for an entire run until a shutdown signal is received.

    Raises:
        ConfigError: If the address cannot be bound.
    """
    with suppress(KeyboardInterrupt):
        options = ClientOptions(link.bootstraps, identity=link.identity, secret=link.secret)
        client_session(options, lambda network: serve(RunPage(network, link), host, port))
