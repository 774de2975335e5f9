"""Handlers for `/v1/agent/`: services, checks and maintenance mode of the client's local agent.

kvstore runs no Consul agents. Each client is assigned an implicit node whose name and address are
the client's IP address.
"""

from __future__ import annotations

import asyncio
import json
import logging
import re
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from functools import partial
from hashlib import sha256
from http import HTTPStatus
from typing import Any, Final

from kvstore.base.values import BadValueError, parse_bool
from kvstore.doors.consul.body_fields import AGENT_CHECK, AGENT_SERVICE, CHECK_UPDATE, read
from kvstore.doors.consul.check_definitions import STATUSES, of_node, of_service
from kvstore.doors.consul.check_states import NO_REASON
from kvstore.doors.consul.filtering import CHECKS, SERVICES, read_filter
from kvstore.doors.consul.lookups import Reader, rows_of
from kvstore.doors.consul.nodes import Node
from kvstore.doors.consul.registration import Registrar
from kvstore.doors.consul.request import Ask, agent_of
from kvstore.doors.consul.response import DENIED, EMPTY, Answer, bytes_of
from kvstore.doors.consul.rows import agent_service, node_checks, service_checks, worst, worst_of
from kvstore.doors.consul.view import about
from kvstore.doors.http.door import NO_HEADERS, Refusal
from kvstore.doors.http.surroundings import Surroundings
from kvstore.doors.http.turns import in_turns
from kvstore.model.addresses import is_wildcard
from kvstore.model.consul import service_name_of
from kvstore.registry.catalog import Entry
from kvstore.registry.rights import may_read

__all__ = ("Agent", "AgentReads", "check_meta", "unknown_service")

_LOG = logging.getLogger(__name__)

_META_KEY: Final = re.compile(r"[A-Za-z0-9_-]+")
_ALONE: Final = (
    "Connect.SidecarService is ignored: Consul Connect sidecars are not supported; use `kvstore "
    "agent run --mesh` to run a sidecar"
)


def unknown_service(service_id: str) -> Refusal:
    return Refusal(
        HTTPStatus.NOT_FOUND,
        f'Unknown service ID "{service_id}". '
        "Ensure that the service ID is passed, not the service name.",
    )


def _unknown_check(check_id: str) -> Refusal:
    return Refusal(
        HTTPStatus.NOT_FOUND,
        f'Unknown check ID "{check_id}". Ensure that the check ID is passed, not the check name.',
    )


def check_meta(meta: dict[str, str], of: str) -> None:
    """Raises `Refusal` for metadata keys that Consul also rejects."""
    for key, value in meta.items():
        if not _META_KEY.fullmatch(key):
            raise Refusal(
                HTTPStatus.BAD_REQUEST,
                f"Invalid {of} Meta: Couldn't load metadata pair ('{key}', '{value}'): "
                "Key contains invalid characters",
            )


