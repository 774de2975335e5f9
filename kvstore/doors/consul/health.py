"""Handlers for `/v1/health/`: services with their checks, and checks by node, service or state."""

from __future__ import annotations

from typing import Any

from kvstore.doors.consul.filtering import CHECKS, HEALTH_SERVICE, Test, read_filter
from kvstore.doors.consul.lookups import Reader, routable_rows, rows_of, service_asked_for
from kvstore.doors.consul.request import Ask
from kvstore.doors.consul.response import Answer
from kvstore.doors.consul.rows import health_row, node_checks, service_checks
from kvstore.doors.consul.view import ANY_STATE, about
from kvstore.doors.http.turns import in_turns

__all__ = ("Health",)

Rows = list[dict[str, Any]]


class Health:
    """Endpoints under `/v1/health/`."""

    def __init__(self, reader: Reader) -> None:
        self._datacenter = reader.datacenter
        self._view = reader.view
        self._reader = reader
        self.routes = {
            ("GET", "health/service/"): self._service,
            ("GET", "health/checks/"): self._checks,
            ("GET", "health/node/"): self._node,
            ("GET", "health/state/"): self._state,
            # Consul Connect is not supported, so these lists are always empty.
            ("GET", "health/connect/"): self._none,
            ("GET", "health/ingress/"): self._none,
            ("GET", "catalog/connect/"): self._none,
        }

    async def _service(self, ask: Ask) -> Answer:
        test = read_filter(ask.text("filter"), HEALTH_SERVICE)
        passing = ask.truth("passing")
        service = service_asked_for(ask)

        def is_wanted(row: dict[str, Any]) -> bool:
            if passing and any(check["Status"] != "passing" for check in row["Checks"]):
                return False
            return test is None or test(row)

        async def make() -> Rows:
            found = await self._reader.of_service(ask, service)
            rows = routable_rows if passing else rows_of
            return await rows(found, lambda each: health_row(*each, self._datacenter), is_wanted)

        return await self._reader.answer(ask, about("health", service.service), make)

    async def _checks(self, ask: Ask) -> Answer:
        test = read_filter(ask.text("filter"), CHECKS)
        service = service_asked_for(ask)

        async def make() -> Rows:
            rows: Rows = []
            async for entry, node in in_turns(await self._reader.of_service(ask, service)):
                rows += service_checks(entry, node.name)
            return _tested(test, rows)

        return await self._reader.answer(ask, about("checks", service.service), make)

    async def _node(self, ask: Ask) -> Answer:
        ask.named("node name")
        test = read_filter(ask.text("filter"), CHECKS)

        async def make() -> Rows:
            return _tested(test, await self._of_node(ask, ask.name))

        return await self._reader.answer(ask, about("node", ask.name), make)

    async def _of_node(self, ask: Ask, name: str) -> Rows:
        """Returns all checks on a node that the client may read."""
        node = self._view.node(name)
        entries = self._reader.on_node(ask, name)
        if node is None or (ask.rights is not None and not entries):
            return []
        rows = node_checks(node)
        for entry in entries:
            rows += service_checks(entry, name)
        return rows

    async def _state(self, ask: Ask) -> Answer:
        ask.named("check state")
        test = read_filter(ask.text("filter"), CHECKS)

        async def make() -> Rows:
            rows: Rows = []
            async for node in in_turns(await self._reader.nodes(ask)):
                found = await self._of_node(ask, node.name)
                rows += [row for row in found if ask.name in (ANY_STATE, row["Status"])]
            return _tested(test, rows)

        return await self._reader.answer(ask, about("state", ask.name), make)

    async def _none(self, ask: Ask) -> Answer:
        async def make() -> Rows:
            return []

        return await self._reader.answer(ask, "nothing", make)


def _tested(test: Test | None, rows: Rows) -> Rows:
    """Returns the checks that match the filter."""
    return rows if test is None else [row for row in rows if test(row)]
