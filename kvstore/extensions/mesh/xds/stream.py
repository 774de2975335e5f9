"""One connected xDS client: handles its requests and sends it the resources that it needs."""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final, NamedTuple, Protocol

from kvstore.base.backoff import Backoff
from kvstore.base.memory import MEMORY, Reservation
from kvstore.errors import TOO_MANY_REQUESTS, Code, EtcdError
from kvstore.extensions.mesh.envoy.names import EDGE, INBOUND, PROXY
from kvstore.extensions.mesh.envoy.node_metadata import XdsClient, with_announced_upstreams
from kvstore.extensions.mesh.envoy.resources import BuildResult, Reference, ResourceType
from kvstore.extensions.mesh.gateway_reports import PORT_RETRY_MAX_S, is_socket_error
from kvstore.extensions.mesh.proxies import Proxy, RejectedResource, ResourceStatus
from kvstore.extensions.mesh.xds.ack_state import ABSENT, Nack
from kvstore.extensions.mesh.xds.authorization import ClientAccess
from kvstore.extensions.mesh.xds.cache import CacheEntry, ResourceCache
from kvstore.extensions.mesh.xds.delta import DeltaRequest, DeltaSession
from kvstore.extensions.mesh.xds.dependencies import VisibleResource
from kvstore.extensions.mesh.xds.messages import (
    NAMES_MAX,
    OTHER_BYTES_MAX,
    SECRET,
    TOO_MANY_NAMES,
    ClientInfo,
    ParsedRequest,
    read_request,
    response,
    secrets,
)
from kvstore.extensions.mesh.xds.session import MANY_RESOURCES, Push
from kvstore.extensions.mesh.xds.sotw import SotwSession
from kvstore.frontends.grpc.call import StreamWriter
from kvstore.model.fields import ServiceName

PORT_RETRY_MIN_S: Final = 1.0
"""Time until a gateway first tries again to open a port. It doubles with each attempt."""

_SUBSCRIPTION_BYTES: Final = 512
"""The memory of a subscription to a resource, without its name."""
_ENTRY_BYTES: Final = 2048
"""The memory of a cache entry and its indexes, which counts once for all its subscribers."""
_REPLIES_MAX: Final = 128

_LOG = logging.getLogger(__name__)


class _Hidden(NamedTuple):
    """Placeholder for a resource that the client may not read."""

    version: str = ABSENT
    refers_to: tuple[Reference, ...] = ()
    size_bytes: int = 0


_HIDDEN: Final = _Hidden()
_ENDPOINTS: Final = ResourceType.ENDPOINTS
_KINDS: Final = {
    ResourceType.CLUSTER: "cluster",
    ResourceType.ENDPOINTS: "endpoints",
    ResourceType.LISTENER: "listener",
    ResourceType.ROUTES: "routes",
}
"""Human-readable names of the resource types."""


class StreamHost(Protocol):
    """The interface that a stream needs from the xDS server."""

    @property
    def cache(self) -> ResourceCache:
        """The resource cache shared by all clients."""

    @property
    def name(self) -> str:
        """The name of the member."""

    @property
    def revision(self) -> int:
        """The store revision that the resources reflect."""

    @property
    def is_behind(self) -> bool:
        """Whether some changes of instances have yet to invalidate their resources."""

    def own(self, client: XdsClient) -> Iterable[Reference]:
        """Returns the listeners that a client receives without naming them."""

    def schedule(self) -> None:
        """Schedules the building of missing resources, and the eviction of unused ones."""

    def acknowledged(self, stream: XdsStream, results: Collection[BuildResult]) -> None:
        """Handles a client's ACK or NACK of these endpoints."""

    def disconnected(self, stream: XdsStream, results: Collection[BuildResult]) -> None:
        """Handles the disconnection of a client that had these endpoints."""


