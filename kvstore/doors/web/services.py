"""Read-only registry endpoints: services, instances and their history."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from typing import Any

from aiohttp import web

from kvstore.base.values import BadValueError, parse_moment
from kvstore.doors.http.surroundings import Surroundings
from kvstore.doors.web import limits, shapes
from kvstore.doors.web.board import Board, Line
from kvstore.doors.web.request import Ask, Group, permit, refuse
from kvstore.doors.web.response import TEXT_HEADERS, json_list, json_text, respond, respond_json
from kvstore.model.names import InstanceName, ServiceName
from kvstore.registry.catalog import Entry
from kvstore.registry.errors import no_instance
from kvstore.registry.explanations import Facts, explain
from kvstore.registry.rights import may_read
from kvstore.registry.selection import EVERYTHING, HEALTHY, Selection

__all__ = ("Past", "Services", "host_port")


class Services(Group):
    """Serves the current state of services."""

    def __init__(self, surroundings: Surroundings, board: Board) -> None:
        super().__init__(surroundings)
        self._board = board

    async def services(self, ask: Ask) -> web.StreamResponse:
        """GET /services"""
        namespace, after = ask.text("namespace"), ask.text("after")
        if namespace:
            await self._registry.must_know(namespace)
        lines = await self._board.lines()
        revision = self._board.revision
        rights = self._callers.rights()
        found = lines
        if namespace:
            found = [line for line in found if line.name.namespace == namespace]
        if rights is not None:
            found = [line for line in found if may_read(rights, line.name)]
        words = set(ask.text("filter").lower().split())
        if len(words) > limits.FILTER_WORDS_MAX:
            refuse(f"filter has {len(words)} words; the maximum is {limits.FILTER_WORDS_MAX}")
        for word in words:
            found = [line for line in found if word in line.words]
        most = ask.number("limit")
        shown = list(islice((line for line in found if line.place > after), most + 1))
        rest = shown[most - 1].place if len(shown) > most > 0 else ""
        return _listed(revision, len(found), shown[:most], rest)

    async def service(self, ask: Ask) -> web.StreamResponse:
        """GET /services/{service}"""
        name = ask.service()
        permit(self._callers, name)
        answer = await self._registry.instances(name, EVERYTHING)
        line = await self._board.line(name)
        permit(self._callers, name)
        if line is None:
            raise no_instance(InstanceName(*name, "")) from None
        note = self._registry.catalog.guards.get(name)
        facts = Facts(
            self._registry.has_leader, None, None if note is None else note.told, answer.standby
        )
        after = ask.text("after")
        entries = [each for each in answer.entries if each.name.id > after]
        most = ask.number("limit")
        shown = await json_list(entries[:most], lambda entry: _explained(entry, facts))
        rest = entries[most - 1].name.id if len(entries) > most > 0 else ""
        return respond_json(
            f'{{"revision":{answer.revision},"summary":{line.text},'
            f'"instances":{shown},"next":{json_text(rest)}}}'.encode()
        )

    async def instance(self, ask: Ask) -> web.StreamResponse:
        """GET /services/{service}/instances/{id}"""
        name = ask.instance()
        permit(self._callers, name.of)
        found = await self._registry.explain(name)
        permit(self._callers, name.of)
        entry = found.entry
        is_one = entry is not None and entry.instance is not None
        return respond(
            {
                "revision": self._registry.catalog.revision,
                "instance": {**shapes.entry(entry), "routable": found.routable}
                if entry is not None and is_one
                else None,
                **shapes.explanation(found),
                "recent": [shapes.past(each) for each in found.recent],
            }
        )

    async def find(self, ask: Ask) -> web.StreamResponse:
        """GET /find/{service}"""
        name = ask.service()
        permit(self._callers, name)
        tags = tuple(sorted({tag for each in ask.text("tags").split(",") if (tag := each.strip())}))
        selection = Selection(tags=tags, version=ask.text("version"), prefer_zone=ask.text("zone"))
        answer = await self._registry.instances(name, selection)
        permit(self._callers, name)
        if ask.text("as") == "text":
            lines = [host_port(each.known.address, each.known.port) for each in answer.entries]
            return web.Response(text="".join(f"{line}\n" for line in lines), headers=TEXT_HEADERS)
        shown = await json_list(answer.entries, shapes.entry)
        return respond_json(f'{{"revision":{answer.revision},"instances":{shown}}}'.encode())


def host_port(address: str, port: int) -> str:
    """Formats an address as `10.0.0.1:8080` or `[::1]:8080`, or returns it unchanged if there is no
    port."""
    host = f"[{address}]" if ":" in address else address
    return f"{host}:{port}" if port else address


def _explained(entry: Entry, facts: Facts) -> dict[str, Any]:
    found = explain(entry.name, entry, (), facts, HEALTHY)
    return {**shapes.entry(entry), "routable": found.routable, "why": shapes.explanation(found)}


def _listed(revision: int, total: int, lines: Sequence[Line], rest: str) -> web.Response:
    """Returns the service list response, assembled from already serialized rows."""
    texts = ",".join([line.text for line in lines])
    return respond_json(
        f'{{"revision":{revision},"total":{total},"services":[{texts}],'
        f'"next":{json_text(rest)}}}'.encode()
    )


# ---- history -------------------------------------------------------------------------------------


class Past(Group):
    """Serves the service history retained by this member."""

    async def history(self, ask: Ask) -> web.StreamResponse:
        """GET /services/{service}/history"""
        service = ask.service()
        permit(self._callers, service)
        if ask.text("at"):
            if ask.text("since") or ask.text("until"):
                refuse("at cannot be combined with since or until")
            return await self._then(service, self._time(ask, "at"))
        since = until = 0
        if ask.text("since"):
            since = await self._registry.history.revision_at(self._time(ask, "since"))
        if ask.text("until"):
            until = await self._registry.history.revision_at(self._time(ask, "until"))
            if not until:
                told = {"revision": self._node.revision, "events": [], "more": False}
                return respond({**told, "kept_since": await self._kept_since()})
        most = ask.number("limit")
        found = await self._registry.history.since(
            service,
            revision=since + 1 if since else 0,
            until=until + 1 if until else None,
            limit=most + 1,
            newest_first=True,
        )
        permit(self._callers, service)
        shown = await json_list(reversed(found[:most]), shapes.past)
        return respond_json(
            f'{{"revision":{self._node.revision},"events":{shown},'
            f'"more":{json_text(len(found) > most)},'
            f'"kept_since":{json_text(await self._kept_since())}}}'.encode()
        )

    async def _kept_since(self) -> str:
        """Returns the time of the oldest history that this member retains."""
        oldest = await self._registry.history.oldest()
        return "" if oldest is None else shapes.moment(oldest[1])

    async def _then(self, service: ServiceName, time_ms: int) -> web.StreamResponse:
        """Returns a service's instances as they were at the given time."""
        past = await self._registry.history.at(service, time_ms=time_ms)
        permit(self._callers, service)
        known = [each.instance for each in past.instances if each.instance is not None]
        unknown = [each.name.id for each in past.instances if each.instance is None]
        shown = await json_list(known, shapes.instance)
        return respond_json(
            f'{{"revision":{past.revision},"time":{json_text(shapes.moment(past.time_ms))},'
            f'"instances":{shown},"unknown":{json_text(unknown)}}}'.encode()
        )

    def _time(self, ask: Ask, name: str) -> int:
        text = ask.text(name).strip()
        try:
            # An unescaped plus in a UTC offset is decoded as a space.
            told = text.replace(" ", "+") if "T" in text.upper() else text
            return parse_moment(told, self._node.wall_ms())
        except (BadValueError, OverflowError) as error:
            refuse(f"{name}: {error}")
