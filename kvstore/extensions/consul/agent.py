"""Handlers for `/v1/agent/`: services, checks and maintenance mode of the client's local agent.

These serve clients without a `local_agent`. Each is assigned an implicit node whose name and
address are the client's IP address.
"""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from hashlib import sha256
from http import HTTPStatus
from typing import Any, Final

from kvstore.api.context import ExtensionContext
from kvstore.base.parsing.go_values import BadValueError, parse_bool
from kvstore.extensions.consul.acl.access import (
    Authorizer,
    is_service_visible,
    is_visible,
    rules_of,
)
from kvstore.extensions.consul.catalog.lookups import ServiceReader, by_id, rows_of
from kvstore.extensions.consul.catalog.nodes import ALIVE, ConsulNode
from kvstore.extensions.consul.catalog.registration import Registrar
from kvstore.extensions.consul.catalog.rows import (
    agent_service,
    node_checks,
    service_checks,
    worst,
    worst_of,
)
from kvstore.extensions.consul.catalog.view import topic_of
from kvstore.extensions.consul.checks.definitions import (
    STATUSES,
    parse_agent_check,
    parse_service_checks,
)
from kvstore.extensions.consul.http.body_fields import (
    AGENT_CHECK,
    AGENT_SERVICE,
    CHECK_UPDATE,
    read,
)
from kvstore.extensions.consul.http.filtering import AGENT_SERVICES, CHECKS
from kvstore.extensions.consul.http.request import ConsulRequest, agent_of
from kvstore.extensions.consul.http.response import (
    DENIED,
    EMPTY,
    ConsulResult,
    Handler,
    bytes_of,
    json_body,
)
from kvstore.extensions.consul.http.row_filter import filter_of
from kvstore.extensions.consul.model.services import instance_of, service_name_of
from kvstore.frontends.http.api_base import ApiError
from kvstore.frontends.http.response import NO_HEADERS
from kvstore.frontends.http.time_slicing import time_sliced
from kvstore.frontends.http.wait import Wait
from kvstore.model.addresses import is_wildcard
from kvstore.model.limits import WEIGHT_MAX
from kvstore.registry.catalog_entries import CatalogEntry

_LOG = logging.getLogger(__name__)

_META_KEY: Final = re.compile(r"[A-Za-z0-9_-]+")
_DEFAULT_REASON: Final = (
    "Maintenance mode is enabled for this {}, but no reason was provided. This is a default "
    "message."
)
SIDECAR_UNSUPPORTED: Final = (
    "Connect.SidecarService is ignored: Consul Connect sidecars are not supported; use `kvstore "
    "agent run --mesh` to run a sidecar"
)
SIDECAR_IGNORED: Final = ConsulResult(
    body=b"", content_type=EMPTY.content_type, headers={"Warning": f'299 - "{SIDECAR_UNSUPPORTED}"'}
)
"""The response to a successful registration that has requested a sidecar."""


def unknown_service(service_id: str) -> ApiError:
    return ApiError(
        HTTPStatus.NOT_FOUND,
        f'Unknown service ID "{service_id}". '
        "Ensure that the service ID is passed, not the service name.",
    )


def unknown_check(check_id: str) -> ApiError:
    return ApiError(
        HTTPStatus.NOT_FOUND,
        f'Unknown check ID "{check_id}". Ensure that the check ID is passed, not the check name.',
    )


def check_meta(meta: dict[str, str], owner: str) -> None:
    """Raises `ApiError` for metadata keys that Consul also rejects."""
    for key, value in meta.items():
        if not _META_KEY.fullmatch(key):
            raise ApiError(
                HTTPStatus.BAD_REQUEST,
                f"Invalid {owner} Meta: Couldn't load metadata pair ('{key}', '{value}'): "
                "Key contains invalid characters",
            )


