"""Read-only registry endpoints: services, instances and their history."""

from __future__ import annotations

from bisect import bisect_right
from typing import Any

from kvstore.api.context import ExtensionContext
from kvstore.base.parsing.go_values import BadValueError, parse_timestamp
from kvstore.base.result_meter import reserve_for_task
from kvstore.base.timestamps import format_time
from kvstore.extensions.ui import limits, representations
from kvstore.extensions.ui.request import ApiRequest, HandlerGroup, permit, reject
from kvstore.extensions.ui.response import TEXT_HEADERS, json_list, json_text, respond, respond_json
from kvstore.extensions.ui.service_list import ServiceList
from kvstore.frontends.grpc.in_process import InProcessCalls
from kvstore.frontends.http.response import Dependencies, Response
from kvstore.model.fields import InstanceName, ServiceName
from kvstore.registry.catalog_entries import CatalogEntry
from kvstore.registry.errors import no_instance
from kvstore.registry.explanations import ExplainContext, explain
from kvstore.registry.limits import RESPONSE_COPIES
from kvstore.registry.lookups import LookupResult
from kvstore.registry.selection import EVERYTHING, HEALTHY, Selection
from kvstore.registry.visibility import service_filter


class ServiceHandlers(HandlerGroup):
    """Serves the current state of services."""

    def __init__(
        self, context: ExtensionContext, calls: InProcessCalls, service_list: ServiceList
    ) -> None:
        super().__init__(context, calls)
        self._service_list = service_list
        self._as_json = self._registry.cached_lookups("http", _instances_json)
        self._as_text = self._registry.cached_lookups("http", _addresses_text)

    async def services(self, req: ApiRequest) -> Response:
        """GET /services"""
        namespace, after = req.text("namespace"), req.text("after")
        if namespace:
            service_filter(self._access.current_permissions(), namespace)  # raises if unreadable
            await self._registry.require_known_namespace(namespace)
        matches = await self._service_list.rows(self._access.current_permissions)
        revision = self._service_list.revision
        if namespace:
            matches = [line for line in matches if line.name.namespace == namespace]
        words = set(req.text("filter").lower().split())
        if len(words) > limits.FILTER_WORDS_MAX:
            reject(f"filter has {len(words)} words; the maximum is {limits.FILTER_WORDS_MAX}")
        for word in words:
            matches = [line for line in matches if word in line.words]
        limit = req.number("limit")
        first = bisect_right(matches, after, key=lambda line: line.cursor)
        page = matches[first : first + limit + 1]
        next_cursor = page[limit - 1].cursor if len(page) > limit > 0 else ""
        dependencies = self._unchanged_since(revision)
        serialized = ",".join([line.text for line in page[:limit]])
        return respond_json(
            f'{{"revision":{revision},"total":{len(matches)},"services":[{serialized}],'
            f'"next":{json_text(next_cursor)}}}'.encode(),
            dependencies=dependencies,
        )

    async def service(self, req: ApiRequest) -> Response:
        """GET /services/{service}"""
        name = req.service()
        permit(self._access, name)
        await reserve_for_task(RESPONSE_COPIES * self._registry.size_of(name))
        result = await self._registry.look_up(name, EVERYTHING)
        line = await self._service_list.row(name)
        permit(self._access, name)
        if line is None:
            raise no_instance(InstanceName(*name, "")) from None
        note = self._registry.self_preservation.get(name)
        state = ExplainContext(
            self._member.leader_id != 0, None, None if note is None else note.fields, result.standby
        )
        dependencies = self._unchanged_since(result.revision)
        after = req.text("after")
        entries = [each for each in result.entries if each.name.id > after]
        limit = req.number("limit")
        serialized = await json_list(entries[:limit], lambda entry: _explained(entry, state))
        next_cursor = entries[limit - 1].name.id if len(entries) > limit > 0 else ""
        return respond_json(
            f'{{"revision":{result.revision},"summary":{line.text},'
            f'"instances":{serialized},"next":{json_text(next_cursor)}}}'.encode(),
            dependencies=dependencies,
        )

    async def instance(self, req: ApiRequest) -> Response:
        """GET /services/{service}/instances/{id}"""
        name = req.instance()
        permit(self._access, name.of)
        explanation = await self._registry.explain(name)
        permit(self._access, name.of)
        entry = explanation.entry
        return respond(
            {
                "revision": self._registry.revision,
                "instance": {**representations.entry(entry), "routable": explanation.routable}
                if entry is not None and entry.instance is not None
                else None,
                **representations.explanation(explanation),
                "recent": [representations.history_event(each) for each in explanation.recent],
            }
        )

    async def find(self, req: ApiRequest) -> Response:
        """GET /find/{service}"""
        name = req.service()
        permit(self._access, name)
        tags = tuple(sorted({tag for each in req.text("tags").split(",") if (tag := each.strip())}))
        selection = Selection(tags=tags, version=req.text("version"), prefer_zone=req.text("zone"))
        if req.text("as") == "text":
            found = await self._as_text.get(name, selection)
            permit(self._access, name)
            dependencies = Dependencies(found.is_current)
            return Response(found.data, headers=TEXT_HEADERS, dependencies=dependencies)
        found = await self._as_json.get(name, selection)
        await reserve_for_task(len(found.data))
        permit(self._access, name)
        registry, revision, is_current = self._registry, found.revision, found.is_current
        return respond_json(
            b'{"revision":%d,"instances":%b}' % (revision, found.data),
            dependencies=Dependencies(lambda: registry.revision == revision and is_current()),
        )

    def _unchanged_since(self, revision: int) -> Dependencies | None:
        """Lets the server cache a response until the store changes or the leader is lost."""
        registry, member = self._registry, self._member
        if not member.leader_id:
            return None
        return Dependencies(lambda: registry.revision == revision and member.leader_id != 0)