class XdsStream:
    """One xDS client and its cache subscriptions."""

    def __init__(
        self,
        server: StreamHost,
        access: ClientAccess,
        writer: StreamWriter,
        now_ms: int,
        *,
        sotw: bool,
    ) -> None:
        self._server = server
        self._cache = server.cache
        self._writer = writer
        self._wake = writer.wake
        self._sotw = sotw
        self.access = access
        self.peer = writer.peer
        self.since_ms = now_ms
        self.client: ClientInfo | None = None
        """None until the client has sent its node."""
        self.acked = 0
        """The store revision of the last endpoints that the client ACKed."""
        self.configured = 0
        """The last mesh configuration revision for which `is_configured` was true."""
        self.closed = False
        self.may_be_stale = False
        """Whether the member was isolated when the stream opened."""
        self._needs_inbound = False
        """Whether the client requests inbound configuration."""
        self._entries: dict[Reference, CacheEntry] = {}
        self._previous: dict[Reference, CacheEntry] = {}
        """Previous versions of entries, used until the replacements that the client now shares are
        built."""
        self._last_sent: dict[ResourceType, tuple[int, dict[str, BuildResult]]] = {}
        """The revision and contents of the last response of each type."""
        self.nack_sources: dict[Reference, tuple[str, ...]] = {}
        """The mesh resources from which each NACKed xDS resource was generated."""
        self._state = Reservation(MEMORY.state, self.peer)
        self._name_bytes: dict[str, int] = {}
        """The length of the longest name that the client has requested, by type."""
        self._node_bytes = 0
        self._is_rejected = False
        self._replies: deque[bytes] = deque()
        self._secrets: deque[str] = deque()
        """The requested secrets, whose responses are encoded when they can be sent."""
        self._port_retry: asyncio.TimerHandle | None = None
        self._port_backoff = Backoff(PORT_RETRY_MIN_S, PORT_RETRY_MAX_S)
        self._retried: set[Nack] = set()
        """The rejections that led to the last retry, which are not logged again."""
        kind = SotwSession if sotw else DeltaSession
        self.session: DeltaSession | SotwSession = kind(self._lookup, self._own, self._release)

    # ---- requests ------------------------------------------------------------------------------

    def received(self, payload: bytes) -> None:
        """Handles one request. Raises EtcdError."""
        parsed = read_request(payload, sotw=self._sotw)
        if self.client is None:
            if parsed.client is None:
                raise EtcdError(Code.INVALID_ARGUMENT, "discovery: the first request has no node")
            self.client = parsed.client
            self._node_bytes = min(len(payload), OTHER_BYTES_MAX)
            self._needs_inbound = bool(parsed.client.node.inbound or parsed.client.node.gateway)
            self._check_identity()
        request = parsed.request
        if request is None:
            self._handle_other_type(parsed)
            self._reserve(SECRET, parsed.names)
            return
        if request.kind is not _ENDPOINTS:
            self._learn(request.kind, parsed.names)
        session = self.session
        state = session.states[request.kind]
        in_flight = state.in_flight
        if isinstance(request, DeltaRequest):
            assert isinstance(session, DeltaSession)
            if self.may_be_stale:
                request = session.without_retained(request)
            nacks = session.handle_request(request)
        else:
            assert isinstance(session, SotwSession)
            nacks = session.handle_request(request)
        if in_flight and in_flight.nonce == request.nonce:
            self._on_ack(request.kind, nacks)
        if len(state.named) > NAMES_MAX:
            raise TOO_MANY_NAMES
        if parsed.names or not self._state.size_bytes:
            self._reserve(request.kind, parsed.names)
        if session.has_pending:
            self._wake()

    @property
    def accepts_requests(self) -> bool:
        """False while the client has to read responses before it may send more requests."""
        return len(self._replies) + len(self._secrets) < _REPLIES_MAX

    def _reserve(self, kind: str, names: Iterable[str]) -> None:
        """Reserves the memory of the subscriptions, before their resources are built. Raises
        EtcdError."""
        longest = self._name_bytes
        longest[kind] = max(longest.get(kind, 0), max(map(len, names), default=0))
        size = self._node_bytes + len(self._secrets) * longest.get(SECRET, 0)
        for each, state in self.session.states.items():
            size += len(state.named) * (_SUBSCRIPTION_BYTES + longest.get(each, 0))
        self._state.resize(size)

    def _learn(self, kind: ResourceType, names: Iterable[str]) -> None:
        """Infers more about the client from the names that it requests. Raises EtcdError."""
        if kind is ResourceType.LISTENER and not self._needs_inbound:
            self._needs_inbound = any(name.startswith(INBOUND) for name in names)
            self._check_identity()
        if kind is ResourceType.CLUSTER:
            assert self.client is not None
            node = with_announced_upstreams(self.client.node, names)
            if node is not self.client.node:
                self.client = self.client._replace(node=node)
                self.resubscribe()

    def _check_identity(self) -> None:
        """Raises EtcdError if the client requests inbound configuration that its user may not
        receive."""
        if self._needs_inbound and self.client is not None:
            self.access.check_identity(self.client.node)

    def _handle_other_type(self, parsed: ParsedRequest) -> None:
        """Handles a request for any type other than the four cached ones.

        Secrets are served as file paths, and all other types are reported as absent. No other
        resource waits for these.
        """
        if parsed.error:
            text = "proxy cannot load a certificate on its host: %s"
            _LOG.warning(text, parsed.error, extra={"proxy": self.name})
        if parsed.names and not self._sotw:
            if parsed.type_url == SECRET:
                self._secrets.extend(parsed.names)
            else:
                self._reply(parsed.type_url, "0", (), parsed.names, self._server.revision)
            self._wake()

    def _on_ack(self, kind: ResourceType, nacks: Sequence[Nack]) -> None:
        revision, results = self._last_sent.pop(kind)
        for each in nacks:
            if each in self._retried:
                continue
            sources = tuple(map(str, results[each.name].sources))
            self.nack_sources[Reference(kind, each.name)] = sources
            _LOG.warning(
                "proxy rejected an xDS update and kept its previous configuration: %s",
                each.text,
                extra={"proxy": self.name, "resource": each.name, "documents": list(sources)},
            )
        if kind is _ENDPOINTS:
            if not nacks:
                self.acked = revision
            self._server.acknowledged(self, results.values())
        elif kind is ResourceType.LISTENER and self._port_retry is None:
            self._schedule_port_retry()

    def _closed_ports(self) -> set[Nack]:
        """Returns the rejections of a gateway's listeners whose ports it could not open."""
        nacks = self.session.states[ResourceType.LISTENER].nacks.values()
        return {it for it in nacks if it.name.startswith(EDGE) and is_socket_error(it.text)}

    def _schedule_port_retry(self) -> None:
        if self._closed_ports():
            loop = asyncio.get_running_loop()
            self._port_retry = loop.call_later(self._port_backoff.next_s(), self._retry_ports)
        else:
            self._port_backoff.reset()
            self._retried.clear()

    def _retry_ports(self) -> None:
        """Resends those listeners, because Envoy never tries again by itself."""
        self._port_retry = None
        self._retried = self._closed_ports()
        for each in self._retried:
            self.session.states[each.kind].retry(each.name)
        self._wake()

    # ---- responses -----------------------------------------------------------------------------

    def take(self, max_messages: int, max_bytes: int) -> list[bytes]:
        """Returns responses to send."""
        size = 0
        responses: list[bytes] = []
        while len(responses) < max_messages and size < max_bytes and not self._is_rejected:
            if self._secrets:
                name = self._secrets.popleft()
                self._replies.extend(secrets((name,), self._server.revision, self._server.name))
            if not self._replies:
                push = self.session.next()
                if push is None:
                    if self.session.is_resolving:
                        self._wake()
                    break
                self._send(push)
            responses.append(self._replies.popleft())
            size += len(responses[-1])
        return responses

    def _send(self, push: Push) -> None:
        entries = [self._entry_for(Reference(push.kind, name)) for name in push.names]
        revision = self._server.revision
        results = {entry.reference.name: entry.result for entry in entries}
        self._last_sent[push.kind] = revision, results
        results.update(dict.fromkeys(push.removed, BuildResult(None)))
        self._reply(push.kind, push.nonce, entries, push.removed, revision)

    def _reply(
        self,
        type_url: str,
        nonce: str,
        entries: Iterable[CacheEntry],
        removed: Sequence[str],
        revision: int,
    ) -> None:
        self._replies.append(
            response(
                type_url,
                nonce,
                entries,
                removed,
                revision=revision,
                member=self._server.name,
                sotw=self._sotw,
            )
        )

    # ---- resources -----------------------------------------------------------------------------

    def _own(self) -> Iterable[Reference]:
        assert self.client is not None
        return self._server.own(self.client.node)

    def _lookup(self, reference: Reference) -> VisibleResource | None:
        entry = self._entry_for(reference)
        if not entry.is_built:
            return None
        return entry if self.access.permit(entry.result, reference.type) else _HIDDEN

    def _entry_for(self, reference: Reference) -> CacheEntry:
        entry = self._previous.get(reference) if self._previous else None
        if entry is None:
            entry = self._entries.get(reference)
        if entry is None:
            entry = self._entries[reference] = self._subscribe(reference)
        return entry

    def _subscribe(self, reference: Reference) -> CacheEntry:
        assert self.client is not None
        node = self.client.node
        if reference.name.startswith((PROXY, EDGE)) and (reader := self.access.reader):
            node = replace(node, may_read=reader)
        entry = self._cache.subscribe(reference, self._cache.shared(reference, node), self)
        self._server.schedule()
        if len(entry.subscribers) == 1 and entry is not self._entries.get(reference):
            self._charge_entry()
        return entry

    def _charge_entry(self) -> None:
        """Charges a new cache entry. Whether one is needed is not known when a request arrives."""
        share = self._state.share
        share.add(_ENTRY_BYTES)
        if not (self._is_rejected or share.admits(self._state.size_bytes)):
            self._is_rejected = True
            share.rejections += 1
            asyncio.get_running_loop().call_soon(self._writer.finish, TOO_MANY_REQUESTS)

    def _unsubscribe(self, entry: CacheEntry) -> None:
        self._cache.unsubscribe(entry, self)
        if not entry.subscribers:
            self._state.share.add(-_ENTRY_BYTES)

    def _release(self, dropped: Iterable[Reference]) -> None:
        for reference in dropped:
            self._previous.pop(reference, None)
            entry = self._entries.pop(reference, None)
            if entry is not None:
                self._unsubscribe(entry)
        self._server.schedule()

    def on_update(self, entry: CacheEntry) -> None:
        """Handles a cache entry that was built or has a new version."""
        if (
            entry.reference.type is _ENDPOINTS
            and not self._previous
            and self._push_endpoints(entry)
        ):
            return
        self._previous.pop(entry.reference, None)
        self.session.on_resource(entry.reference)
        self._wake()

    def _push_endpoints(self, entry: CacheEntry) -> bool:
        """Fast path: sends an endpoint update immediately if nothing is pending. Returns whether it
        did.
        """
        if self._replies or not self.access.permit(entry.result, _ENDPOINTS):
            return False
        name = entry.reference.name
        nonce = self.session.push_endpoints(name, entry.version)
        if not nonce:
            return False
        server = self._server
        revision = server.revision
        self._last_sent[_ENDPOINTS] = revision, {name: entry.result}
        reply = response(
            _ENDPOINTS, nonce, (entry,), revision=revision, member=server.name, sotw=self._sotw
        )
        if not self._writer.offer(reply):
            self._replies.append(reply)
            self._wake()
        return True

    def resubscribe(self, only: Collection[Reference] | None = None) -> None:
        """Resubscribes after a configuration change that may have altered resource sharing.

        Unless `only` lists the affected resources, the client's listeners are also recomputed.
        """
        if self.client is None:
            return
        for reference in list(self._entries) if only is None else only:
            entry = self._entries.get(reference)
            if entry is None:
                continue
            new = self._subscribe(reference)
            if new is not entry:
                self._entries[reference] = new
                if new.is_built:
                    self.on_update(new)
                elif entry.is_built:
                    self._previous[reference] = entry.copy()
                self._unsubscribe(entry)
        if only is None:
            self.session.refresh_listeners()
            self._wake()

    def reauthorize(self) -> None:
        """Re-authorizes the client after a change to users or roles."""
        try:
            if not self.access.reauthorize():
                return
            self._check_identity()
        except EtcdError as error:
            self._writer.finish(error)
            return
        self.resubscribe()
        for reference in list(self._entries):
            self.session.on_resource(reference)
        self._wake()

    def close(self) -> None:
        """Releases all subscriptions after the client has disconnected."""
        self.closed = True
        self._state.release()
        if self._port_retry:
            self._port_retry.cancel()
        entries = (*self._entries.values(), *self._previous.values())
        results = [each.result for each in entries if each.reference.type is _ENDPOINTS]
        self._release([*self._entries])
        # The session's callbacks form reference cycles with this stream.
        kind = SotwSession if self._sotw else DeltaSession
        self.session = kind(lambda _reference: None, lambda: (), lambda _dropped: None)
        self._server.disconnected(self, results)

    # ---- status --------------------------------------------------------------------------------

    @property
    def name(self) -> str:
        """The client's self-reported name."""
        return self.client.node.name if self.client else ""

    def is_configured(self) -> bool:
        """Returns whether the client has ACKed or NACKed the current version of its own listeners
        and their route tables."""
        references = list(self._own())
        tables = self.session.states[ResourceType.ROUTES]
        while references:
            reference = references.pop()
            entry, state = self._entries.get(reference), self.session.states[reference.type]
            if entry is None or not self._cache.is_current(entry):
                return False
            rejected = state.nacks.get(reference.name)
            if rejected and rejected.version == entry.version:
                continue
            if state.acked.get(reference.name, ABSENT) != entry.version:
                return False
            # Envoy never requests the table of a filter chain that an older one displaces.
            references += (
                it for it in entry.refers_to if it.type is tables.kind and it.name in tables.named
            )
        return True

    def entries_for_service(self, service: ServiceName) -> Iterator[CacheEntry]:
        """Returns the client's entries that depend on a service's instances.

        An index avoids scanning all entries of a client that has many.
        """
        if len(self._entries) > MANY_RESOURCES:
            return self._own_of(self._cache.dependents(service), service)
        # Scan the client's own entries, because the cache may hold many more for other clients.
        own = [each for each in self._entries.values() if each.result.basis.has(service)]
        return self._own_of(own, service)

    def _own_of(self, entries: Iterable[CacheEntry], service: ServiceName) -> Iterator[CacheEntry]:
        for entry in entries:
            if self._entries.get(entry.reference) is entry:
                yield entry
        for reference, before in self._previous.items():
            # The client uses the old entry until the new one is built.
            if before.result.basis.has(service):
                yield self._entries[reference]

    def subscribes_to(self, service: ServiceName) -> bool:
        """Returns whether the client receives a service's endpoints."""
        return any(self._endpoints_of(service))

    def has_acked_endpoints(self, service: ServiceName) -> bool:
        """Returns whether the client has ACKed a service's latest endpoints."""
        state = self.session.states[ResourceType.ENDPOINTS]
        return not self._server.is_behind and all(
            not entry.is_stale and state.acked.get(entry.reference.name) == entry.version
            for entry in self._endpoints_of(service)
        )

    def _endpoints_of(self, service: ServiceName) -> Iterator[CacheEntry]:
        state = self.session.states[ResourceType.ENDPOINTS]
        return (
            entry
            for entry in self._own_of(self._cache.with_endpoints(service), service)
            if entry.reference.type is state.kind
            and entry.reference.name in state.named
            and self.access.permit(entry.result, state.kind)
        )


