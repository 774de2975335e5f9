"""Streams changes as server-sent events. Each event is built once for all listeners, and only if
there are any.

Changes flow from the catalog through the service list cache (`ServiceList`) into one queue per
listener, and changes close together in time are batched. An event's ID is the revision up to which
everything has been sent. A client that reconnects with that ID misses nothing: it receives either
the changes since then or an event with the JSON field "anew" set, which means that it must reload
everything. The same event follows a change of what the client may read.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from functools import lru_cache
from http import HTTPStatus
from typing import Any, Final, NamedTuple, cast

from kvstore.api.context import ExtensionContext
from kvstore.base.tasks import cancel_and_wait, poll_until, wait_event
from kvstore.errors import Code, EtcdError, detach
from kvstore.extensions.ui import limits
from kvstore.extensions.ui.keys import KeySpan, key_json, key_value_json, readable_spans
from kvstore.extensions.ui.overview import alarms, cluster_status
from kvstore.extensions.ui.request import ApiRequest, HandlerGroup, reject
from kvstore.extensions.ui.response import UiApiError, json_text
from kvstore.extensions.ui.service_list import RowChanges, ServiceList
from kvstore.frontends.grpc.call import BidiMethod
from kvstore.frontends.grpc.in_process import CallerInfo, InProcessCalls
from kvstore.frontends.http.headers import parse_unsigned
from kvstore.frontends.http.request import WriteChunk
from kvstore.frontends.http.response import Response
from kvstore.model.fields import ServiceName
from kvstore.model.names import SERVICES_PREFIX
from kvstore.pb.kv_pb2 import Event
from kvstore.pb.rpc_pb2 import (
    WatchCreateRequest,
    WatchProgressRequest,
    WatchRequest,
    WatchResponse,
)
from kvstore.registry.authorization import PRINCIPAL, may_read, permit_service
from kvstore.registry.visibility import GrantHistory, service_filter
from kvstore.store.statemachine.auth.permissions import OPEN, UserPermissions
from kvstore.store.statemachine.tables import prefix_end

_HEADERS: Final[Mapping[str, str]] = {
    "Content-Type": "text/event-stream; charset=utf-8",
    "Cache-Control": "no-store",
    "X-Accel-Buffering": "no",  # otherwise nginx buffers events until it has 4 KB
    "X-Content-Type-Options": "nosniff",
}
_KEEPALIVE: Final = b": all quiet\n"


class _Scope:
    """The services that a listener subscribes to. Equal scopes share encoded events."""

    __slots__ = ("key", "names", "namespace")

    def __init__(self, names: str, namespace: str) -> None:
        self.namespace = namespace
        requested = frozenset(name for each in names.split(",") if (name := each.strip()))
        self.names = frozenset() if "*" in requested else requested
        """The subscribed service names. Empty means all."""
        self.key = (self.names, namespace)

    def covers(self, service: ServiceName) -> bool:
        return self.namespace in ("", service.namespace) and (
            not self.names or service.service in self.names
        )

    def permit(self, permissions: UserPermissions | None) -> None:
        """Raises if the scope names a namespace or a service that the client may not read."""
        if self.namespace:
            service_filter(permissions, self.namespace)
            for name in self.names:
                permit_service(permissions, ServiceName(self.namespace, name))


class _ServicesEvent:
    """A services event, encoded once for each distinct combination of scope and permissions, which
    many listeners share."""

    def __init__(self, changes: RowChanges) -> None:
        self.changes = changes
        self._encoded: dict[object, bytes] = {}

    def encoded(self, scope: _Scope, permissions: UserPermissions | None) -> bytes:
        """Returns the event filtered by scope and permissions, or empty bytes if nothing
        remains."""
        key = (scope.key, permissions)
        if key not in self._encoded:
            self._encoded[key] = self._encode(scope, permissions)
        return self._encoded[key]

    def _encode(self, scope: _Scope, permissions: UserPermissions | None) -> bytes:
        changes = self.changes

        def visible(service: ServiceName) -> bool:
            return scope.covers(service) and may_read(permissions, service)

        rows = [line.text for line in changes.rows if visible(line.name)]
        removed = [each._asdict() for each in changes.removed if visible(each)]
        if not (rows or removed or changes.reset):
            return b""
        return (
            "event: services\ndata: "
            f'{{"revision":{changes.revision},"anew":{json_text(changes.reset)},"services":[{",".join(rows)}],"gone":{json_text(removed)}}}\n'
        ).encode()


class _Listener:
    """One open stream."""

    def __init__(
        self, scope: _Scope | None, *, cluster: bool, sent_revisions: dict[str, int]
    ) -> None:
        self.scope = scope
        self.cluster = cluster
        self.sent_revisions = sent_revisions
        """For each kind of event, the revision up to which everything has been sent."""
        self.waiting: deque[_ServicesEvent | bytes] = deque()
        self.keys: deque[KeyUpdate] = deque()
        self.has_capacity = asyncio.Event()
        """Set when the queue of key events has free capacity."""
        self.woken = asyncio.Event()
        self.written_at = asyncio.get_running_loop().time()
        self.closed = False

    def put(self, event: _ServicesEvent | bytes) -> None:
        """Queues an event. A listener that falls too far behind is disconnected, and catches up
        when it reconnects."""
        if len(self.waiting) >= limits.LISTENER_EVENTS_MAX:
            self.waiting.clear()
            self.close()
        else:
            self.waiting.append(event)
            self.woken.set()

    async def put_keys(self, update: KeyUpdate) -> None:
        """Queues a key event, waiting while the queue is full."""
        while len(self.keys) >= limits.LISTENER_KEYS_MAX:
            self.has_capacity.clear()
            await self.has_capacity.wait()
        self.keys.append(update)
        self.woken.set()

    def close(self, *_: object) -> None:
        """Closes the stream."""
        self.closed = True
        self.woken.set()

    def take(self, permissions: UserPermissions | None) -> Iterator[bytes]:
        """Yields the queued events, filtered by the given permissions."""
        while self.keys:
            revision, event = self.keys.popleft()
            self.sent_revisions["keys"] = max(self.sent_revisions["keys"], revision)
            yield event
        self.has_capacity.set()
        while self.waiting:
            item = self.waiting.popleft()
            if isinstance(item, bytes):
                yield item
            elif self.scope is not None:
                self.sent_revisions["services"] = max(
                    self.sent_revisions["services"], item.changes.revision
                )
                yield item.encoded(self.scope, permissions)


class EventHandlers(HandlerGroup):
    """Serves GET /events."""

    def __init__(
        self, context: ExtensionContext, calls: InProcessCalls, service_list: ServiceList
    ) -> None:
        super().__init__(context, calls)
        self._service_list = service_list
        self._listeners: dict[_Listener, None] = {}
        self._pump: asyncio.Task[None] | None = None
        self._stopped = False
        self._revision = 0
        """The revision up to which service changes have been broadcast."""
        self._cluster = b""
        """The latest cluster event."""
        self._grants = GrantHistory(self._access.state, self._store.revision)
        self._access.subscribe(self._on_auth_change)

    def _on_auth_change(self) -> None:
        """Makes idle listeners check their credentials and permissions."""
        self._grants.record(self._access.state, self._store.revision)
        for listener in self._listeners:
            listener.woken.set()

    def stop(self) -> None:
        """Closes all streams, so that their clients fail over to another member."""
        self._stopped = True
        self._close_streams()
        if self._pump is not None:
            self._pump.cancel()

    async def events(self, req: ApiRequest) -> Response:
        """Streams events until the client disconnects."""
        if req.request.method == "HEAD":
            return Response(headers=_HEADERS)
        if self._stopped or len(self._listeners) >= limits.LISTENERS_MAX:
            reason = "the member is shutting down" if self._stopped else "too many streams are open"
            raise UiApiError(
                HTTPStatus.SERVICE_UNAVAILABLE,
                "busy",
                f"cannot open an event stream: {reason}",
                "Use another member.",
            )
        after = _after(req)
        if after:
            await self._wait_for_revision(after)
        services, keys, cluster = req.has("services"), req.has("keys"), req.flag("cluster")
        if not (services or keys or cluster):
            services = cluster = True
        permissions = self._access.current_permissions()
        scope = _Scope(req.text("services"), req.text("namespace")) if services else None
        if scope is not None:
            scope.permit(permissions)
        prefix = req.key("keys")
        spans = await self._watched_spans(permissions, prefix) if keys else []
        # The pump sends changes from this point on. Earlier ones are queued below.
        await self._broadcast_services()
        changes = await self._service_list.changes_since(after or self._revision)
        # A client with a later revision was connected to another cluster, or to this one before a
        # restore. Reset it; otherwise it would receive nothing until the revision caught up.
        is_ahead = after > changes.revision
        start = after if after and not is_ahead else changes.revision
        subscribed = {"services": services, "keys": keys, "cluster": cluster}
        sent_revisions = {kind: start for kind, enabled in subscribed.items() if enabled}
        listener = _Listener(scope, cluster=cluster, sent_revisions=sent_revisions)
        remove_watch = self._access.limits_of(PRINCIPAL.get()).add_watch()
        key_watch = self._watch_keys(req, listener, spans) if keys else None
        self._listeners[listener] = None
        try:
            self._start_pump()
            # The client may have been allowed to read other services and keys before.
            is_outdated = self._grants.has_changed_since(after)
            if after:
                listener.put(
                    _reload_event(changes.revision) if is_outdated else _ServicesEvent(changes)
                )
            if keys and (is_ahead or (is_outdated and spans != [(prefix, prefix_end(prefix))])):
                listener.put(reset_event(start))
            if cluster:
                listener.put(self._cluster)
            return await self._stream(req, listener, permissions)
        except ConnectionResetError:  # the client disconnected during a write
            return Response()
        finally:
            remove_watch()
            self._listeners.pop(listener, None)
            await cancel_and_wait(key_watch)

    async def _watched_spans(
        self, permissions: UserPermissions | None, prefix: bytes
    ) -> list[KeySpan]:
        """Returns the readable ranges of the keys with a prefix. Raises if there are none."""
        if spans := await readable_spans(self._store, permissions, prefix):
            return spans
        self._access.permit_read(PRINCIPAL.get(), prefix or b"\0", prefix_end(prefix) or OPEN)
        return [(prefix, prefix_end(prefix))]  # The permission has just been granted.

    def _watch_keys(
        self, req: ApiRequest, listener: _Listener, spans: Sequence[KeySpan]
    ) -> asyncio.Task[None]:
        key_watch = asyncio.create_task(
            watch_keys(
                self._calls,
                req.caller,
                spans,
                listener.sent_revisions["keys"],
                listener.put_keys,
                lambda: self._store.revision,
            ),
            name="web UI key watch",
        )
        key_watch.add_done_callback(_discard_error)
        key_watch.add_done_callback(listener.close)
        return key_watch

    async def _wait_for_revision(self, revision: int) -> None:
        """Waits until this member has reached a revision that the client saw on another member."""
        # Poll, because any write advances the revision and no callback reports them all.
        await poll_until(
            lambda: self._registry.revision >= revision, limits.REVISION_POLL_S, limits.READY_WAIT_S
        )

    async def _stream(
        self, req: ApiRequest, listener: _Listener, checked: UserPermissions | None
    ) -> Response:
        """Writes a listener's events. `checked` are the permissions with which it was created."""
        req.request.is_timed = False
        response = Response(headers=_HEADERS)
        write = req.request.start_stream(response)
        await _write(req, write, b"retry: 1000\nid: %d\n\n" % min(listener.sent_revisions.values()))
        while not listener.closed:
            listener.woken.clear()
            try:
                permissions = None
                if self._access.enabled:  # this also keeps the token alive
                    permissions = await self._access.authenticate(req.request, req.token)
                if permissions is not checked and not self._adapt(
                    req, listener, checked, permissions
                ):
                    break
            except EtcdError as error:
                detach(error)
                break
            checked = permissions
            parts = [
                b"%bid: %d\n\n" % (event, min(listener.sent_revisions.values()))
                for event in listener.take(permissions)
                if event
            ]
            if parts:
                listener.written_at = asyncio.get_running_loop().time()
                await _write(req, write, b"".join(parts))
            else:
                await listener.woken.wait()
        return response

    def _adapt(
        self,
        req: ApiRequest,
        listener: _Listener,
        before: UserPermissions | None,
        after: UserPermissions | None,
    ) -> bool:
        """Applies a change of permissions to a stream. Returns False or raises EtcdError if the
        stream must be closed. Its client then reconnects, and gets other keys or an error."""
        if after is not None:
            after.require_authenticated()  # authentication may have been enabled in the meantime
        if req.has("keys") and _readable(before, req.key("keys")) != _readable(
            after, req.key("keys")
        ):
            return False
        if listener.scope is not None:
            listener.scope.permit(after)
            if _readable(before, SERVICES_PREFIX) != _readable(after, SERVICES_PREFIX):
                listener.put(_reload_event(self._revision))
        return True

    # ---- the pump --------------------------------------------------------------------------

    def _start_pump(self) -> None:
        """Starts the pump unless it is running."""
        if self._pump is None or self._pump.done():
            self._cluster = self._cluster_event()
            self._pump = self._member.start_task("web UI events", self._run_pump)

    async def _run_pump(self) -> None:
        """After a failure, changes may be missing, so the clients must reconnect."""
        try:
            await self._broadcast_changes()
        finally:
            self._close_streams()

    async def _broadcast_changes(self) -> None:
        """Broadcasts changes while there are listeners."""
        while self._listeners:
            await wait_event(self._service_list.changed, limits.CLUSTER_S)
            self._service_list.changed.clear()
            cpu_start = time.thread_time()
            await self._broadcast_services()
            self._broadcast_cluster()
            self._send_keepalives()
            await asyncio.sleep(0)  # let the listeners write to their connections
            rest_s = limits.EVENTS_DELAY_FACTOR * (time.thread_time() - cpu_start)
            await asyncio.sleep(min(max(rest_s, limits.EVENTS_DELAY_S), limits.EVENTS_DELAY_MAX_S))

    async def _broadcast_services(self) -> None:
        changes = await self._service_list.changes_since(self._revision)
        self._revision = changes.revision
        if changes.rows or changes.removed or changes.reset:
            event = _ServicesEvent(changes)
            for listener in self._listeners:
                if listener.scope is not None:
                    listener.put(event)

    def _broadcast_cluster(self) -> None:
        cluster = self._cluster_event()
        if cluster != self._cluster:
            self._cluster = cluster
            for listener in self._listeners:
                if listener.cluster:
                    listener.put(cluster)

    def _send_keepalives(self) -> None:
        """Sends a keepalive comment and the current revision to idle listeners."""
        quiet_since = asyncio.get_running_loop().time() - limits.KEEPALIVE_S
        progress = _ServicesEvent(RowChanges(self._revision, (), ()))
        for listener in self._listeners:
            if listener.written_at < quiet_since and not listener.waiting:
                listener.put(progress)
                listener.put(_KEEPALIVE)

    def _close_streams(self) -> None:
        for listener in self._listeners:
            listener.close()

    def _cluster_event(self) -> bytes:
        member = self._member
        payload: dict[str, Any] = {"cluster": cluster_status(member), "alarms": alarms(member)}
        return f"event: cluster\ndata: {json_text(payload)}\n".encode()