class AgentWrites:
    """Write endpoints of `/v1/agent/`."""

    def __init__(self, context: ExtensionContext, registrar: Registrar) -> None:
        self._member = context.member
        self._registrar = registrar
        self.routes: Mapping[tuple[str, str], Handler] = {
            ("PUT", "agent/service/register"): self._register,
            ("PUT", "agent/service/deregister/"): self._deregister,
            ("PUT", "agent/service/maintenance/"): self._set_maintenance,
            ("PUT", "agent/maintenance"): self._set_node_maintenance,
            ("PUT", "agent/check/register"): self._add_check,
            ("PUT", "agent/check/deregister/"): self._remove_check,
            ("PUT", "agent/check/pass/"): partial(self._update_check, "passing"),
            ("PUT", "agent/check/warn/"): partial(self._update_check, "warning"),
            ("PUT", "agent/check/fail/"): partial(self._update_check, "critical"),
            ("PUT", "agent/check/update/"): partial(self._update_check, ""),
        }

    def _node(self, req: ConsulRequest) -> str:
        return agent_of(req, self._member)

    # ---- services --------------------------------------------------------------------------

    async def _register(self, req: ConsulRequest) -> ConsulResult:
        node, replace_checks = self._node(req), req.flag("replace-existing-checks")
        body = read_service(await req.object())
        service_id, name = body["ID"], body["Name"]
        sidecar = body.get("Connect", {}).pop("SidecarService", None)
        check_requests = parse_service_checks(body, service_id, name)
        requested = instance_of(body, node)
        register = partial(
            self._registrar.register, requested, check_requests, replace_checks=replace_checks
        )
        with self._registrar.keeping_alive(node, (service_id,)):
            await self._registrar.on_current_state(register, requested, check_requests)
        if sidecar is None:
            return EMPTY
        _LOG.warning(
            "registered Consul service %s without a sidecar: %s", name, SIDECAR_UNSUPPORTED
        )
        return SIDECAR_IGNORED

    async def _deregister(self, req: ConsulRequest) -> ConsulResult:
        if not await self._registrar.deregister(self._node(req), req.name):
            raise unknown_service(req.name)
        return EMPTY

    async def _set_maintenance(self, req: ConsulRequest) -> ConsulResult:
        reason = maintenance_reason(req, "service")
        req.require_name("service ID")
        if not await self._registrar.set_maintenance(self._node(req), req.name, reason):
            raise unknown_service(req.name)
        return EMPTY

    async def _set_node_maintenance(self, req: ConsulRequest) -> ConsulResult:
        await self._registrar.set_node_maintenance(self._node(req), maintenance_reason(req, "node"))
        return EMPTY

    # ---- checks ----------------------------------------------------------------------------

    async def _add_check(self, req: ConsulRequest) -> ConsulResult:
        body = read(AGENT_CHECK, await req.object())
        check_request = parse_agent_check(body)
        service_id = body.get("ServiceID", "")
        if check_request.probe is not None and not service_id:
            raise ApiError(
                HTTPStatus.BAD_REQUEST,
                "Invalid check: the cluster runs only service checks; set ServiceID or use a TTL "
                "check",
            )
        node = self._node(req)
        with self._registrar.keeping_alive(node, (service_id,), (check_request.definition.id,)):
            await self._registrar.catch_up()
            self._registrar.require_check(node, check_request.definition.id)
            added = await self._registrar.add_check(node, service_id, check_request)
        if not added:
            raise ApiError(HTTPStatus.NOT_FOUND, f'ServiceID "{service_id}" does not exist')
        return EMPTY

    async def _remove_check(self, req: ConsulRequest) -> ConsulResult:
        if not await self._registrar.remove_check(self._node(req), req.name):
            raise unknown_check(req.name)
        return EMPTY

    async def _update_check(self, status: str, req: ConsulRequest) -> ConsulResult:
        status, output = await read_result(status, req)
        if not await self._registrar.update_check(self._node(req), req.name, status, output):
            raise unknown_check(req.name)
        return EMPTY


def read_service(raw: Mapping[str, Any]) -> dict[str, Any]:
    """Parses the body of a registration, and adds the `ID` and `Service`. Raises `ApiError`."""
    body = read(AGENT_SERVICE, raw)
    if not body.get("Name"):
        raise ApiError(HTTPStatus.BAD_REQUEST, "Missing service name")
    if is_wildcard(body.get("Address") or ""):
        raise ApiError(HTTPStatus.BAD_REQUEST, "Invalid service address")
    check_meta(body.get("Meta", {}), "Service")
    check_weights(body)
    return {**body, "ID": body.get("ID") or body["Name"], "Service": body["Name"]}


