"""The agent's HTTP API: serves `/v1/agent/` from the local state, and forwards everything else.

The members decide what a token may do. A request has the client's token or the default token, and
never the agent's own credentials.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial
from hashlib import sha256
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import quote, unquote, urlencode

from kvstore import __version__
from kvstore.base.bounded_cache import BoundedCache
from kvstore.base.memory import MEMORY, Reservation
from kvstore.base.network.origins import READ_METHODS
from kvstore.errors import EtcdError
from kvstore.extensions.consul import agent as member_api
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.catalog.rows import Row, check_row, worst, worst_of
from kvstore.extensions.consul.checks.states import CheckState
from kvstore.extensions.consul.cluster import CONSUL_VERSION, DEBUG_CONFIG
from kvstore.extensions.consul.config_files.services import embedded_checks
from kvstore.extensions.consul.events import index_of
from kvstore.extensions.consul.http.body_fields import (
    AGENT_CHECK,
    read,
)
from kvstore.extensions.consul.http.filtering import AGENT_SERVICES, CHECKS, Pattern, PatternError
from kvstore.extensions.consul.http.forwarding import REQUEST_HEADERS, relay_response
from kvstore.extensions.consul.http.request import ConsulRequest
from kvstore.extensions.consul.http.response import (
    EMPTY,
    ConsulResult,
    error_response,
    respond,
    to_api_error,
)
from kvstore.extensions.consul.http.row_filter import filter_of
from kvstore.extensions.consul.local_agent.members import (
    AGENT_HEADER,
    REGISTRATION,
    Credential,
    MemberRequest,
    Members,
    NoMemberError,
    Resource,
    protected,
)
from kvstore.extensions.consul.local_agent.state import (
    Deferred,
    LocalCheck,
    LocalService,
    LocalState,
    maintenance_id,
)
from kvstore.extensions.consul.local_agent.sync import CatalogSync
from kvstore.frontends.http.api_base import ApiError
from kvstore.frontends.http.bodies import BodyTooLargeError
from kvstore.frontends.http.http_api import HttpApi
from kvstore.frontends.http.request import Request
from kvstore.frontends.http.response import Response
from kvstore.frontends.http.time_slicing import time_sliced

_IDEMPOTENT: Final = ("/v1/session/renew/", "/v1/session/destroy/")
_FORWARDED_AGENT_PATHS: Final = ("/v1/agent/members", "/v1/agent/version")


def _digest(value: object) -> str:
    return sha256(ascii(value).encode()).hexdigest()[:32]


class LocalApi(HttpApi):
    """Handles the requests of --listen-consul."""

    def __init__(
        self,
        state: LocalState,
        sync: CatalogSync,
        members: Members,
        reload: Callable[[], None],
    ) -> None:
        super().__init__()
        self._state, self._sync, self._members, self._reload_files = state, sync, members, reload
        self._decisions = state.decisions
        self._event_matches: BoundedCache[str, bool] = BoundedCache(2 * limits.EVENTS_MAX)
        self._indexes: BoundedCache[int, bool] = BoundedCache(limits.RELAYED_INDEXES_MAX)
        self._routes: dict[str, tuple[str, Callable[[ConsulRequest], Awaitable[ConsulResult]]]] = {
            "self": ("GET", self._self),
            "reload": ("PUT", self._reload),
            "maintenance": ("PUT", partial(self._set_maintenance, "node")),
            "services": ("GET", self._services),
            "service/register": ("PUT", self._register),
            "service/deregister/": ("PUT", self._deregister),
            "service/maintenance/": ("PUT", partial(self._set_maintenance, "service")),
            "service/": ("GET", self._service),
            "checks": ("GET", self._checks),
            "check/register": ("PUT", self._add_check),
            "check/deregister/": ("PUT", self._remove_check),
            "check/pass/": ("PUT", partial(self._update_check, "passing")),
            "check/warn/": ("PUT", partial(self._update_check, "warning")),
            "check/fail/": ("PUT", partial(self._update_check, "critical")),
            "check/update/": ("PUT", partial(self._update_check, "")),
            "health/service/id/": ("GET", self._health_by_id),
            "health/service/name/": ("GET", self._health_by_name),
        }
        """The first match applies. A final slash is followed by a name."""

    def _error_response(self, _request: Request, error: Exception) -> Response | None:
        if isinstance(error, EtcdError):
            error = to_api_error(error)
        elif isinstance(error, BodyTooLargeError):
            error = ApiError(
                HTTPStatus.REQUEST_ENTITY_TOO_LARGE, f"Request body too large: {error}"
            )
        elif isinstance(error, ValueError):
            error = ApiError(HTTPStatus.BAD_REQUEST, str(error))
        return error_response(error) if isinstance(error, ApiError) else None

    async def _respond(self, request: Request) -> Response:
        if AGENT_HEADER in request.headers:
            raise ApiError(
                HTTPStatus.LOOP_DETECTED, "this is an agent; set --consul-endpoints to members"
            )
        await self._sync.require_admission()
        raw, mark, query = request.line.target.partition("?")
        if "//" in raw:
            location = re.sub("/{2,}", "/", raw) + mark + query
            return Response(status=HTTPStatus.TEMPORARY_REDIRECT, headers={"Location": location})
        req, path = ConsulRequest(request, ""), unquote(raw)
        req.token = req.token.strip(" ") or self._sync.tokens.default
        if not req.token.isprintable():
            raise ApiError(HTTPStatus.FORBIDDEN, "ACL not found")
        if path == "/v1/event/list" and request.method == "GET":
            return await self._response(req, await self._list_events(req))
        if not path.startswith("/v1/agent/") or path in _FORWARDED_AGENT_PATHS:
            return await self._forward(req, path)
        path = path.removeprefix("/v1/agent/")
        for route, (method, handler) in self._routes.items():
            if path == route or (route.endswith("/") and path.startswith(route)):
                if request.method != method:
                    text = f"method {request.method} not allowed"
                    raise ApiError(HTTPStatus.METHOD_NOT_ALLOWED, text, {"Allow": method})
                req.name = path.removeprefix(route)
                return await self._response(req, await handler(req))
        raise ApiError(HTTPStatus.NOT_FOUND, "Invalid URL path: not a recognized HTTP API endpoint")

    async def _response(self, req: ConsulRequest, result: ConsulResult) -> Response:
        return await respond(req, result, denies=self._state.has_acls)

    async def _forward(self, req: ConsulRequest, path: str) -> Response:
        request, node = req.request, self._sync.node.name
        is_snapshot = path == "/v1/snapshot"
        body = await req.body(
            limits.SNAPSHOT_ARCHIVE_BYTES_MAX if is_snapshot else limits.BODY_BYTES_MAX
        )
        if path == "/v1/session/create":
            fields = await req.object() if body.strip() not in (b"", b"null") else {}
            fields = {name.lower(): value for name, value in fields.items()}
            body = json.dumps({**fields, "node": fields.get("node") or node}).encode()
            await self._require_node()
        headers = {name: text for name in REQUEST_HEADERS if (text := request.headers.get(name))}
        forwarded = MemberRequest(
            request.method,
            re.sub(r"(?<=[?&]near=)_agent(?=&|$)", quote(node, safe=""), await self._target(req)),
            req.token,
            headers,
            body,
            is_idempotent=request.method in READ_METHODS or path.startswith(_IDEMPOTENT),
            wait_s=req.requested_wait_s() if req.index else 0.0,
            timeout_s=limits.WAIT_MAX_S if is_snapshot else limits.RESPONSE_TIMEOUT_S,
        )
        reservation = Reservation(MEMORY.requests)
        try:
            reservation.resize(len(body))  # it is kept for a retry
            async with self._members.send(forwarded) as connection:
                response = await relay_response(request, connection)
                if index := response.header("X-Consul-Index"):
                    self._indexes.put(hash((request.path, index)), True)
                return response
        finally:
            reservation.release()

    async def _target(self, req: ConsulRequest) -> str:
        """Returns the path and query to forward, without an index that this process has not
        relayed. That may be Consul's, and then does not tell which changes the client has seen."""
        if not req.index or self._indexes.get(hash((req.request.path, str(req.index)))):
            return req.request.line.target
        await asyncio.sleep(min(req.requested_wait_s(), limits.UNKNOWN_INDEX_WAIT_S))
        return re.sub(r"(?<=[?&]index=)\d+", "0", req.request.line.target)

    async def _require_node(self) -> None:
        """Waits for the node's registration, without which a session would outlive the agent."""
        if not self._sync.has_joined:
            await self._sync.flush()
        if not self._sync.has_joined:
            raise ApiError(HTTPStatus.INTERNAL_SERVER_ERROR, "Missing node registration")

    # ---- events ----------------------------------------------------------------------------

    async def _list_events(self, req: ConsulRequest) -> ConsulResult:
        """Lists the events for this host. An event for another host wakes no blocking query."""
        names = ("name", "stale", "max_stale")
        query = urlencode({each: req.text(each) for each in names if req.has(each)})
        events, index = await self._events(req.token, query, "0")
        with suppress(TimeoutError):
            async with asyncio.timeout(req.wait_s):
                while index_of(events) == req.index:
                    events, index = await self._events(req.token, query, index)
        return ConsulResult(events, index_of(events))

    async def watch_events(self) -> None:
        """Applies the filters of each event when it is fired, as Consul does, until canceled."""
        index = "0"
        while True:
            try:
                _, index = await self._events(self._sync.tokens.agent, "", index)
            except ApiError:  # then the filters apply when a client first lists the event
                await asyncio.sleep(limits.SYNC_INTERVAL_MAX_S)

    async def _events(self, token: Credential, query: str, index: str) -> tuple[list[Row], str]:
        """Returns this host's events and the members' index, once that differs from `index`."""
        wait_s = 0.0 if index == "0" else limits.WAIT_DEFAULT_S
        path = f"event/list?index={index}&{query}"
        events, index = await self._members.call("GET", path, token, wait_s=wait_s)
        return [each async for each in time_sliced(events) if self._is_for_host(each)], index

    def _is_for_host(self, event: Row) -> bool:
        """The first result stays, because a list that changes makes clients repeat old events."""
        if self._event_matches.get(event["ID"]) is None:
            matches = False
            with suppress(PatternError):
                node, service, tag = (
                    Pattern(event[f"{each}Filter"]).search for each in ("Node", "Service", "Tag")
                )
                has_service = not (event["ServiceFilter"] or event["TagFilter"]) or any(
                    service(id_) and (not event["TagFilter"] or any(map(tag, each.row["Tags"])))
                    for id_, each in self._state.services.items()
                )
                matches = has_service and node(self._sync.node.name)
            self._event_matches.put(event["ID"], matches)
        return bool(self._event_matches.get(event["ID"]))

    # ---- authorization ---------------------------------------------------------------------

    async def _allowed(
        self, token: str, access: str, resources: Iterable[Resource]
    ) -> tuple[set[Resource], bool]:
        """Returns the resources to which a token has this access, and whether a member has just
        confirmed that. While none responds, their last decisions apply."""
        client, has_acls = _digest(token), self._state.has_acls
        keys = {each: f"{access} {client} {_digest(protected(each))}" for each in resources}
        is_known = not has_acls or None not in map(self._decisions.get, keys.values())
        wait_s = limits.RETRY_S if self._members.are_down else limits.SYNC_WAIT_S
        try:
            async with asyncio.timeout(wait_s if is_known else None):
                allowed = await self._members.authorize(token, access, keys)
        except NoMemberError, TimeoutError:
            if not is_known:
                raise
            return {each for each in keys if not has_acls or self._decisions.get(keys[each])}, False
        except ApiError as error:
            for key in self._decisions.list_keys() if error.status == HTTPStatus.FORBIDDEN else ():
                if client in key:
                    self._decisions.drop(key)
            raise
        for each, key in keys.items() if self._state.has_acls else ():
            self._decisions.put(key, each in allowed)
        return allowed, True

    async def refresh_decisions(self) -> None:
        """Keeps the permissions of the services' tokens known for an outage, until canceled."""
        while True:
            needs: dict[str, set[Resource]] = {}
            for id_, each in self._state.services.items() if self._state.has_acls else ():
                token = each.fields["Token"] or self._sync.tokens.default
                needs.setdefault(token, set()).add(self._owner(id_))
            for token, resources in needs.items():
                with suppress(ApiError):
                    await self._allowed(token, "write", resources)
            await asyncio.sleep(limits.SYNC_INTERVAL_MAX_S)

    async def _require(
        self, req: ConsulRequest, access: str, needed: Callable[[], Collection[Resource]]
    ) -> bool:
        """Raises unless the client has access to all that is `needed`, which can change while the
        members decide. The caller must not wait before it acts. Returns whether a member has
        confirmed the access."""
        allowed: set[Resource] = set()
        is_confirmed = True
        while missing := set(needed()) - allowed:
            granted, is_current = await self._allowed(req.token, access, missing)
            allowed |= granted
            is_confirmed &= is_current
            for kind, name in map(protected, missing - allowed):
                raise ApiError(
                    HTTPStatus.FORBIDDEN,
                    f"Permission denied: token lacks permission '{kind}:{access}' on \"{name}\"",
                )
        return is_confirmed

    def _owner(self, service_id: str) -> Resource:
        """Returns the resource of a service, or of the node for ""."""
        if not service_id:
            return "node", self._sync.node.name
        if service_id not in self._state.services:
            raise member_api.unknown_service(service_id)
        return "service", self._state.services[service_id].row["Service"]

    def _previous_owners(self, checks: Iterable[LocalCheck]) -> list[Resource]:
        return [
            self._owner(old.service_id)
            for each in checks
            if (old := self._state.checks.get(each.id))
        ]

    def _check(self, id_: str) -> LocalCheck:
        if id_ not in self._state.checks:
            raise member_api.unknown_check(id_)
        return self._state.checks[id_]

    # ---- writes ----------------------------------------------------------------------------

    def _stored_token(self, req: ConsulRequest) -> str:
        """The default token is not stored, so that it can be replaced."""
        return "" if req.token == self._sync.tokens.default else req.token

    def _new_check(self, fields: Row) -> LocalCheck:
        check = LocalCheck(fields)
        if check.definition.kind == "script" and not self._state.allows_scripts:
            raise ApiError(
                HTTPStatus.INTERNAL_SERVER_ERROR,
                "Scripts are disabled on this agent from remote calls; define the check in a file, "
                "or start the agent with --enable-script-checks",
            )
        return check

    async def _change(
        self,
        req: ConsulRequest,
        needed: Callable[[], Collection[Resource]],
        apply: Callable[[], None],
    ) -> ConsulResult:
        """Authorizes, applies and saves a change of definitions. It is deferred if no member
        responds, or if earlier changes are, so that undoing one of those leaves it in place."""
        state = self._state
        is_deferred = not await self._require(req, "write", needed) or bool(state.deferred)
        if len(state.deferred) >= limits.DEFERRED_MAX:
            raise NoMemberError(f"{len(state.deferred)} changes are already waiting for a member")
        before, needs = state.definitions(), sorted(set(needed()))
        apply()
        after = state.definitions()
        for key in [each for each in before | after if before.get(each) is not after.get(each)]:
            if removal := state.removed.get(key):
                tokens = self._stored_token(req), *removal.tokens
                state.removed[key] = removal._replace(tokens=tokens)
            if is_deferred:
                state.deferred.append(Deferred(key, before.get(key), req.token, needs))
            else:
                state.replaying.pop(key, None)
        return await self._commit()

    async def _commit(self) -> ConsulResult:
        self._state.is_provisional = False
        if problem := await self._state.try_save():
            raise ApiError(
                HTTPStatus.INTERNAL_SERVER_ERROR, f"{problem}; a restart would undo this change"
            )
        if not self._members.are_down:
            await self._sync.flush()
        return EMPTY

    async def _register(self, req: ConsulRequest) -> ConsulResult:
        body = member_api.read_service(await req.object())
        body["Token"] = self._stored_token(req)
        sidecar = body.get("Connect", {}).pop("SidecarService", None)
        id_, state = body["ID"], self._state
        embedded = [
            each for each in (body.pop("Check", {}), *body.pop("Checks", ())) if any(each.values())
        ]
        service, checks = (
            LocalService(body),
            [*map(self._new_check, embedded_checks(body, embedded))],
        )

        def needed() -> list[Resource]:
            previous = [self._owner(id_)] if id_ in state.services else []
            return [(REGISTRATION, body["Name"]), *previous, *self._previous_owners(checks)]

        def apply() -> None:
            replaced = state.checks_of(id_) if replaces_checks else ()
            state.update([service], checks, without_checks=[each.id for each in replaced])

        replaces_checks = req.flag("replace-existing-checks")
        result = await self._change(req, needed, apply)
        return result if sidecar is None else member_api.SIDECAR_IGNORED

    async def _deregister(self, req: ConsulRequest) -> ConsulResult:
        return await self._change(
            req,
            lambda: [self._owner(req.require_name("service ID"))],
            partial(self._state.update, without_services=[req.name]),
        )

    async def _set_maintenance(self, subject: str, req: ConsulRequest) -> ConsulResult:
        reason = member_api.maintenance_reason(req, subject)
        id_ = maintenance_id(req.require_name("service ID") if subject == "service" else "")

        def apply() -> None:
            if reason is None:
                self._state.update(without_checks=[id_])
            elif id_ not in self._state.checks:  # Consul keeps the first reason
                fields = {"CheckID": id_, "ServiceID": req.name, "Maintenance": reason}
                self._state.update(checks=[LocalCheck(fields | {"Token": self._stored_token(req)})])

        return await self._change(req, lambda: [self._owner(req.name)], apply)

    async def _add_check(self, req: ConsulRequest) -> ConsulResult:
        body = {"ServiceID": "", **read(AGENT_CHECK, await req.object())}
        if not body.get("Name"):
            raise ValueError("Missing check name")
        body.update(CheckID=body.get("ID") or body["Name"], Token=self._stored_token(req))
        check = self._new_check(body)
        return await self._change(
            req,
            lambda: [self._owner(check.service_id), *self._previous_owners([check])],
            partial(self._state.update, checks=[check]),
        )

    async def _remove_check(self, req: ConsulRequest) -> ConsulResult:
        return await self._change(
            req,
            lambda: [self._owner(self._check(req.name).service_id)],
            partial(self._state.update, without_checks=[req.name]),
        )

    async def _update_check(self, status: str, req: ConsulRequest) -> ConsulResult:
        status, output = await member_api.read_result(status, req)
        await self._require(req, "write", lambda: [self._owner(self._check(req.name).service_id)])
        check = self._check(req.name)
        if check.definition.kind != "ttl":
            raise ApiError(
                HTTPStatus.INTERNAL_SERVER_ERROR,
                f'CheckID "{check.id}" does not have associated TTL',
            )
        before = check.status
        self._state.update_ttl(check, status, output)
        return EMPTY if status == before else await self._commit()

    async def _reload(self, req: ConsulRequest) -> ConsulResult:
        if not await self._require(req, "write", lambda: [("agent", self._sync.node.name)]):
            raise NoMemberError("no member can authorize the reload; send SIGHUP instead")
        try:
            self._reload_files()
        except (ValueError, OSError) as error:
            raise ApiError(
                HTTPStatus.INTERNAL_SERVER_ERROR, f"Failed to reload configs: {error}"
            ) from None
        return await self._commit()

    # ---- reads -----------------------------------------------------------------------------

    def _service_row(self, id_: str) -> Row:
        return {**self._state.services[id_].row, "Datacenter": self._sync.datacenter}

    def _check_row(self, check: LocalCheck) -> Row:
        row = check_row(
            CheckState(check.definition, check.status, check.output), self._sync.node.name, (0, 0)
        )
        if service := self._state.services.get(check.service_id):
            row.update(
                ServiceID=check.service_id,
                ServiceName=service.row["Service"],
                ServiceTags=service.row["Tags"],
            )
        return row

    async def _list(
        self, req: ConsulRequest, schema: Any, rows: Sequence[tuple[str, Resource, Row]]
    ) -> ConsulResult:
        predicate = await filter_of(req, schema)
        allowed, _ = await self._allowed(req.token, "read", [owner for _, owner, _ in rows])
        return ConsulResult(
            {
                id_: row
                async for id_, owner, row in time_sliced(rows)
                if owner in allowed and (predicate is None or await predicate.accepts(row))
            }
        )

    async def _services(self, req: ConsulRequest) -> ConsulResult:
        rows = [
            (id_, self._owner(id_), self._service_row(id_)) for id_ in sorted(self._state.services)
        ]
        return await self._list(req, AGENT_SERVICES, rows)

    async def _checks(self, req: ConsulRequest) -> ConsulResult:
        checks = sorted(self._state.checks.items())
        rows = [(id_, self._owner(each.service_id), self._check_row(each)) for id_, each in checks]
        return await self._list(req, CHECKS, rows)

    async def _service(self, req: ConsulRequest) -> ConsulResult:
        """Returns a service. With `?hash`, blocks until its definition changes."""
        id_, state = req.require_name("service ID"), self._state
        with suppress(TimeoutError):
            async with asyncio.timeout(req.wait_s):
                while id_ in state.services and member_api.content_hash(
                    state.services[id_].row
                ) == req.text("hash"):
                    await state.changed.wait()
        await self._require(req, "read", lambda: [self._owner(id_)])
        digest = member_api.content_hash(state.services[id_].row)
        return ConsulResult(
            {**self._service_row(id_), "ContentHash": digest},
            headers={"X-Consul-Contenthash": digest},
        )

    def _health(self, id_: str) -> Row:
        own, of_node = ([*map(self._check_row, self._state.checks_of(each))] for each in (id_, ""))
        return {
            "AggregatedStatus": worst_of(own + of_node),
            "Service": self._service_row(id_),
            "Checks": own + of_node,
        }

    async def _health_by_id(self, req: ConsulRequest) -> ConsulResult:
        if req.require_name("serviceID") not in self._state.services:
            row: Row = {"AggregatedStatus": "critical", "Service": None, "Checks": None}
            return member_api.health_response(req, f"ServiceId {req.name} not found", row)
        await self._require(req, "read", lambda: [self._owner(req.name)])
        row = self._health(req.name)
        return member_api.health_response(req, row["AggregatedStatus"], row)

    async def _health_by_name(self, req: ConsulRequest) -> ConsulResult:
        service = "service", req.require_name("service Name")
        await self._require(req, "read", lambda: [service])
        rows = [self._health(id_) for id_ in self._state.services if self._owner(id_) == service]
        status = worst(row["AggregatedStatus"] for row in rows)
        return member_api.health_response(
            req, status if rows else f"ServiceName {req.name} Not Found", rows
        )

    async def _self(self, req: ConsulRequest) -> ConsulResult:
        await self._require(req, "read", lambda: [("agent", self._sync.node.name)])
        await self._require_node()
        node, datacenter = self._sync.node, self._sync.datacenter
        tags = {
            "role": "node",
            "dc": datacenter,
            "id": node.id,
            "build": f"{CONSUL_VERSION}:kvstore",
        }
        return ConsulResult(
            {
                "Config": {
                    "Datacenter": datacenter,
                    "PrimaryDatacenter": datacenter,
                    "NodeName": node.name,
                    "NodeID": node.id,
                    "Revision": f"kvstore {__version__}",
                    "Server": False,
                    "Version": CONSUL_VERSION,
                },
                "DebugConfig": DEBUG_CONFIG,
                "Coord": None,
                "Member": {
                    "Name": node.name,
                    "Addr": node.address,
                    "Port": 0,
                    "Tags": tags,
                    "Status": 1,
                },
                "Stats": {"consul": {"server": "false"}},
                "Meta": node.meta or {},
            }
        )