def _reload_event(revision: int) -> _ServicesEvent:
    """Returns the event that makes the client reload all services."""
    return _ServicesEvent(RowChanges(revision, (), (), reset=True))


def _readable(permissions: UserPermissions | None, prefix: bytes) -> object:
    """Returns a value that is equal for permissions that read the same keys with a prefix."""
    stop = prefix_end(prefix)
    if permissions is None or permissions.readable.covers(prefix, stop or OPEN):
        return None
    return permissions.readable.within(prefix, stop), permissions.readable.mesh_namespaces


async def _write(req: ApiRequest, write: WriteChunk, data: bytes) -> None:
    """Writes to a client. Aborts the connection and raises ConnectionResetError if the client stops
    reading."""
    try:
        async with asyncio.timeout(limits.WRITE_TIMEOUT_S):
            await write(data)
    except TimeoutError:
        req.request.channel.transport.abort()
        raise ConnectionResetError("write timed out") from None


def _discard_error(task: asyncio.Task[None]) -> None:
    """Discards the error of a rejected watch. The stream is closed, and the client gets the error
    when it reconnects."""
    if not task.cancelled() and isinstance(error := task.exception(), EtcdError):
        detach(error)


def _after(req: ApiRequest) -> int:
    """Returns the last revision that the client has seen, or 0 for a new client."""
    text = req.request.headers.get("Last-Event-ID", "").strip()
    if not text:
        return req.number("after")
    revision = parse_unsigned(text)
    if revision is None:
        reject(f"invalid Last-Event-ID {text!r:.60}: expected a revision")
    return revision