async def _instances_json(result: LookupResult) -> bytes:
    return (await json_list(result.entries, representations.entry)).encode()


async def _addresses_text(result: LookupResult) -> bytes:
    instances = [entry.valid_instance for entry in result.entries]
    return "".join(f"{host_port(each.address, each.port)}\n" for each in instances).encode()


def host_port(address: str, port: int) -> str:
    """Formats an address as `10.0.0.1:8080` or `[::1]:8080`, or returns it unchanged if there is no
    port."""
    host = f"[{address}]" if ":" in address else address
    return f"{host}:{port}" if port else address


def _explained(entry: CatalogEntry, state: ExplainContext) -> dict[str, Any]:
    explanation = explain(entry.name, entry, (), state, HEALTHY)
    return {
        **representations.entry(entry),
        "routable": explanation.routable,
        "why": representations.explanation(explanation),
    }


# ---- history -------------------------------------------------------------------------------------


class HistoryHandlers(HandlerGroup):
    """Serves the service history retained by this member."""

    async def history(self, req: ApiRequest) -> Response:
        """GET /services/{service}/history"""
        service = req.service()
        permit(self._access, service)
        if req.text("at"):
            if req.text("since") or req.text("until"):
                reject("at cannot be combined with since or until")
            return await self._instances_at(service, self._time(req, "at"))
        since = until = 0
        if req.text("since"):
            since = await self._registry.revision_at(self._time(req, "since"))
        if req.text("until"):
            until = await self._registry.revision_at(self._time(req, "until"))
            if not until:
                body = {"revision": self._store.revision, "events": [], "more": False}
                return respond({**body, "kept_since": await self._oldest_time()})
        limit = req.number("limit")
        events = await self._registry.events(
            service,
            revision=since + 1 if since else 0,
            until=until + 1 if until else None,
            limit=limit + 1,
            newest_first=True,
        )
        permit(self._access, service)
        serialized = await json_list(reversed(events[:limit]), representations.history_event)
        return respond_json(
            f'{{"revision":{self._store.revision},"events":{serialized},'
            f'"more":{json_text(len(events) > limit)},'
            f'"kept_since":{json_text(await self._oldest_time())}}}'.encode()
        )

    async def _oldest_time(self) -> str:
        """Returns the time of the oldest history that this member retains."""
        oldest = await self._registry.oldest_event()
        return "" if oldest is None else format_time(oldest[1])

    async def _instances_at(self, service: ServiceName, time_ms: int) -> Response:
        """Returns a service's instances as they were at the given time."""
        past = await self._registry.service_at(service, time_ms)
        permit(self._access, service)
        instances = [each.instance for each in past.instances if each.instance is not None]
        unknown = [each.name.id for each in past.instances if each.instance is None]
        serialized = await json_list(instances, representations.instance)
        return respond_json(
            f'{{"revision":{past.revision},"time":{json_text(format_time(past.time_ms))},'
            f'"instances":{serialized},"unknown":{json_text(unknown)}}}'.encode()
        )

    def _time(self, req: ApiRequest, name: str) -> int:
        text = req.text(name).strip()
        try:
            # An unescaped plus in a UTC offset is decoded as a space.
            normalized = text.replace(" ", "+") if "T" in text.upper() else text
            return parse_timestamp(normalized, self._member.wall_ms())
        except (BadValueError, OverflowError) as error:
            reject(f"{name}: {error}")