async def read_result(status: str, req: ConsulRequest) -> tuple[str, str]:
    """Returns the status and output of a check update. Without a `status`, the body has them."""
    if status:
        return status, req.text("note")
    body = read(CHECK_UPDATE, await req.object())
    if (status := body.get("Status", "")) not in STATUSES:
        raise ApiError(HTTPStatus.BAD_REQUEST, f"Invalid check status: '{status}'")
    return status, body.get("Output", "")


def check_weights(body: dict[str, Any]) -> None:
    weights = body.get("Weights")
    if not weights:
        return
    if max(weights.values()) > WEIGHT_MAX:
        raise ApiError(
            HTTPStatus.BAD_REQUEST,
            f"Invalid Weights: DNS Weight must be between 0 and {WEIGHT_MAX}",
        )
    if weights.setdefault("Passing", 1) < 1:
        raise ApiError(HTTPStatus.BAD_REQUEST, "Invalid Weights: Passing must be greater than 0")
    if weights.setdefault("Warning", 0) < 0:
        raise ApiError(
            HTTPStatus.BAD_REQUEST, "Invalid Weights: Warning must be greater or equal than 0"
        )


def maintenance_reason(req: ConsulRequest, subject: str) -> str | None:
    """Returns the reason for enabling maintenance mode, or None to disable it."""
    text = req.text("enable")
    if not text:
        raise ApiError(HTTPStatus.BAD_REQUEST, "Missing value for enable")
    try:
        enable = parse_bool(text)
    except BadValueError:
        raise ApiError(HTTPStatus.BAD_REQUEST, f'Invalid value for enable: "{text}"') from None
    return (req.text("reason") or _DEFAULT_REASON.format(subject)) if enable else None


# ---- reads ---------------------------------------------------------------------------------------


_CODES: Final[Mapping[str, int]] = {
    "passing": HTTPStatus.OK,
    "warning": HTTPStatus.TOO_MANY_REQUESTS,
    "critical": HTTPStatus.SERVICE_UNAVAILABLE,
    "maintenance": HTTPStatus.SERVICE_UNAVAILABLE,
}