# ---- key events ---------------------------------------------------------------------------------
# Converts an etcd watch into server-sent events about keys.
#
# The watch resumes from the listener's last revision, so the events have the same guarantees and
# limits as a watch. A slow listener catches up from the store's history.


_WATCH: Final = "/etcdserverpb.Watch/Watch"


class KeyUpdate(NamedTuple):
    """A batch of key changes for a listener."""

    revision: int
    """The revision up to which everything has been sent."""
    event: bytes
    """The encoded event without its ID, or empty if nothing changed."""


async def watch_keys(
    calls: InProcessCalls,
    caller: CallerInfo,
    spans: Sequence[KeySpan],
    after: int,
    send: Callable[[KeyUpdate], Awaitable[None]],
    newest: Callable[[], int],
) -> None:
    """Sends the changes in some ranges after revision `after`, until canceled or denied.

    `newest` returns the store's current revision.
    """
    method = cast("BidiMethod", calls.table.get(_WATCH))

    async def take(message: bytes) -> None:
        small = len(message) <= limits.EVENT_VALUE_BYTES_MAX
        update = _read_cached(message) if small else _read(message)
        if update.event and len(spans) > 1:
            # Other ranges may have earlier changes. Only a progress notification covers them all.
            update = update._replace(revision=0)
        await send(update)

    while True:
        try:
            await calls.session(method, _requests(spans, after), caller, take)
        except _CompactedError:
            # The missed changes have been compacted.
            after = newest()
            await send(KeyUpdate(after, reset_event(after)))


