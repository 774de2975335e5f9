"""The Aggregated Discovery Service (ADS), for Envoy proxies and proxyless gRPC clients.

The implementation is imported on first use. If `xds-protos` is missing, calls fail with
installation instructions.

A member without a leader closes its streams, and the clients then try the next member. If none has
a leader, they keep their configuration, and Envoys receive only what they lack.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Final

from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from kvstore.api.context import ExtensionContext
from kvstore.base.async_import import load
from kvstore.base.extras import missing_extra
from kvstore.errors import NO_LEADER, STOPPED, Code, EtcdError
from kvstore.extensions.mesh.proxies import GatewayAck, Proxy
from kvstore.extensions.mesh.services.config import MeshConfigSource
from kvstore.frontends.grpc.authentication import carries_token
from kvstore.frontends.grpc.call import StreamWriter
from kvstore.frontends.grpc.limits import LEADER_CHECKS
from kvstore.model.fields import ServiceName

if TYPE_CHECKING:
    from kvstore.extensions.mesh.xds.discovery import XdsServer
    from kvstore.extensions.mesh.xds.stream import XdsStream


_LOG = logging.getLogger(__name__)

_SERVICE: Final = "/envoy.service.discovery.v3.AggregatedDiscoveryService/"
_NOT_INSTALLED: Final = EtcdError(
    Code.UNIMPLEMENTED,
    "kvstore: " + missing_extra("xDS on this member", "mesh"),
)


class DiscoveryService(Collector):
    """The ADS service of one member."""

    def __init__(self, context: ExtensionContext, config: MeshConfigSource) -> None:
        self._context = context
        self._serve = context.serve
        self._registry = context.registry
        self._access = context.access
        self._member = context.member
        self._config = config
        self._discovery: XdsServer | None = None
        self.writers: dict[StreamWriter, None] = {}
        """The streams of all connected clients."""
        self._watch_removers: dict[StreamWriter, Callable[[], None]] = {}
        self._access.subscribe(self._reauthorize)

    def register(self) -> None:
        """Registers the state-of-the-world and delta methods."""
        for name, sotw in (
            ("StreamAggregatedResources", True),
            ("DeltaAggregatedResources", False),
        ):
            session = partial(_Session, self, sotw=sotw)
            self._serve.bidirectional_rpc(_SERVICE + name, session)

    def release(self, writer: StreamWriter, *, sotw: bool) -> None:
        """Unregisters a stream that has closed."""
        self.writers.pop(writer, None)
        if remove_watch := self._watch_removers.pop(writer, None):
            remove_watch()
        if sotw and (not self._member.leader_id or self._member.is_isolated):
            writer.redirect()  # a gRPC client would reopen its stream on the same connection

    def close(self) -> None:
        """Disconnects all clients, so that they fail over to another member."""
        for writer in list(self.writers):
            writer.finish(STOPPED)

    def proxies(self, service: ServiceName | None) -> list[Proxy]:
        """Returns the status of all clients, or of those that subscribe to `service`."""
        return [] if self._discovery is None else self._discovery.proxies(service)

    def gateway_acks(self) -> list[GatewayAck]:
        """Returns which configuration each connected gateway has acknowledged."""
        return [] if self._discovery is None else self._discovery.gateway_acks()

    def collect(self) -> Iterator[Metric]:
        """Yields the xDS metrics."""
        yield GaugeMetricFamily(
            "kvstore_xds_clients", "xDS clients connected to this member.", value=len(self.writers)
        )
        yield GaugeMetricFamily(
            "kvstore_xds_clients_rejecting",
            "xDS clients of this member that rejected (NACKed) a resource's current version.",
            value=0 if self._discovery is None else self._discovery.count_rejecting(),
        )

    async def discovery(self) -> XdsServer:
        """Returns the xDS server, loading it on first use. Raises UNIMPLEMENTED if `xds-protos` is
        missing."""
        try:
            await load("kvstore.extensions.mesh.xds.discovery")
        except ModuleNotFoundError as error:
            if error.name and error.name.startswith("kvstore"):
                raise
            raise _NOT_INSTALLED from None
        from kvstore.extensions.mesh.xds.discovery import XdsServer

        vacant = await self._registry.vacant_services()
        if self._discovery is None:
            self._discovery = XdsServer(self._context, self._config, vacant)
        await self._discovery.open()
        return self._discovery

    async def connect(self, writer: StreamWriter, *, sotw: bool) -> XdsStream:
        """Authenticates a client and creates its stream, which counts as one request and one watch
        of its user. Raises EtcdError."""
        access = self._access
        needs_auth = carries_token(writer.metadata) or access.enabled
        principal = await access.authenticate_call(writer) if needs_auth else None
        limits = access.limits_of(principal)
        await limits.admit(writer.peer)
        # The user or a permission may be new, and a denial would close the stream.
        await access.is_outdated(access.state)
        discovery = await self.discovery()
        access.permissions(principal)  # raises if the credential is no longer valid
        self._watch_removers[writer] = limits.add_watch()
        stream = discovery.connect(principal, writer, sotw=sotw)
        if self._member.is_isolated and not sotw:
            stream.may_be_stale = True
            # The stream is incomplete, so it must be replaced even if a leader is elected.
            lifetime_s = LEADER_CHECKS * self._member.election_s
            asyncio.get_running_loop().call_later(lifetime_s, writer.finish, NO_LEADER)
        return stream

    def _reauthorize(self) -> None:
        if self._discovery is not None:
            self._discovery.reauthorize()


class _Session:
    """An ADS stream. Requests are not read until the client has been authenticated."""

    def __init__(self, service: DiscoveryService, writer: StreamWriter, *, sotw: bool) -> None:
        self._writer = writer
        self._service = service
        self._sotw = sotw
        service.writers[writer] = None
        self._stream: XdsStream | None = None
        self._connecting = asyncio.get_running_loop().create_task(self._connect(sotw))

    async def _connect(self, sotw: bool) -> None:
        try:
            self._stream = await self._service.connect(self._writer, sotw=sotw)
        except EtcdError as error:
            self._writer.finish(error)
        except Exception as error:
            _LOG.exception("cannot start an xDS stream")
            text = f"discovery: internal error: {type(error).__name__}"
            self._writer.finish(EtcdError(Code.INTERNAL, text))
        self._writer.wake()

    @property
    def accepting(self) -> bool:
        return self._stream is not None and self._stream.accepts_requests

    def received(self, payload: bytes) -> None:
        assert self._stream is not None
        self._stream.received(payload)

    def half_closed(self) -> None:
        self._writer.finish(None)

    def take(self, max_messages: int, max_bytes: int) -> list[bytes]:
        return [] if self._stream is None else self._stream.take(max_messages, max_bytes)

    def closed(self) -> None:
        self._connecting.cancel()
        self._service.release(self._writer, sotw=self._sotw)
        if self._stream is not None:
            self._stream.close()