class AgentReads:
    """Read endpoints of `/v1/agent/`."""

    def __init__(self, context: ExtensionContext, reader: ServiceReader) -> None:
        self._member = context.member
        self._view = reader.view
        self._reader = reader
        self._authorizer = Authorizer(context)
        self.routes: Mapping[tuple[str, str], Handler] = {
            ("GET", "agent/services"): partial(self._cached, self._services),
            ("GET", "agent/service/"): self._service,
            ("GET", "agent/checks"): partial(self._cached, self._checks),
            ("GET", "agent/health/service/id/"): self._health_by_id,
            ("GET", "agent/health/service/name/"): self._health_by_name,
        }

    def _agent(self, req: ConsulRequest) -> ConsulNode:
        return self._view.node_or_default(agent_of(req, self._member))

    async def _cached(
        self, build: Callable[[ConsulRequest], Awaitable[Any]], req: ConsulRequest
    ) -> ConsulResult:
        """Returns a list of what is on the client's node, which is built once per change."""
        await self._reader.ready(req)
        node, pretty = agent_of(req, self._member), req.has("pretty")
        key = build, node, req.text("filter"), pretty, rules_of(req.permissions) or req.permissions

        async def render() -> tuple[bytes, int]:
            return (body := json_body(await build(req), pretty=pretty)), len(body)

        cache, depends_on = self._reader.by_node, self._reader.node_dependencies(node)
        body = cache.get(key) or await cache.load(
            key, depends_on, render, self._reader.node_bytes(node)
        )
        return ConsulResult(body=body)

    async def _services(self, req: ConsulRequest) -> dict[str, Any]:
        predicate = await filter_of(req, AGENT_SERVICES)
        found = self._reader.on_node(req, self._agent(req).name)
        datacenter = self._member.datacenter
        rows = await rows_of(
            found, lambda entry: agent_service(entry.valid_instance, datacenter), predicate
        )
        return by_id(rows, "ID", "Service")

    async def _checks(self, req: ConsulRequest) -> dict[str, Any]:
        predicate = await filter_of(req, CHECKS)
        node = self._agent(req)
        rows = _own_checks(node) if is_visible(req.permissions, "node", node.name) else []
        async for entry in time_sliced(self._reader.on_node(req, node.name)):
            rows += service_checks(entry, node.name)
        return by_id(await rows_of(rows, dict, predicate), "CheckID", "ServiceName")

    # ---- single service ------------------------------------------------------------------

    async def _service(self, req: ConsulRequest) -> ConsulResult | Wait:
        """Returns a service. With `?hash`, blocks until its definition changes."""
        await self._reader.ready(req)
        node = self._agent(req)
        entry = self._view.find(node.name, req.name)
        if entry is None:
            raise ApiError(HTTPStatus.NOT_FOUND, f"unknown service ID: {req.name}")
        if not is_service_visible(req.permissions, entry.valid_instance):
            raise ApiError(HTTPStatus.FORBIDDEN, DENIED)
        row = agent_service(entry.valid_instance, self._member.datacenter)
        row["ContentHash"] = content_hash(row)
        if row["ContentHash"] != req.text("hash") or not req.request.may_wait:
            return ConsulResult(row, headers={"X-Consul-Contenthash": row["ContentHash"]})
        change_index, topic = self._view.change_index, topic_of("node", node.name)
        return req.wait(partial(change_index.subscribe, topic, change_index.index(topic)))

    async def _health_by_id(self, req: ConsulRequest) -> ConsulResult:
        await self._reader.ready(req)
        node = self._agent(req)
        entry = self._view.find(node.name, req.name)
        if entry is not None:
            self._authorizer.check("service", service_name_of(entry.valid_instance))
        if entry is None or not is_service_visible(req.permissions, entry.valid_instance):
            empty_result = {"AggregatedStatus": "critical", "Service": None, "Checks": None}
            return health_response(req, f"ServiceId {req.name} not found", empty_result)
        row = self._health(entry, node)
        return health_response(req, row["AggregatedStatus"], row)

    async def _health_by_name(self, req: ConsulRequest) -> ConsulResult:
        await self._reader.ready(req)
        node = self._agent(req)
        self._authorizer.check("service", req.name)
        rows = [
            self._health(entry, node)
            for entry in self._reader.on_node(req, node.name)
            if service_name_of(entry.valid_instance) == req.name
        ]
        if not rows:
            return health_response(req, f"ServiceName {req.name} Not Found", [])
        return health_response(req, worst(row["AggregatedStatus"] for row in rows), rows)

    def _health(self, entry: CatalogEntry, node: ConsulNode) -> dict[str, Any]:
        checks = [*_own_checks(node), *service_checks(entry, node.name)]
        return {
            "AggregatedStatus": worst_of(checks),
            "Service": agent_service(entry.valid_instance, self._member.datacenter),
            "Checks": checks,
        }


def _own_checks(node: ConsulNode) -> list[dict[str, Any]]:
    """Returns the node's checks without `serfHealth`, which agent endpoints omit."""
    return [check for check in node_checks(node) if node.external or check["CheckID"] != ALIVE]


def health_response(req: ConsulRequest, text: str, value: Any) -> ConsulResult:
    """Builds a health response as text or JSON. A `text` that is not a status yields a 404."""
    status = _CODES.get(text, HTTPStatus.NOT_FOUND)
    headers = {"X-Consul-Reason": text} if text in _CODES else NO_HEADERS
    if req.text("format") == "text":
        return ConsulResult(
            body=bytes_of(text), status=status, content_type="text/plain", headers=headers
        )
    return ConsulResult(value, status=status, headers=headers)


def content_hash(row: dict[str, Any]) -> str:
    """Returns a stable hash of a service definition."""
    return sha256(json.dumps(row, sort_keys=True).encode()).hexdigest()[:16]