def reset_event(revision: int) -> bytes:
    """Returns the event that makes the client reload, because the changes up to `revision` are
    unknown."""
    text = json_text({"revision": revision, "anew": True, "events": []})
    return f"event: keys\ndata: {text}\n".encode()


class _CompactedError(ConnectionError):
    """The watch's revision was compacted, so it must restart."""


async def _requests(spans: Sequence[KeySpan], after: int) -> AsyncIterator[bytes]:
    for start, stop in spans:
        create = WatchCreateRequest(
            key=start or b"\0", range_end=stop or OPEN, start_revision=after + 1
        )
        yield WatchRequest(create_request=create).SerializeToString()
    while True:
        await asyncio.sleep(limits.KEEPALIVE_S)
        yield WatchRequest(progress_request=WatchProgressRequest()).SerializeToString()


def _read(message: bytes) -> KeyUpdate:
    """Converts a watch response to an event. Raises `_CompactedError`, or EtcdError if the watch
    was denied."""
    response = WatchResponse.FromString(message)
    if response.canceled:
        if response.compact_revision:
            raise _CompactedError
        raise EtcdError(Code.PERMISSION_DENIED, response.cancel_reason)
    revision = response.header.revision
    if response.created or not response.events:
        # A creation response carries the store's revision, not the watch's progress.
        return KeyUpdate(0 if response.created else revision, b"")
    events = [_event(each) for each in response.events]
    text = json_text({"revision": revision, "anew": False, "events": events})
    return KeyUpdate(events[-1]["mod_revision"], f"event: keys\ndata: {text}\n".encode())


_read_cached = lru_cache(maxsize=limits.KEY_EVENT_CACHE_SIZE)(_read)
"""Cached `_read`. Listeners on the same keys receive identical responses, which are converted only
once."""


def _event(event: Any) -> dict[str, Any]:
    if event.type == Event.DELETE:
        return {"event": "delete", **key_value_json(event.kv)}
    if len(event.kv.value) > limits.EVENT_VALUE_BYTES_MAX:
        revision = event.kv.mod_revision
        return {"event": "put", **key_json(event.kv.key), "mod_revision": revision, "value": None}
    return {"event": "put", **key_value_json(event.kv)}
