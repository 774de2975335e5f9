"""The service that proxies and gRPC programs ask: Envoy's aggregated discovery (ADS).

The code that answers is loaded with the first call. If `xds-protos` is not installed, the member
says how to install it.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import TYPE_CHECKING, Final

from kvstore.base.loading import load
from kvstore.doors.grpc.call import Outlet
from kvstore.doors.grpc.identities import carries_token
from kvstore.doors.grpc.services.registration import Api
from kvstore.errors import STOPPED, Code, EtcdError
from kvstore.registry.service import RegistryService

if TYPE_CHECKING:
    from kvstore.doors.xds.discovery import Discovery
    from kvstore.doors.xds.stream import Stream

__all__ = ("DiscoveryService",)

_LOG = logging.getLogger(__name__)

_SERVICE: Final = "/envoy.service.discovery.v3.AggregatedDiscoveryService/"
_NOT_INSTALLED: Final = EtcdError(
    Code.UNIMPLEMENTED,
    "kvstore: this member cannot steer proxies, since xds-protos is not installed there: "
    "pip install xds-protos",
)


class DiscoveryService:
    """The discovery service of one member."""

    def __init__(self, registry: RegistryService, api: Api) -> None:
        self._registry = registry
        self._api = api
        self._discovery: Discovery | None = None
        self.outlets: dict[Outlet, None] = {}
        """The connections of all clients."""
        api.identities.followers.append(self._check_again)

    def register(self) -> None:
        """Adds the service's methods: for gRPC programs, and for Envoys."""
        for name, whole in (
            ("StreamAggregatedResources", True),
            ("DeltaAggregatedResources", False),
        ):
            session = partial(_Session, self, whole=whole)
            self._api.guard.session(self._api.table, _SERVICE + name, session)

    def close(self) -> None:
        """Sends all clients away. They go on at another member."""
        for outlet in list(self.outlets):
            outlet.finish(STOPPED)

    async def discovery(self) -> Discovery:
        """Loads the code that answers. Raises UNIMPLEMENTED if it is not installed."""
        try:
            await load("kvstore.doors.xds.discovery")
        except ModuleNotFoundError as error:
            if error.name and error.name.startswith("kvstore"):
                raise
            raise _NOT_INSTALLED from None
        from kvstore.doors.xds.discovery import Discovery

        if self._discovery is None:
            registry, mesh = self._registry, self._api.mesh
            assert mesh is not None
            node = registry.node
            self._discovery = Discovery(
                node.config.name,
                registry.catalog,
                registry.subscribers,
                mesh.documents,
                node.users,
                node.wall_ms,
            )
            registry.subscribers.proxies = self._discovery.followers
            mesh.proxies.here = self._discovery.proxies
            mesh.proxies.gateway_acks.local = self._discovery.gateway_acks
        await self._discovery.open()
        return self._discovery

    async def connect(self, outlet: Outlet, *, whole: bool) -> Stream:
        """Lets a client in. Raises EtcdError."""
        identities = self._api.identities
        known = carries_token(outlet.metadata) or identities.auth.enabled
        asker = await identities.wait(outlet) if known else None
        discovery = await self.discovery()
        return discovery.connect(asker, outlet, whole=whole)

    def _check_again(self) -> None:
        if self._discovery is not None:
            self._discovery.check_again()


class _Session:
    """One client. Its requests wait until the member knows who it is."""

    def __init__(self, service: DiscoveryService, outlet: Outlet, *, whole: bool) -> None:
        self._outlet = outlet
        self._service = service
        service.outlets[outlet] = None
        self._stream: Stream | None = None
        self._connecting = asyncio.get_running_loop().create_task(self._connect(whole))

    async def _connect(self, whole: bool) -> None:
        try:
            self._stream = await self._service.connect(self._outlet, whole=whole)
        except EtcdError as error:
            self._outlet.finish(error)
        except Exception as error:
            _LOG.exception("discovery cannot begin")
            text = f"discovery: internal error: {type(error).__name__}"
            self._outlet.finish(EtcdError(Code.INTERNAL, text))
        self._outlet.wake()

    @property
    def accepting(self) -> bool:
        return self._stream is not None

    def received(self, payload: bytes) -> None:
        assert self._stream is not None
        self._stream.received(payload)

    def half_closed(self) -> None:
        self._outlet.finish(None)

    def take(self, max_messages: int, max_bytes: int) -> list[bytes]:
        return [] if self._stream is None else self._stream.take(max_messages, max_bytes)

    def closed(self) -> None:
        self._connecting.cancel()
        self._service.outlets.pop(self._outlet, None)
        if self._stream is not None:
            self._stream.close()
