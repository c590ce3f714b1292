"""Asks the router to forward a port (UPnP). Import this module only when needed, because aiohttp is slow to load."""

import asyncio
import logging
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from typing import Any

from aiohttp import ClientRequest, ClientSession, TCPConnector
from async_upnp_client.aiohttp import AiohttpRequester, AiohttpSessionRequester
from async_upnp_client.client import UpnpService
from async_upnp_client.client_factory import UpnpFactory
from async_upnp_client.const import HttpRequest, HttpResponse
from async_upnp_client.exceptions import UpnpActionError
from async_upnp_client.profiles.igd import IgdDevice
from async_upnp_client.search import SsdpSearchListener
from async_upnp_client.utils import CaseInsensitiveDict

from peer.errors import Unreachable, printable
from peer.net.addresses import Zone, zone_of
from peer.net.ports import find_free_port

SEARCHES = 3
ANSWER_S = 1
"""The time within which a router is asked to answer a search."""

TIMEOUT_S = 10.0
LEASE_S, PERMANENT = 3600, 0
DESCRIPTION = "peerloom"
MAX_LISTED = 128

LEASE_ERRORS = (725, 402)
"""OnlyPermanentLeasesSupported, and InvalidArgs, which routers use for any value that they do not accept."""

NO_SUCH_ENTRY = 714

SERVICES = (":WANIPConnection:", ":WANPPPConnection:")

logger = logging.getLogger(__name__)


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


class PortMapping:
    """The mapping of one TCP port of the router to the same port of this machine.

    A router that grants only permanent leases keeps the mapping of a peer that was killed. The next peer on this
    machine therefore takes over a mapping of its own port, and removes those of ports on which nothing listens.

    Attributes:
        error: Why the last request has failed, or an empty string.
    """

    def __init__(self, port: int) -> None:
        self.error = ""
        self._port = port
        self._router: UpnpService | None = None
        self._holder: UpnpService | None = None  # the router that may have this peer's mapping

    @property
    def is_requested(self) -> bool:
        """Whether the router may have the mapping, which must then be renewed and removed."""
        return self._holder is not None

    async def renew(self, host: str, create: bool = True) -> bool:
        """Ask the router to forward the port, and return whether it has agreed.

        Args:
            host: This machine's address on the local network.
            create: Whether to request the mapping even if no earlier request or peer has left one.
        """
        try:
            if self._router is None:
                self._router = await asyncio.wait_for(_find_router(host), TIMEOUT_S)
                with suppress(Exception):  # The list is optional, and ends with an error.
                    await asyncio.wait_for(self._clear_leftovers(self._router, host), TIMEOUT_S)
            self.error = ""
            if not (create or self.is_requested):
                return False
            await asyncio.wait_for(self._add(self._router, host), TIMEOUT_S)
        except Exception as error:  # noqa: BLE001  the library and routers fail in many ways
            self._router = None
            self.error = _describe_error(error)
        return not self.error

    async def remove(self) -> None:
        """Remove the mapping, and warn if it may remain."""
        if (router := self._holder) is None:
            return
        self._holder = None
        try:
            await asyncio.wait_for(_delete(router, self._port), TIMEOUT_S)
        except Exception as error:  # noqa: BLE001  see `renew`
            message = "the router may still forward port %d, because %s; check the list of ports in its settings"
            logger.warning(message, self._port, _describe_error(error))

    async def _add(self, router: UpnpService, host: str) -> None:
        async def request(lease_s: int) -> None:
            await router.action("AddPortMapping").async_call(
                **_key_of(self._port),
                NewInternalPort=self._port,
                NewInternalClient=host,
                NewEnabled=True,
                NewPortMappingDescription=DESCRIPTION,
                NewLeaseDuration=lease_s,
            )

        previous = self._holder
        self._holder = router  # A request can take effect although it is cancelled or its answer is lost.
        for lease_s in (LEASE_S, PERMANENT):
            try:
                return await request(lease_s)
            except UpnpActionError as error:
                if lease_s == PERMANENT or error.error_code not in LEASE_ERRORS:
                    self._holder = previous  # The port may be mapped to another machine.
                    raise

    async def _clear_leftovers(self, router: UpnpService, host: str) -> None:
        index = 0
        for _ in range(MAX_LISTED):
            entry = await router.action("GetGenericPortMappingEntry").async_call(NewPortMappingIndex=index)
            port = entry["NewExternalPort"]
            is_ours = (entry["NewPortMappingDescription"], entry["NewInternalClient"]) == (DESCRIPTION, host)
            if is_ours and port == self._port:
                self._holder = router
            elif is_ours and _is_unused(port):
                await _delete(router, port)
                continue  # The later entries have moved up.
            index += 1


async def _find_router(host: str) -> UpnpService:
    """Return the service that maps ports, of the first router that answers on the network of the address `host`."""
    logging.getLogger("async_upnp_client").setLevel(logging.CRITICAL)
    async with aclosing(_search(host)) as locations:
        async for location in locations:
            device = await UpnpFactory(LanRequester(), non_strict=True).async_create_device(location)
            for service in (each for kind in SERVICES for each in device.all_services if kind in each.service_type):
                return service
    raise Unreachable("no router offers UPnP, which may be disabled in its settings")


async def _search(host: str) -> AsyncGenerator[str]:
    """Yield the URLs that routers answer with. The search is repeated, because multicast packets get lost."""
    locations: dict[str, None] = {}

    def collect(answer: CaseInsensitiveDict) -> None:
        if answer.get("st") in IgdDevice.DEVICE_TYPES and "location" in answer:
            locations[answer["location"]] = None

    listener = SsdpSearchListener(callback=collect, source=(host, 0), timeout=ANSWER_S)
    await listener.async_start()
    try:
        for _ in range(SEARCHES):
            listener.async_search()
            await asyncio.sleep(ANSWER_S)
            for location in list(locations):
                yield location
    finally:
        listener.async_stop()


async def _delete(router: UpnpService, port: int) -> None:
    try:
        await router.action("DeletePortMapping").async_call(**_key_of(port))
    except UpnpActionError as error:
        if error.error_code != NO_SUCH_ENTRY:
            raise


def _key_of(port: int) -> dict[str, Any]:
    # The empty string stands for any host. `IgdDevice` can only send an address, and routers take 0.0.0.0 literally.
    return {"NewRemoteHost": "", "NewExternalPort": port, "NewProtocol": "TCP"}


def _is_unused(port: int) -> bool:
    with suppress(OSError):
        return find_free_port(port) == port
    return False


def _describe_error(error: Exception) -> str:
    if isinstance(error, UpnpActionError):
        return printable(f"the router answers with UPnP error {error.error_code} ({error.error_desc})")
    if isinstance(error, Unreachable):
        return str(error)
    if isinstance(error, TimeoutError):
        return "the router does not answer a UPnP request"
    return printable(f"a UPnP request fails with {error!r}")
