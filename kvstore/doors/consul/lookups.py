"""Service lookups, with blocking queries and a shared response cache.

A request with an index blocks until the index advances. A change wakes many identical requests
together, so the response is built and serialized for the first and cached for the rest. Building a
long list yields to the event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final, NamedTuple, TypeVar

from kvstore.doors.consul import limits
from kvstore.doors.consul.filtering import Test
from kvstore.doors.consul.news import Topic
from kvstore.doors.consul.nodes import Node
from kvstore.doors.consul.request import Ask, agent_of
from kvstore.doors.consul.response import Answer, Packed, bytes_of, json_body, json_text
from kvstore.doors.consul.view import View
from kvstore.doors.http.surroundings import Surroundings
from kvstore.doors.http.turns import in_turns
from kvstore.model.consul import node_of, service_of
from kvstore.model.names import DEFAULT_NAMESPACE, ServiceName
from kvstore.model.routability import standby_rule
from kvstore.model.written import label_of
from kvstore.registry.catalog import Entry
from kvstore.registry.rights import may_read

__all__ = (
    "Chosen",
    "Reader",
    "Selecting",
    "routable_rows",
    "rows_of",
    "service_asked_for",
    "written",
)

T = TypeVar("T")
Row = dict[str, Any]
Make = Callable[[], Awaitable[Any]]
"""Builds a response value: a list, an object or None."""
_OF_THE_CALL: Final = frozenset(
    ("index", "wait", "token", "stale", "consistent", "cached", "dc", "max_stale")
)
"""Query parameters that do not affect the response body."""


Chosen = tuple[Entry, Node]


def service_asked_for(ask: Ask) -> ServiceName:
    """Returns the service named in the request path. Raises `Refusal`."""
    ask.named("service name")
    # A name with a trailing slash can be queried, but is unlikely to be registered.
    label = "" if ask.name.endswith("/") else label_of(ask.name)
    return ServiceName(DEFAULT_NAMESPACE, label)


async def rows_of(
    found: Iterable[T], row: Callable[[T], Row], test: Test | None = None
) -> list[Row]:
    """Builds a row for each item and returns those that pass `test`. Yields to the event loop
    periodically."""
    rows = []
    async for each in in_turns(found):
        made = row(each)
        if test is None or test(made):
            rows.append(made)
    return rows


async def routable_rows(
    found: Iterable[Chosen], row: Callable[[Chosen], Row], test: Test
) -> list[Row]:
    """Like `rows_of` for a test that accepts only healthy instances; omits those on standby."""
    healthy = []
    async for each in in_turns(found):
        made = row(each)
        if test(made):
            healthy.append((each[0].known, made))
    rule = standby_rule([instance for instance, _ in healthy])
    return [made for instance, made in healthy if not rule.excludes(instance)]


# ---- responses -----------------------------------------------------------------------------------


async def written(value: Any, *, pretty: bool) -> Packed:
    """Serializes a response as JSON, yielding to the event loop between the items of a list."""
    if not isinstance(value, list) or not value:
        return Packed(json_body(value, pretty=pretty))
    pieces = []
    async for each in in_turns(value):
        text = json_text(each, pretty=pretty)
        # Safe because JSON strings never contain a literal newline.
        pieces.append(text.replace("\n", "\n    ") if pretty else text)
    if pretty:
        joined = ",\n    ".join(pieces)
        return Packed(bytes_of(f"[\n    {joined}\n]\n"))
    return Packed(bytes_of(f"[{','.join(pieces)}]"))


class _Made(NamedTuple):
    """A cached response, which may still be being built."""

    version: int
    """The version of the view that it was built from."""
    task: asyncio.Task[Packed]


class Reader:
    """Instance lookup and response caching shared by all service endpoints."""

    def __init__(self, surroundings: Surroundings, view: View) -> None:
        self._surroundings = surroundings
        self.datacenter = surroundings.datacenter
        self.view = view
        self._made: dict[Any, _Made] = {}

    # ---- lookups -------------------------------------------------------------------------

    async def of_service(self, ask: Ask, service: ServiceName) -> list[Chosen]:
        """Returns a service's matching instances with their nodes, those on the `?near` node
        first."""
        known = self._surroundings.registry.catalog.service(service)
        if known is None or not may_read(ask.rights, service):
            return []
        tags = frozenset(tag.lower() for tag in ask.texts("tag") if tag)
        chosen = []
        async for _, entry in in_turns(sorted(known.entries.items())):
            if entry.instance is None or not self.has_tags(entry, tags):
                continue
            node = self.node_of(entry)
            if self.has_meta(ask, node):
                chosen.append((entry, node))
        near = ask.text("near")
        if near:
            near = agent_of(ask, self._surroundings) if near == "_agent" else near
            chosen.sort(key=lambda each: each[1].name != near)
        return chosen

    def node_of(self, entry: Entry) -> Node:
        name = node_of(entry.known)
        return self.view.node(name) or Node(name, name)

    @staticmethod
    def has_tags(entry: Entry, tags: frozenset[str]) -> bool:
        """Returns whether an instance has all of the lowercase `tags`, ignoring the case of its
        own."""
        return not tags or tags <= {tag.lower() for tag in service_of(entry.known)["Tags"]}

    @staticmethod
    def has_meta(ask: Ask, node: Node) -> bool:
        """Returns whether a node matches every `?node-meta=key:value` parameter."""
        meta = node.meta or {}
        for pair in ask.texts("node-meta"):
            key, _, value = pair.partition(":")
            if meta.get(key) != value:
                return False
        return True

    async def nodes(self, ask: Ask) -> list[Node]:
        """Returns the matching nodes that are visible to the client."""
        found = []
        async for name in in_turns(self.view.node_names()):
            node = self.view.node(name)
            if node is None or not self.has_meta(ask, node):
                continue
            if ask.rights is None or self.on_node(ask, name):
                found.append(node)
        return found

    def on_node(self, ask: Ask, name: str) -> list[Entry]:
        """Returns the services of a node that the client may read."""
        entries = self.view.on_node(name)
        return [entry for entry in entries if may_read(ask.rights, entry.name.of)]

    # ---- responses -----------------------------------------------------------------------

    async def ready(self, ask: Ask) -> None:
        """Waits until the view satisfies the request's consistency mode."""
        if ask.has("consistent"):
            await self._surroundings.registry.catalog.catch_up()
        await self.view.settle()

    async def answer(self, ask: Ask, topic: Topic, make: Make) -> Answer:
        """Returns the response for a topic. If the client's index is current, blocks until a change
        or the timeout."""
        await self.ready(ask)
        news = self.view.news
        if ask.index and news.index(topic) <= ask.index:
            await news.wait(topic, ask.index, ask.wait_s)
            await self.view.settle()
            ask.rights = self._surroundings.callers.rights()
        index = news.index(topic)
        query = ask.request.query
        key = (
            ask.request.path,
            ask.rights,
            ask.client if ask.text("near") else "",
            *((name, text) for name, text in query.items() if name not in _OF_THE_CALL),
        )
        made = self._made.get(key)
        if made is None or made.version != self.view.version:
            made = self._begin(key, make, pretty=ask.has("pretty"))
        return Answer(body=await asyncio.shield(made.task), index=index)

    def _begin(self, key: Any, make: Make, *, pretty: bool) -> _Made:
        async def go() -> Packed:
            return await written(await make(), pretty=pretty)

        task = asyncio.get_running_loop().create_task(go(), name="consul answer")
        self._made.pop(key, None)
        made = self._made[key] = _Made(self.view.version, task)
        task.add_done_callback(lambda done: self._ended(key, made, done))
        while len(self._made) > limits.ANSWERS_KEPT:
            del self._made[next(iter(self._made))]
        return made

    def _ended(self, key: Any, made: _Made, task: asyncio.Task[Packed]) -> None:
        """Evicts a response that failed or is too large to cache."""
        failed = task.cancelled() or task.exception() is not None
        large = not failed and len(task.result().plain) > limits.ANSWER_KEPT_BYTES_MAX
        if (failed or large) and self._made.get(key) is made:
            del self._made[key]


Selecting = Reader
"""Alias for backward compatibility."""
