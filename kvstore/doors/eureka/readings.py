"""Eureka read endpoints: all applications, deltas and single instances."""

from __future__ import annotations

from http import HTTPStatus

from aiohttp import web

from kvstore.doors.eureka.lists import Lists
from kvstore.doors.eureka.request import Ask, instance_name
from kvstore.doors.eureka.response import respond
from kvstore.doors.http.door import Refusal, packed
from kvstore.model.eureka import to_eureka
from kvstore.model.names import DEFAULT_NAMESPACE
from kvstore.model.written import id_of
from kvstore.registry.catalog import Catalog, Entry
from kvstore.registry.rights import may_read

__all__ = ("Readings",)


class Readings:
    """Handlers of the read endpoints."""

    def __init__(self, catalog: Catalog, lists: Lists) -> None:
        self._catalog = catalog
        self._lists = lists

    async def every(self, ask: Ask) -> web.StreamResponse:
        """GET apps"""
        return await _answer(ask, await self._lists.every(ask.wanted))

    async def delta(self, ask: Ask) -> web.StreamResponse:
        """GET apps/delta"""
        return await _answer(ask, await self._lists.delta(ask.wanted))

    async def application(self, ask: Ask, app: str) -> web.StreamResponse:
        """GET apps/APP"""
        body = await self._lists.application(app, ask.wanted)
        if body is None:
            raise Refusal(HTTPStatus.NOT_FOUND, f"application {app.upper()} not found")
        return await _answer(ask, body)

    async def instance(self, ask: Ask, app: str, id_: str) -> web.StreamResponse:
        """GET apps/APP/ID"""
        return await self._one(ask, self._catalog.entry(instance_name(app, id_)), id_)

    async def instance_alone(self, ask: Ask, id_: str) -> web.StreamResponse:
        """GET instances/ID"""
        wanted = id_of(id_)
        for of, service in self._catalog.services.items():
            if of.namespace == DEFAULT_NAMESPACE and wanted in service.entries:
                return await self._one(ask, service.entries[wanted], id_)
        return await self._one(ask, None, id_)

    async def _one(self, ask: Ask, entry: Entry | None, id_: str) -> web.StreamResponse:
        if entry is None or entry.instance is None or not may_read(ask.rights, entry.name.of):
            raise Refusal(HTTPStatus.NOT_FOUND, f"instance {id_} not found")
        form, gzip, _ = ask.wanted
        start, end = form.around_instance
        body = start + form.instance(to_eureka(entry.instance)) + end
        return await _answer(ask, packed(body) if gzip else body)

    async def at_vip(self, ask: Ask, vip: str, *, secure: bool = False) -> web.StreamResponse:
        """GET vips/VIP, or GET svips/VIP if `secure` is set"""
        return await _answer(ask, await self._lists.at_address(vip, ask.wanted, secure=secure))


async def _answer(ask: Ask, body: bytes | bytearray) -> web.StreamResponse:
    """Builds the response for a body that is already in the client's format and encoding."""
    form, gzip, _ = ask.wanted
    return await respond(ask.request, form, body, gzip=gzip)
