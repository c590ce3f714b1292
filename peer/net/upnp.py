"""Finds the router that maps ports (UPnP). Import this module only when needed, because aiohttp is slow to load."""

from __future__ import annotations

import logging
from typing import Any

from aiohttp import ClientRequest, ClientSession, TCPConnector
from async_upnp_client.aiohttp import AiohttpRequester, AiohttpSessionRequester
from async_upnp_client.client_factory import UpnpFactory
from async_upnp_client.const import HttpRequest, HttpResponse
from async_upnp_client.profiles.igd import IgdDevice

from peer.errors import Unreachable
from peer.net.addresses import Zone, zone_of

SEARCH_S = 3


class _LanConnector(TCPConnector):
    async def connect(self, req: ClientRequest, *args: Any, **kwargs: Any) -> Any:
        if zone_of(req.url.host or "") is not Zone.PRIVATE:
            raise Unreachable("the router has named a host outside of the local network")
        return await super().connect(req, *args, **kwargs)


class LanRequester(AiohttpRequester):
    """Sends requests only to private IP addresses, because any device can answer the search with any URL."""

    async def async_http_request(self, http_request: HttpRequest) -> HttpResponse:
        """Send a request, and follow only the redirections that stay on the local network."""
        async with ClientSession(connector=_LanConnector()) as session:
            return await AiohttpSessionRequester(session).async_http_request(http_request)


async def find_router(host: str) -> IgdDevice:
    """Return the first router that answers on the network of this machine's address `host`."""
    logging.getLogger("async_upnp_client").setLevel(logging.CRITICAL)
    found, *_ = await IgdDevice.async_search((host, 0), SEARCH_S)
    device = await UpnpFactory(LanRequester(), non_strict=True).async_create_device(found["location"])
    return IgdDevice(device, None)
