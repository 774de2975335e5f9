"""Streams changes as server-sent events. Each event is built once for all listeners, and only if
there are any.

Changes flow from the catalog through the service list cache (`Board`) into one queue per listener,
and changes close together in time are batched. An event's ID is the revision up to which everything
has been sent. A client that reconnects with that ID misses nothing: it receives either the changes
since then or an event with the JSON field "anew" set, which means that it must reload everything.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Iterator, Mapping
from http import HTTPStatus
from typing import Any, Final

from aiohttp import web

from kvstore.doors.http.headers import whole_number
from kvstore.doors.http.surroundings import Surroundings
from kvstore.doors.web import limits
from kvstore.doors.web.board import Board, News
from kvstore.doors.web.key_events import Told, follow_keys, keys_anew
from kvstore.doors.web.keys import prefix_end
from kvstore.doors.web.overview import alarms, standing
from kvstore.doors.web.request import Ask, refuse
from kvstore.doors.web.response import Problem, json_text
from kvstore.errors import EtcdError, detach
from kvstore.model.names import ServiceName
from kvstore.registry.rights import ASKER, may_read
from kvstore.store.node.users import Rights

__all__ = ("Events",)

_LOG = logging.getLogger(__name__)
_HEADERS: Final[Mapping[str, str]] = {
    "Content-Type": "text/event-stream; charset=utf-8",
    "Cache-Control": "no-store",
    "X-Accel-Buffering": "no",  # otherwise nginx buffers events until it has 4 KB
    "X-Content-Type-Options": "nosniff",
}
_QUIET: Final = b": all quiet\n"


class _Scope:
    """The services that a listener subscribes to. Equal scopes share encoded events."""

    __slots__ = ("key", "names", "namespace")

    def __init__(self, names: str, namespace: str) -> None:
        self.namespace = namespace
        wanted = frozenset(name for each in names.split(",") if (name := each.strip()))
        self.names = frozenset() if "*" in wanted else wanted
        """The subscribed service names. Empty means all."""
        self.key = (self.names, namespace)

    def covers(self, service: ServiceName) -> bool:
        return self.namespace in ("", service.namespace) and (
            not self.names or service.service in self.names
        )


class _Told:
    """A services event, encoded once for each distinct combination of scope and permissions."""

    def __init__(self, news: News) -> None:
        self.news = news
        self._encoded: dict[object, bytes] = {}

    def encoded(self, scope: _Scope, rights: Rights | None) -> bytes:
        """Returns the event filtered by scope and permissions, or empty bytes if nothing
        remains."""
        key = (scope.key, rights)
        found = self._encoded.get(key)
        if found is None:
            found = self._encoded[key] = self._encode(scope, rights)
        return found

    def _encode(self, scope: _Scope, rights: Rights | None) -> bytes:
        news = self.news

        def told(service: ServiceName) -> bool:
            return scope.covers(service) and may_read(rights, service)

        lines = [line.text for line in news.lines if told(line.name)]
        gone = [each._asdict() for each in news.gone if told(each)]
        if not (lines or gone or news.anew):
            return b""
        return (
            f'event: services\ndata: {{"revision":{news.revision},"anew":{json_text(news.anew)},'
            f'"services":[{",".join(lines)}],"gone":{json_text(gone)}}}\n'
        ).encode()


class _Listener:
    """One open stream."""

    def __init__(self, scope: _Scope | None, *, cluster: bool, marks: dict[str, int]) -> None:
        self.scope = scope
        self.cluster = cluster
        self.marks = marks
        """For each kind of event, the revision up to which everything has been sent."""
        self.waiting: deque[_Told | bytes] = deque()
        self.keys: deque[Told] = deque()
        self.room = asyncio.Event()
        """Set when the queue of key events has free capacity."""
        self.woken = asyncio.Event()
        self.written_at = asyncio.get_running_loop().time()
        self.ended = False

    def put(self, told: _Told | bytes) -> None:
        """Queues an event. A listener that falls too far behind is disconnected, and catches up
        when it reconnects."""
        if len(self.waiting) >= limits.LISTENER_NEWS_MAX:
            self.waiting.clear()
            self.end()
        else:
            self.waiting.append(told)
            self.woken.set()

    async def put_keys(self, told: Told) -> None:
        """Queues a key event, waiting while the queue is full."""
        while len(self.keys) >= limits.LISTENER_KEYS_MAX:
            self.room.clear()
            await self.room.wait()
        self.keys.append(told)
        self.woken.set()

    def end(self, *_: object) -> None:
        """Closes the stream."""
        self.ended = True
        self.woken.set()

    def take(self, rights: Rights | None) -> Iterator[bytes]:
        """Yields the queued events, filtered by the given permissions."""
        while self.keys:
            revision, event = self.keys.popleft()
            self.marks["keys"] = max(self.marks["keys"], revision)
            yield event
        self.room.set()
        while self.waiting:
            told = self.waiting.popleft()
            if isinstance(told, bytes):
                yield told
            elif self.scope is not None:
                self.marks["services"] = max(self.marks["services"], told.news.revision)
                yield told.encoded(self.scope, rights)


class Events:
    """Serves GET /events."""

    def __init__(self, surroundings: Surroundings, board: Board) -> None:
        self._surroundings = surroundings
        self._board = board
        self._listeners: dict[_Listener, None] = {}
        self._pump: asyncio.Task[None] | None = None
        self._stopped = False
        self._revision = 0
        """The revision up to which service changes have been broadcast."""
        self._cluster = b""
        """The latest cluster event."""

    def stop(self) -> None:
        """Closes all streams, so that their clients fail over to another member."""
        self._stopped = True
        for listener in self._listeners:
            listener.end()
        if self._pump is not None:
            self._pump.cancel()

    async def events(self, ask: Ask) -> web.StreamResponse:
        """Streams events until the client disconnects."""
        if ask.request.method == "HEAD":
            return web.Response(headers=_HEADERS)
        if self._stopped or len(self._listeners) >= limits.LISTENERS_MAX:
            why = "the member is shutting down" if self._stopped else "too many streams are open"
            raise Problem(
                HTTPStatus.SERVICE_UNAVAILABLE,
                "busy",
                f"cannot open an event stream: {why}",
                "Use another member.",
            )
        after = _after(ask)
        if after:
            await self._reach(after)
        services, keys, cluster = ask.has("services"), ask.has("keys"), ask.flag("cluster")
        if not (services or keys or cluster):
            services = cluster = True
        # The pump sends changes from this point on. Earlier ones are queued below.
        await self._tell_services()
        news = await self._board.news(after or self._revision)
        # A client with a later revision was connected to another cluster, or to this one before a
        # restore. Reset it; otherwise it would receive nothing until the revision caught up.
        is_elsewhere = after > news.revision
        begin = after if after and not is_elsewhere else news.revision
        followed = {"services": services, "keys": keys, "cluster": cluster}
        marks = {kind: begin for kind, wanted in followed.items() if wanted}
        scope = _Scope(ask.text("services"), ask.text("namespace")) if services else None
        listener = _Listener(scope, cluster=cluster, marks=marks)
        following = self._follow_keys(ask, listener) if keys else None
        self._listeners[listener] = None
        try:
            self._begin()
            if after:
                listener.put(_Told(news))
            if is_elsewhere and keys:
                listener.put(keys_anew(begin))
            if cluster:
                listener.put(self._cluster)
            return await self._tell(ask, listener)
        except ConnectionResetError:  # the client disconnected during a write
            return web.Response()
        finally:
            self._listeners.pop(listener, None)
            if following is not None:
                following.cancel()
                await asyncio.wait((following,))

    def _follow_keys(self, ask: Ask, listener: _Listener) -> asyncio.Task[None]:
        prefix = ask.key("keys")
        end = prefix_end(prefix) or b"\0"
        self._surroundings.node.users.permit_range(ASKER.get(), prefix or b"\0", end)
        following = asyncio.create_task(
            follow_keys(
                self._surroundings.calls,
                ask.caller,
                prefix,
                listener.marks["keys"],
                listener.put_keys,
                lambda: self._surroundings.node.revision,
            ),
            name="web UI key watch",
        )
        following.add_done_callback(_forget)
        following.add_done_callback(listener.end)
        return following

    async def _reach(self, revision: int) -> None:
        """Waits until this member has reached a revision that the client saw on another member."""
        catalog = self._surroundings.registry.catalog
        clock = asyncio.get_running_loop().time
        ends = clock() + limits.READY_WAIT_S
        # Poll, because any write advances the revision and no callback reports them all.
        while catalog.revision < revision and clock() < ends:  # noqa: ASYNC110
            await asyncio.sleep(limits.REACH_S)

    async def _tell(self, ask: Ask, listener: _Listener) -> web.StreamResponse:
        response = web.StreamResponse(headers=_HEADERS)
        await response.prepare(ask.request)
        await _write(ask, response, b"retry: 1000\nid: %d\n\n" % min(listener.marks.values()))
        callers = self._surroundings.callers
        while not listener.ended:
            listener.woken.clear()
            rights = None
            if callers.matter:
                try:  # this also keeps the token alive
                    rights = await callers.enter(ask.request, ask.token)
                except EtcdError as error:
                    detach(error)
                    break
                if rights is not None and not rights.somebody:
                    break  # authentication was enabled in the meantime
            parts = [
                b"%bid: %d\n\n" % (event, min(listener.marks.values()))
                for event in listener.take(rights)
                if event
            ]
            if parts:
                listener.written_at = asyncio.get_running_loop().time()
                await _write(ask, response, b"".join(parts))
            else:
                await listener.woken.wait()
        return response

    # ---- the pump --------------------------------------------------------------------------

    def _begin(self) -> None:
        """Starts the pump unless it is running."""
        if self._pump is None or self._pump.done():
            self._cluster = self._about_cluster()
            self._pump = asyncio.get_running_loop().create_task(self._go_on(), name="web UI events")
            self._pump.add_done_callback(self._ended)

    async def _go_on(self) -> None:
        """Broadcasts changes while there are listeners."""
        while self._listeners:
            try:
                async with asyncio.timeout(limits.CLUSTER_S):
                    await self._board.changed.wait()
            except TimeoutError:
                pass
            self._board.changed.clear()
            began = time.thread_time()
            await self._tell_services()
            self._tell_cluster()
            self._tell_that_it_lives()
            await asyncio.sleep(0)  # let the listeners write to their connections
            rest_s = limits.EVENTS_REST_TIMES * (time.thread_time() - began)
            await asyncio.sleep(min(max(rest_s, limits.EVENTS_PAUSE_S), limits.EVENTS_PAUSE_MAX_S))

    async def _tell_services(self) -> None:
        news = await self._board.news(self._revision)
        self._revision = news.revision
        if news.lines or news.gone or news.anew:
            told = _Told(news)
            for listener in self._listeners:
                if listener.scope is not None:
                    listener.put(told)

    def _tell_cluster(self) -> None:
        cluster = self._about_cluster()
        if cluster != self._cluster:
            self._cluster = cluster
            for listener in self._listeners:
                if listener.cluster:
                    listener.put(cluster)

    def _tell_that_it_lives(self) -> None:
        """Sends a keepalive comment and the current revision to idle listeners."""
        quiet_since = asyncio.get_running_loop().time() - limits.COMMENT_S
        nothing = _Told(News(self._revision, (), ()))
        for listener in self._listeners:
            if listener.written_at < quiet_since and not listener.waiting:
                listener.put(nothing)
                listener.put(_QUIET)

    def _ended(self, pump: asyncio.Task[None]) -> None:
        """Closes all streams if the pump failed, so that their clients reconnect."""
        if not pump.cancelled() and (error := pump.exception()) is not None:
            _LOG.error(
                "the web UI event stream failed; please report this as a bug", exc_info=error
            )
            for listener in self._listeners:
                listener.end()

    def _about_cluster(self) -> bytes:
        node = self._surroundings.node
        told: dict[str, Any] = {"cluster": standing(node), "alarms": alarms(node)}
        return f"event: cluster\ndata: {json_text(told)}\n".encode()


async def _write(ask: Ask, response: web.StreamResponse, data: bytes) -> None:
    """Writes to a client. Aborts the connection and raises ConnectionResetError if the client stops
    reading."""
    try:
        async with asyncio.timeout(limits.UNREAD_S):
            await response.write(data)
    except TimeoutError:
        if ask.request.transport is not None:
            ask.request.transport.abort()
        raise ConnectionResetError("write timed out") from None


def _forget(task: asyncio.Task[None]) -> None:
    """Discards the error of a rejected watch. The stream is closed, and the client gets the error
    when it reconnects."""
    if not task.cancelled() and isinstance(error := task.exception(), EtcdError):
        detach(error)


def _after(ask: Ask) -> int:
    """Returns the last revision that the client has seen, or 0 for a new client."""
    text = ask.request.headers.get("Last-Event-ID", "").strip()
    if not text:
        return ask.number("after")
    revision = whole_number(text)
    if revision is None:
        refuse(f"invalid Last-Event-ID {text!r:.60}: expected a revision")
    return revision