class Agent:
    """Write endpoints of `/v1/agent/`."""

    def __init__(self, surroundings: Surroundings, registrar: Registrar) -> None:
        self._surroundings = surroundings
        self._registrar = registrar
        self.routes: Mapping[tuple[str, str], Callable[[Ask], Awaitable[Answer]]] = {
            ("PUT", "agent/service/register"): self._register,
            ("PUT", "agent/service/deregister/"): self._deregister,
            ("PUT", "agent/service/maintenance/"): self._maintain,
            ("PUT", "agent/maintenance"): self._maintain_node,
            ("PUT", "agent/check/register"): self._add_check,
            ("PUT", "agent/check/deregister/"): self._remove_check,
            ("PUT", "agent/check/pass/"): partial(self._say_so, "passing"),
            ("PUT", "agent/check/warn/"): partial(self._say_so, "warning"),
            ("PUT", "agent/check/fail/"): partial(self._say_so, "critical"),
            ("PUT", "agent/check/update/"): self._update,
        }

    def _node(self, ask: Ask) -> str:
        return agent_of(ask, self._surroundings)

    # ---- services --------------------------------------------------------------------------

    async def _register(self, ask: Ask) -> Answer:
        body = read(AGENT_SERVICE, await ask.object())
        name = body.get("Name", "")
        if not name:
            raise Refusal(HTTPStatus.BAD_REQUEST, "Missing service name")
        if is_wildcard(body.get("Address") or ""):
            raise Refusal(HTTPStatus.BAD_REQUEST, "Invalid service address")
        check_meta(body.get("Meta", {}), "Service")
        _check_weights(body)
        service_id = body.get("ID") or name
        sidecar = body.get("Connect", {}).pop("SidecarService", None)
        asked = of_service(body, service_id, name)
        node = self._node(ask)
        await self._registrar.register(
            {**body, "ID": service_id, "Service": name},
            node,
            node,
            asked,
            replace_checks=ask.truth("replace-existing-checks"),
        )
        if sidecar is None:
            return EMPTY
        _LOG.warning("registered Consul service %s without a sidecar: %s", name, _ALONE)
        return replace(EMPTY, headers={"Warning": f'299 - "{_ALONE}"'})

    async def _deregister(self, ask: Ask) -> Answer:
        if not await self._registrar.deregister(self._node(ask), ask.name):
            raise unknown_service(ask.name)
        return EMPTY

    async def _maintain(self, ask: Ask) -> Answer:
        reason = _maintenance(ask)
        ask.named("service ID")
        if not await self._registrar.maintain(self._node(ask), ask.name, reason):
            raise unknown_service(ask.name)
        return EMPTY

    async def _maintain_node(self, ask: Ask) -> Answer:
        await self._registrar.maintain_node(self._node(ask), _maintenance(ask))
        return EMPTY

    # ---- checks ----------------------------------------------------------------------------

    async def _add_check(self, ask: Ask) -> Answer:
        body = read(AGENT_CHECK, await ask.object())
        asked = of_node(body)
        service_id = body.get("ServiceID", "")
        if asked.probe is not None and not service_id:
            raise Refusal(
                HTTPStatus.BAD_REQUEST,
                "Invalid check: the cluster runs only service checks; set ServiceID or use a TTL "
                "check",
            )
        if not await self._registrar.add_check(self._node(ask), service_id, asked):
            raise Refusal(HTTPStatus.NOT_FOUND, f'ServiceID "{service_id}" does not exist')
        return EMPTY

    async def _remove_check(self, ask: Ask) -> Answer:
        if not await self._registrar.remove_check(self._node(ask), ask.name):
            raise _unknown_check(ask.name)
        return EMPTY

    async def _say(self, ask: Ask, status: str, output: str) -> Answer:
        if not await self._registrar.say(self._node(ask), ask.name, status, output):
            raise _unknown_check(ask.name)
        return EMPTY

    async def _say_so(self, status: str, ask: Ask) -> Answer:
        return await self._say(ask, status, ask.text("note"))

    async def _update(self, ask: Ask) -> Answer:
        body = read(CHECK_UPDATE, await ask.object())
        status = body.get("Status", "")
        if status not in STATUSES:
            raise Refusal(HTTPStatus.BAD_REQUEST, f"Invalid check status: '{status}'")
        return await self._say(ask, status, body.get("Output", ""))


def _check_weights(body: dict[str, Any]) -> None:
    weights = body.get("Weights")
    if weights is None:
        return
    if weights.setdefault("Passing", 1) < 1:
        raise Refusal(HTTPStatus.BAD_REQUEST, "Invalid Weights: Passing must be greater than 0")
    if weights.setdefault("Warning", 1) < 0:
        raise Refusal(
            HTTPStatus.BAD_REQUEST, "Invalid Weights: Warning must be greater or equal than 0"
        )


def _maintenance(ask: Ask) -> str | None:
    """Returns the reason for enabling maintenance mode, or None to disable it."""
    text = ask.text("enable")
    if not text:
        raise Refusal(HTTPStatus.BAD_REQUEST, "Missing value for enable")
    try:
        enable = parse_bool(text)
    except BadValueError:
        raise Refusal(HTTPStatus.BAD_REQUEST, f'Invalid value for enable: "{text}"') from None
    return (ask.text("reason") or NO_REASON) if enable else None


# ---- reads ---------------------------------------------------------------------------------------


_CODES: Final[Mapping[str, int]] = {
    "passing": HTTPStatus.OK,
    "warning": HTTPStatus.TOO_MANY_REQUESTS,
    "critical": HTTPStatus.SERVICE_UNAVAILABLE,
    "maintenance": HTTPStatus.SERVICE_UNAVAILABLE,
}