class EndpointSubscriber(NamedTuple):
    """Adapts a client to the subscriber interface of `kvstore.registry.watch.subscribers` for one
    service."""

    stream: XdsStream
    service: ServiceName

    @property
    def id(self) -> str:
        """The client's name."""
        return self.stream.name

    @property
    def acked(self) -> int:
        """The last revision that the client acknowledged."""
        return self.stream.acked

    @property
    def closed(self) -> bool:
        """Whether the client has disconnected."""
        return self.stream.closed

    def has_acked(self, revision: int) -> bool:
        """Returns whether the client has ACKed the service's latest endpoints, which are at least
        as new as `revision`."""
        return self.stream.has_acked_endpoints(self.service)


# ---- status reports -----------------------------------------------------------------------------


def proxy_of(stream: XdsStream, service: ServiceName | None) -> Proxy:
    """Returns a client's status report. If `service` is given, it includes the resources that
    depend on that service."""
    user = stream.access.user
    return Proxy(
        name=stream.name,
        agent=stream.client.agent if stream.client else "",
        peer=stream.peer,
        user=user.user if user else "",
        since_ms=stream.since_ms,
        revision=stream.acked,
        resources=tuple(_resource_statuses(stream, service)) if service else (),
        refused=tuple(_nack_reports(stream)),
        hidden=tuple(stream.access.hidden),
    )


def _resource_statuses(stream: XdsStream, service: ServiceName) -> Iterator[ResourceStatus]:
    for entry in stream.entries_for_service(service):
        kind, name = entry.reference
        state = stream.session.states[kind]
        if stream.session.wants(state, name):
            version = state.acked.get(name, ABSENT)
            is_newest = version == entry.version and not entry.is_stale
            yield ResourceStatus(_KINDS[kind], name, version, is_newest)


def _nack_reports(stream: XdsStream) -> Iterator[RejectedResource]:
    for state in stream.session.states.values():
        for each in state.nacks.values():
            sources = stream.nack_sources.get(Reference(state.kind, each.name), ())
            yield RejectedResource(_KINDS[state.kind], each.name, each.text, sources)
