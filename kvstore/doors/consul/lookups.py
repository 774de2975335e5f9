"""Answers questions about services: at once or when there is news, and once for all who ask the
same.

A client that sends an index waits until there is another one. When an answer changes, all clients
that wait for it ask the same question. So the answer is made and written for the first of them, and
kept for the others. Long lists are made between other work.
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
"""Makes an answer: a list, an object, or None."""
_OF_THE_CALL: Final = frozenset(
    ("index", "wait", "token", "stale", "consistent", "cached", "dc", "max_stale")
)
"""These parameters do not change the answer."""


Chosen = tuple[Entry, Node]


def service_asked_for(ask: Ask) -> ServiceName:
    """Returns the service that the path names. Raises Refusal."""
    ask.named("service name")
    # Nobody can register such a name by accident, but somebody may ask for it.
    label = "" if ask.name.endswith("/") else label_of(ask.name)
    return ServiceName(DEFAULT_NAMESPACE, label)


async def rows_of(
    found: Iterable[T], row: Callable[[T], Row], test: Test | None = None
) -> list[Row]:
    """Makes a row for each, in several turns of the loop. Rows that do not pass the test are left
    out."""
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


# ---- answers ---------------------------------------------------------------------------------


async def written(value: Any, *, pretty: bool) -> Packed:
    """Writes an answer as JSON. A list is written piece by piece."""
    if not isinstance(value, list) or not value:
        return Packed(json_body(value, pretty=pretty))
    pieces = []
    async for each in in_turns(value):
        text = json_text(each, pretty=pretty)
        # JSON never has a line end within a text.
        pieces.append(text.replace("\n", "\n    ") if pretty else text)
    if pretty:
        joined = ",\n    ".join(pieces)
        return Packed(bytes_of(f"[\n    {joined}\n]\n"))
    return Packed(bytes_of(f"[{','.join(pieces)}]"))


class _Made(NamedTuple):
    """An answer that is being made, or was made."""

    version: int
    """The version of the view from which it was made."""
    task: asyncio.Task[Packed]


class Reader:
    """Finds instances, and answers questions about them, for all paths that are about services."""

    def __init__(self, surroundings: Surroundings, view: View) -> None:
        self._surroundings = surroundings
        self.datacenter = surroundings.datacenter
        self.view = view
        self._made: dict[Any, _Made] = {}

    # ---- what a question is about ----------------------------------------------------------

    async def of_service(self, ask: Ask, service: ServiceName) -> list[Chosen]:
        """Returns the instances of a service with their nodes. Those nearby come first."""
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
        """Returns the node of an instance."""
        name = node_of(entry.known)
        return self.view.node(name) or Node(name, name)

    @staticmethod
    def has_tags(entry: Entry, tags: frozenset[str]) -> bool:
        """Whether an instance has all these tags, which are in lower case. The case of its own tags
        does not matter."""
        return not tags or tags <= {tag.lower() for tag in service_of(entry.known)["Tags"]}

    @staticmethod
    def has_meta(ask: Ask, node: Node) -> bool:
        """Whether a node has what `?node-meta=key:value` asks for."""
        meta = node.meta or {}
        for pair in ask.texts("node-meta"):
            key, _, value = pair.partition(":")
            if meta.get(key) != value:
                return False
        return True

    async def nodes(self, ask: Ask) -> list[Node]:
        """Returns the nodes that the client may know of."""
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

    # ---- answers ---------------------------------------------------------------------------

    async def ready(self, ask: Ask) -> None:
        """Returns when the view is as new as the client wants it."""
        if ask.has("consistent"):
            await self._surroundings.registry.catalog.catch_up()
        await self.view.settle()

    async def answer(self, ask: Ask, topic: Topic, make: Make) -> Answer:
        """Returns the answer of this topic. If the client knows it already, this waits for another
        one, or until the client's time is over."""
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
        """Forgets an answer that is a refusal or too large."""
        failed = task.cancelled() or task.exception() is not None
        large = not failed and len(task.result().plain) > limits.ANSWER_KEPT_BYTES_MAX
        if (failed or large) and self._made.get(key) is made:
            del self._made[key]


Selecting = Reader
"""What finds instances had a class of its own before."""
