"""Handlers for `/v1/catalog/`: listing services and nodes, and direct catalog registration."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from http import HTTPStatus
from typing import Any, Final

from kvstore.base.audit_notes import note_kind
from kvstore.extensions.consul.acl.access import is_visible, rules_of
from kvstore.extensions.consul.catalog.lookups import (
    EVERYTHING,
    ServiceReader,
    by_id,
    joined,
    rows_of,
)
from kvstore.extensions.consul.catalog.nodes import (
    ALIVE,
    SECRET_HEADER,
    ConsulNode,
    NameReservedError,
    agent_heartbeat,
    agent_id,
)
from kvstore.extensions.consul.catalog.operations import catalog_service
from kvstore.extensions.consul.catalog.registration import Registrar, write_or_shorten
from kvstore.extensions.consul.catalog.rows import node_row, node_service, service_row
from kvstore.extensions.consul.catalog.service_rows import json_item
from kvstore.extensions.consul.catalog.view import NODES, SERVICES, topic_of
from kvstore.extensions.consul.checks.definitions import CheckRequest, parse_catalog_check
from kvstore.extensions.consul.checks.states import OUTPUT_TOO_LARGE, has_result
from kvstore.extensions.consul.http import filtering
from kvstore.extensions.consul.http.body_fields import (
    CATALOG_DEREGISTRATION,
    CATALOG_REGISTRATION,
    read,
)
from kvstore.extensions.consul.http.forwarding import WrongDatacenterError
from kvstore.extensions.consul.http.request import ConsulRequest
from kvstore.extensions.consul.http.response import ConsulResult, Handler, SharedBody, server_error
from kvstore.extensions.consul.http.row_filter import filter_of
from kvstore.extensions.consul.model.instance_data import is_agent_managed
from kvstore.extensions.consul.model.services import instance_of, tags_of
from kvstore.frontends.http.api_base import ApiError
from kvstore.frontends.http.time_slicing import TimeSlice, time_sliced
from kvstore.frontends.http.wait import Wait
from kvstore.model.addresses import is_wildcard, wildcard_message
from kvstore.model.fields import DEFAULT_NAMESPACE, ServiceName
from kvstore.model.instances import Instance
from kvstore.model.names import ValidationError
from kvstore.registry.authorization import may_read

_TRUE: Final = ConsulResult(True)


class CatalogEndpoints:
    """Endpoints under `/v1/catalog/`."""

    def __init__(self, reader: ServiceReader, registrar: Registrar) -> None:
        self._datacenter = reader.datacenter
        self._view = reader.view
        self._reader = reader
        self._registrar = registrar
        self.routes: Mapping[tuple[str, str], Handler] = {
            ("PUT", "catalog/register"): self._register,
            ("PUT", "catalog/deregister"): self._deregister,
            ("GET", "catalog/services"): self._services,
            ("GET", "catalog/service/"): self._service,
            ("GET", "catalog/nodes"): self._nodes,
            ("GET", "catalog/node/"): partial(self._node, False),
            ("GET", "catalog/node-services/"): partial(self._node, True),
        }

    # ---- reads ---------------------------------------------------------------------------

    async def _services(self, req: ConsulRequest) -> ConsulResult | Wait:
        """Lists service names with their tags. With `filter` or `node-meta`, only matching
        instances contribute names and tags."""
        predicate = await filter_of(req, filtering.SERVICE_NAMES)
        filtered = predicate is not None or req.has("node-meta")

        async def build() -> dict[str, list[str]]:
            found = {}
            async for label, name, tags in time_sliced(self._view.services()):
                if req.permissions is None and not filtered:
                    found[name] = tags
                    continue
                service = ServiceName(DEFAULT_NAMESPACE, label)
                to_user, spellings = may_read(req.permissions, service), self._view.spellings(label)
                names = [
                    each
                    for each in spellings
                    if is_visible(req.permissions, "service", each, to_user=to_user)
                ]
                if not names:
                    continue
                if names != spellings:
                    visible = self._reader.visible_instances(req, service)
                    name, tags = (
                        names[0],
                        sorted({tag for each in visible for tag in tags_of(each)}),
                    )
                if filtered:
                    # As in Consul, a list of service names needs no permission on nodes.
                    entries = await self._reader.of_service(req, service, on_hidden_nodes=True)
                    rows = await rows_of(
                        entries, lambda each: service_row(*each, self._datacenter), predicate
                    )
                    if not rows:
                        continue
                    tags = sorted({tag for row in rows for tag in row["ServiceTags"]})
                found[name] = tags
            return found

        return await self._reader.blocking_query(
            req,
            SERVICES,
            build,
            lambda: EVERYTHING if filtered or rules_of(req.permissions) else (SERVICES,),
        )

    async def _service(self, req: ConsulRequest) -> ConsulResult | Wait:
        predicate = await filter_of(req, filtering.CATALOG_SERVICE)
        return await self._reader.service_query(req, "catalog", predicate)

    async def _nodes(self, req: ConsulRequest) -> ConsulResult | Wait:
        predicate = await filter_of(req, filtering.NODES)

        async def build() -> SharedBody:
            pretty, parts, time_slice = req.has("pretty"), [], TimeSlice()
            cached = {} if pretty else self._view.node_rows
            for name in await self._reader.node_names(req):
                if (part := cached.get(name)) is None or predicate is not None:
                    if time_slice.expired:
                        await time_slice.yield_to_loop()
                    if (node := self._view.node(name)) is None:
                        continue
                    row = node_row(node, self._datacenter)
                    if predicate is not None and not await predicate.accepts(row):
                        continue
                    part = cached[name] = json_item(row, pretty=pretty)
                parts.append(part)
            return await joined(parts, pretty=pretty)

        return await self._reader.blocking_query(
            req,
            NODES,
            build,
            lambda: (NODES,) if req.permissions is None or req.permissions.rules else EVERYTHING,
        )

    async def _node(self, as_list: bool, req: ConsulRequest) -> ConsulResult | Wait:
        """Returns a node with its services, in a list or by ID, if the client may read it."""

        async def build() -> dict[str, Any] | None:
            req.require_name("node name")
            predicate = await filter_of(req, filtering.SERVICES)
            node = self._view.node(req.name)
            if node is None or not self._reader.is_node_visible(req, req.name):
                return {"Node": None, "Services": None} if as_list else None
            rows = await rows_of(self._reader.on_node(req, req.name), node_service, predicate)
            services = rows if as_list else by_id(rows, "ID", "Service")
            return {"Node": node_row(node, self._datacenter), "Services": services}

        return await self._reader.blocking_query(
            req,
            topic_of("node", req.name),
            build,
            lambda: self._reader.node_dependencies(req.name),
            lambda: self._reader.node_bytes(req.name),
        )

    # ---- writes --------------------------------------------------------------------------

    async def _register(self, req: ConsulRequest) -> ConsulResult:
        body = read(CATALOG_REGISTRATION, await req.object())
        name, address = body.get("Node", ""), body.get("Address", "")
        if secret := req.request.headers.get(SECRET_HEADER):  # the client is not authenticated
            return await self._heartbeat(name, address, secret, revives=not req.has("if-alive"))
        self._check_datacenter(body)
        if not name:
            raise server_error("Must provide node")
        # The node is written before the service, so validate both addresses first.
        for each in (address, (body.get("Service") or {}).get("Address") or ""):
            if is_wildcard(each):
                raise ApiError(HTTPStatus.BAD_REQUEST, wildcard_message(each))
        service = catalog_service(body["Service"]) if "Service" in body else None
        requested = None
        if service is not None:
            if not service.get("Service"):
                raise server_error("service name (Service.Service) is required")
            requested = instance_of(service, name, address)
        service_id = service["ID"] if service is not None else None
        checks = await self._checks(body, service_id)
        own = [check for owner, check in checks if owner == service_id]
        owners = {service_id or "", *(each for each, _ in checks)}
        is_agent = "AgentTTL" in body
        with self._registrar.keeping_alive(name, owners, (ALIVE,) if is_agent else ()):
            await write_or_shorten(
                lambda results: self._registrar.on_current_state(
                    partial(self._store, body, service, requested, results), requested, own
                ),
                checks,
                _shortened,
            )
        if is_agent and service is None and len(checks) == 1:
            node = self._view.node_or_default(name)
            if body.get("ID", "") not in ("", node.id):
                raise NameReservedError(name)  # between the writes of the node and its check
        return _TRUE

    async def _heartbeat(
        self, name: str, address: str, secret: str, *, revives: bool
    ) -> ConsulResult:
        note_kind(None)
        is_alive = await self._registrar.heartbeat(
            name, agent_id(name, secret), address, revives=revives
        )
        if is_alive is None:
            raise ApiError(
                HTTPStatus.FORBIDDEN,
                f"Permission denied: no node {name!r:.100} has this secret and address",
            )
        return ConsulResult(is_alive)

    async def _store(
        self,
        body: dict[str, Any],
        service: Mapping[str, Any] | None,
        requested: Instance | None,
        checks: Sequence[tuple[str, CheckRequest]],
        term: int,
    ) -> None:
        """Stores the node, checks and service of a valid registration."""
        name, address = body["Node"], body.get("Address", "")
        service_id = service["ID"] if service is not None else None
        node = self._view.node(name)
        writes_node = self._authorize(body, node, requested, checks)
        if writes_node or node is None:
            if not address:
                raise server_error("Must provide address if SkipNodeUpdate is not set")
            node = ConsulNode(
                name,
                address,
                body.get("ID", ""),
                body.get("NodeMeta") or None,
                body.get("TaggedAddresses") or None,
                external=True,
            )
            await self._registrar.register_node(node, term)
        elif service is not None and node.address != address:
            requested = instance_of(service, name, node.address)
        # A service is written together with its checks and after those of its node. Otherwise an
        # unhealthy service would be routable for a moment.
        for owner, check in checks:
            if owner != service_id:
                if not await self._registrar.add_check(name, owner, check):
                    raise _unknown_service(owner, check.definition.id)
                await self._store_result(name, check)
        entry = self._view.find(name, service_id or "")
        if requested is not None and entry is not None and is_agent_managed(entry.valid_instance):
            await self._registrar.override_tags(entry.name, requested)
        elif requested is not None:
            own = [check for owner, check in checks if owner == service_id]
            stored = await self._registrar.register(requested, own, term)
            for check in own:
                if not has_result(stored, check):
                    await self._store_result(name, check)

    def _authorize(
        self,
        body: dict[str, Any],
        node: ConsulNode | None,
        requested: Instance | None,
        checks: Sequence[tuple[str, CheckRequest]],
    ) -> bool:
        """Checks all parts of a registration against an ACL token before any is written. Returns
        whether to write the node, which a token may repeat unchanged without permission."""
        name, authorizer = body["Node"], self._registrar.authorizer
        writes_node = node is None or not body.get("SkipNodeUpdate")
        if authorizer.rules is None:
            return writes_node
        if writes_node and node is not None and not authorizer.allows("node", name):
            row = node_row(node, self._datacenter)
            writes_node = any(
                (body.get(field) or None) != (row[field.removeprefix("Node")] or None)
                for field in ("ID", "Address", "NodeMeta", "TaggedAddresses")
            )
        if writes_node:
            authorizer.require("node", name)
        if requested is not None:
            self._registrar.require_registration(requested)
        for owner, _ in checks:
            if not owner:
                authorizer.require("node", name)
            elif (entry := self._view.find(name, owner)) is not None:
                self._registrar.require_write(entry.valid_instance)
        return writes_node

    def _check_datacenter(self, body: dict[str, Any]) -> None:
        datacenter = body.get("Datacenter") or self._datacenter
        if datacenter != self._datacenter:
            raise WrongDatacenterError(datacenter)

    async def _checks(
        self, body: dict[str, Any], service_id: str | None
    ) -> list[tuple[str, CheckRequest]]:
        """Validates a registration's checks, and returns each with the ID of its service. The last
        one with a given ID applies."""
        node = body["Node"]
        checks = {}
        for check in filter(None, (*body.get("Checks", ()), body.get("Check"))):
            check_id = check.get("CheckID") or check.get("Name", "")
            if not check_id:
                raise server_error("check requires a CheckID or a Name")
            if (check.get("Node") or node).lower() != node.lower():
                raise server_error(f'check node "{check["Node"]}" does not match node "{node}"')
            owner = check.get("ServiceID", "")
            if owner not in ("", service_id) and await self._registrar.find(node, owner) is None:
                raise _unknown_service(owner, check_id)
            try:
                checks[check_id] = owner, parse_catalog_check(check)
            except ValidationError as error:
                raise server_error(str(error)) from None
        if body.get("AgentTTL", 0) > 0:
            checks[ALIVE] = "", agent_heartbeat(body["AgentTTL"])
        return list(checks.values())

    async def _store_result(self, node: str, check: CheckRequest) -> None:
        """Stores an externally reported result. The cluster neither runs the check nor expires
        it."""
        await self._registrar.update_check(
            node, check.definition.id, check.status, check.output, store_output=True
        )

    async def _deregister(self, req: ConsulRequest) -> ConsulResult:
        body = read(CATALOG_DEREGISTRATION, await req.object())
        node = body.get("Node", "")
        if secret := req.request.headers.get(SECRET_HEADER):  # the client is not authenticated
            return await self._withdraw(node, body.get("ServiceID", ""), secret)
        self._check_datacenter(body)
        if not node:
            raise server_error("Must provide node")
        found = True
        if body.get("AntiEntropy") and not body.get("CheckID"):
            await self._registrar.deregister_for_agent(node, body.get("ServiceID", ""))
        elif body.get("ServiceID"):
            found = await self._registrar.deregister(node, body["ServiceID"], or_node=True)
        elif body.get("CheckID"):
            found = await self._registrar.remove_check(node, body["CheckID"], or_node=True)
        else:
            await self._registrar.deregister_node(node)
        if not found and not self._registrar.authorizer.allows("node", node):
            kind = "Service" if body.get("ServiceID") else "Check"
            raise server_error(f"Unknown {kind.lower()} ID '{body[kind + 'ID']}'")
        return _TRUE

    async def _withdraw(self, name: str, service_id: str, secret: str) -> ConsulResult:
        if not await self._registrar.withdraw(name, agent_id(name, secret), service_id):
            raise ApiError(
                HTTPStatus.FORBIDDEN,
                f"Permission denied: this secret may not deregister {service_id or name!r:.100}; "
                "a node's secret applies only to the services of that node",
            )
        return _TRUE


def _shortened(checks: list[tuple[str, CheckRequest]]) -> list[tuple[str, CheckRequest]]:
    """Replaces long output. Failures go first, because a result that still does not fit ends the
    registration."""
    return [
        (owner, check._replace(output=min(check.output, OUTPUT_TOO_LARGE, key=len)))
        for owner, check in sorted(checks, key=lambda each: each[1].status != "critical")
    ]


def _unknown_service(service_id: str, check_id: str) -> ApiError:
    return server_error(f"Unknown service ID '{service_id}' for check ID '{check_id}'")
