"""Handlers for `/v1/catalog/`: listing services and nodes, and direct catalog registration."""

from __future__ import annotations

from http import HTTPStatus
from typing import Any

from kvstore.doors.consul.body_fields import CATALOG_DEREGISTRATION, CATALOG_REGISTRATION, read
from kvstore.doors.consul.check_definitions import of_catalog
from kvstore.doors.consul.filtering import CATALOG_SERVICE, SERVICE_NAMES, Test, read_filter
from kvstore.doors.consul.filtering import (
    NODES as NODE_FIELDS,
)
from kvstore.doors.consul.filtering import (
    SERVICES as SERVICE_FIELDS,
)
from kvstore.doors.consul.lookups import Reader, rows_of, service_asked_for
from kvstore.doors.consul.nodes import Node
from kvstore.doors.consul.other_datacenters import MeantFor
from kvstore.doors.consul.registration import Registrar
from kvstore.doors.consul.request import Ask
from kvstore.doors.consul.response import Answer
from kvstore.doors.consul.rows import node_row, node_service, service_row
from kvstore.doors.consul.view import NODES, SERVICES, about
from kvstore.doors.http.door import Refusal
from kvstore.doors.http.turns import in_turns
from kvstore.model.addresses import is_wildcard, wildcard_message
from kvstore.model.names import DEFAULT_NAMESPACE, Invalid, ServiceName
from kvstore.registry.rights import may_read

__all__ = ("Catalog",)


Rows = list[dict[str, Any]]