class AgentReads:
    """Read endpoints of `/v1/agent/`."""

    def __init__(self, surroundings: Surroundings, reader: Reader) -> None:
        self._surroundings = surroundings
        self._view = reader.view
        self._reader = reader
        self.routes = {
            ("GET", "agent/services"): self._services,
            ("GET", "agent/service/"): self._service,
            ("GET", "agent/checks"): self._checks,
            ("GET", "agent/health/service/id/"): self._health_of_one,
            ("GET", "agent/health/service/name/"): self._health_of_all,
        }

    def _agent(self, ask: Ask) -> Node:
        name = agent_of(ask, self._surroundings)
        return self._view.node(name) or Node(name, name)

    async def _services(self, ask: Ask) -> Answer:
        await self._reader.ready(ask)
        test = read_filter(ask.text("filter"), SERVICES)
        found = self._reader.on_node(ask, self._agent(ask).name)
        datacenter = self._surroundings.datacenter
        rows = await rows_of(found, lambda entry: agent_service(entry.known, datacenter), test)
        return Answer({row["ID"]: row for row in rows})

    async def _checks(self, ask: Ask) -> Answer:
        await self._reader.ready(ask)
        test = read_filter(ask.text("filter"), CHECKS)
        node = self._agent(ask)
        rows = _own_checks(node) if ask.rights is None else []
        async for entry in in_turns(self._reader.on_node(ask, node.name)):
            rows += service_checks(entry, node.name)
        return Answer({row["CheckID"]: row for row in rows if test is None or test(row)})

    # ---- single service ------------------------------------------------------------------

    async def _service(self, ask: Ask) -> Answer:
        """Returns a service. With `?hash`, blocks until its definition changes."""
        known = ask.text("hash")
        loop = asyncio.get_running_loop()
        end = loop.time() + ask.wait_s
        news = self._view.news
        while True:
            await self._reader.ready(ask)
            node = self._agent(ask)
            topic = about("node", node.name)
            index = news.index(topic)
            entry = self._view.find(node.name, ask.name)
            if entry is None:
                raise Refusal(HTTPStatus.NOT_FOUND, f"unknown service ID: {ask.name}")
            if not may_read(self._surroundings.callers.rights(), entry.name.of):
                raise Refusal(HTTPStatus.FORBIDDEN, DENIED)
            row = agent_service(entry.known, self._surroundings.datacenter)
            row["ContentHash"] = _hash(row)
            if row["ContentHash"] != known or loop.time() >= end or news.closed:
                return Answer(row, headers={"X-Consul-Contenthash": row["ContentHash"]})
            await news.wait(topic, index, end - loop.time())

    async def _health_of_one(self, ask: Ask) -> Answer:
        await self._reader.ready(ask)
        node = self._agent(ask)
        entry = self._view.find(node.name, ask.name)
        if entry is None or not may_read(ask.rights, entry.name.of):
            nothing = {"AggregatedStatus": "critical", "Service": None, "Checks": None}
            return _said(ask, f"ServiceId {ask.name} not found", nothing)
        row = self._health(entry, node)
        return _said(ask, row["AggregatedStatus"], row)

    async def _health_of_all(self, ask: Ask) -> Answer:
        await self._reader.ready(ask)
        node = self._agent(ask)
        rows = [
            self._health(entry, node)
            for entry in self._reader.on_node(ask, node.name)
            if service_name_of(entry.known) == ask.name
        ]
        if not rows:
            return _said(ask, f"ServiceName {ask.name} Not Found", [])
        return _said(ask, worst(row["AggregatedStatus"] for row in rows), rows)

    def _health(self, entry: Entry, node: Node) -> dict[str, Any]:
        checks = [*_own_checks(node), *service_checks(entry, node.name)]
        return {
            "AggregatedStatus": worst_of(checks),
            "Service": agent_service(entry.known, self._surroundings.datacenter),
            "Checks": checks,
        }


def _own_checks(node: Node) -> list[dict[str, Any]]:
    """Returns the node's checks without `serfHealth`, which agent endpoints omit."""
    return node_checks(node)[0 if node.external else 1 :]


def _said(ask: Ask, text: str, value: Any) -> Answer:
    """Builds a health response as text or JSON. A `text` that is not a status yields a 404."""
    status = _CODES.get(text, HTTPStatus.NOT_FOUND)
    headers = {"X-Consul-Reason": text} if text in _CODES else NO_HEADERS
    if ask.text("format") == "text":
        return Answer(
            body=bytes_of(text), status=status, content_type="text/plain", headers=headers
        )
    return Answer(value, status=status, headers=headers)


def _hash(row: dict[str, Any]) -> str:
    """Returns a stable hash of a service definition."""
    return sha256(json.dumps(row, sort_keys=True).encode()).hexdigest()[:16]