class Catalog:
    """Endpoints under `/v1/catalog/`."""

    def __init__(self, reader: Reader, registrar: Registrar) -> None:
        self._datacenter = reader.datacenter
        self._view = reader.view
        self._reader = reader
        self._registrar = registrar
        self.routes = {
            ("PUT", "catalog/register"): self._register,
            ("PUT", "catalog/deregister"): self._deregister,
            ("GET", "catalog/services"): self._services,
            ("GET", "catalog/service/"): self._service,
            ("GET", "catalog/nodes"): self._nodes,
            ("GET", "catalog/node/"): self._node,
            ("GET", "catalog/node-services/"): self._node_services,
        }

    # ---- reads ---------------------------------------------------------------------------

    async def _services(self, ask: Ask) -> Answer:
        """Lists service names with their tags. With `filter` or `node-meta`, only matching
        instances contribute names and tags."""
        test = read_filter(ask.text("filter"), SERVICE_NAMES)

        async def make() -> dict[str, list[str]]:
            found = {}
            choosing = test is not None or ask.has("node-meta")
            async for label, name, tags in in_turns(self._view.services()):
                service = ServiceName(DEFAULT_NAMESPACE, label)
                if not may_read(ask.rights, service):
                    continue
                if choosing:
                    rows = await self._rows_of(ask, service, test)
                    if not rows:
                        continue
                    tags = sorted({tag for row in rows for tag in row["ServiceTags"]})
                found[name] = tags
            return found

        return await self._reader.answer(ask, SERVICES, make)

    async def _service(self, ask: Ask) -> Answer:
        test = read_filter(ask.text("filter"), CATALOG_SERVICE)
        service = service_asked_for(ask)

        return await self._reader.answer(
            ask, about("catalog", service.service), lambda: self._rows_of(ask, service, test)
        )

    async def _rows_of(self, ask: Ask, service: ServiceName, test: Test | None) -> Rows:
        """Returns the service's instances that match the request."""
        found = await self._reader.of_service(ask, service)
        return await rows_of(found, lambda each: service_row(*each, self._datacenter), test)

    async def _nodes(self, ask: Ask) -> Answer:
        test = read_filter(ask.text("filter"), NODE_FIELDS)

        async def make() -> Rows:
            found = await self._reader.nodes(ask)
            return await rows_of(found, lambda node: node_row(node, self._datacenter), test)

        return await self._reader.answer(ask, NODES, make)

    async def _node(self, ask: Ask) -> Answer:
        async def make() -> dict[str, Any] | None:
            found = await self._on_node(ask)
            if found is None:
                return None
            node, services = found
            return {"Node": node, "Services": {row["ID"]: row for row in services}}

        return await self._reader.answer(ask, about("node", ask.name), make)

    async def _node_services(self, ask: Ask) -> Answer:
        async def make() -> dict[str, Any]:
            node, services = await self._on_node(ask) or (None, None)
            return {"Node": node, "Services": services}

        return await self._reader.answer(ask, about("node", ask.name), make)

    async def _on_node(self, ask: Ask) -> tuple[dict[str, Any], Rows] | None:
        """Returns a node and its services, or None if no such node is visible to the client."""
        ask.named("node name")
        test = read_filter(ask.text("filter"), SERVICE_FIELDS)
        node = self._view.node(ask.name)
        entries = self._reader.on_node(ask, ask.name)
        if node is None or (ask.rights is not None and not entries):
            return None
        return node_row(node, self._datacenter), await rows_of(entries, node_service, test)

    # ---- writes --------------------------------------------------------------------------

    async def _register(self, ask: Ask) -> Answer:
        body = read(CATALOG_REGISTRATION, await ask.object())
        name, address = body.get("Node", ""), body.get("Address", "")
        self._check_datacenter(body)
        if not name:
            raise _wrong("Must provide node")
        # The node is written before the service, so validate both addresses first.
        for each in (address, (body.get("Service") or {}).get("Address") or ""):
            if is_wildcard(each):
                raise Refusal(HTTPStatus.BAD_REQUEST, wildcard_message(each))
        await self._view.settle()
        known = self._view.node(name)
        if not (body.get("SkipNodeUpdate") and known is not None):
            if not address:
                raise _wrong("Must provide address if SkipNodeUpdate is not set")
            known = Node(
                name,
                address,
                body.get("ID", ""),
                body.get("NodeMeta"),
                body.get("TaggedAddresses"),
                external=True,
            )
            await self._registrar.describe(known)
        checks = [each for each in (body.get("Check"), *body.get("Checks", ())) if each]
        service = body.get("Service")
        if service is not None:
            if not service.get("Service"):
                raise _wrong("service name (Service.Service) is required")
            service_id = service.get("ID") or service["Service"]
            await self._registrar.register({**service, "ID": service_id}, name, known.address, ())
        for check in checks:
            await self._tell(name, check)
        return Answer(True)

    def _check_datacenter(self, body: dict[str, Any]) -> None:
        datacenter = body.get("Datacenter") or self._datacenter
        if datacenter != self._datacenter:
            raise MeantFor(datacenter)

    async def _tell(self, node: str, check: dict[str, Any]) -> None:
        """Stores an externally reported check status. The cluster neither runs the check nor
        expires it."""
        check_id = check.get("CheckID") or check.get("Name", "")
        if not check_id:
            raise _wrong("check requires a CheckID or a Name")
        try:
            asked = of_catalog(check)
        except Invalid as error:
            raise _wrong(str(error)) from None
        service_id = check.get("ServiceID", "")
        if not await self._registrar.add_check(node, service_id, asked):
            raise _wrong(f"Unknown service ID '{service_id}' for check ID '{check_id}'")
        await self._registrar.say(node, check_id, asked.status, asked.output)

    async def _deregister(self, ask: Ask) -> Answer:
        body = read(CATALOG_DEREGISTRATION, await ask.object())
        self._check_datacenter(body)
        node = body.get("Node", "")
        if not node:
            raise _wrong("Must provide node")
        if body.get("ServiceID"):
            await self._registrar.deregister(node, body["ServiceID"])
        elif body.get("CheckID"):
            await self._registrar.remove_check(node, body["CheckID"])
        else:
            await self._registrar.forget(node)
        return Answer(True)


def _wrong(text: str) -> Refusal:
    """Returns a 500 error, which is how Consul agents report requests that a server rejected."""
    return Refusal(HTTPStatus.INTERNAL_SERVER_ERROR, text)
