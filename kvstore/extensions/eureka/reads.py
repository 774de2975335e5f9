"""Eureka read endpoints: all applications, deltas and single instances."""

from __future__ import annotations

from collections.abc import Hashable
from http import HTTPStatus

from kvstore.api.registry import RegistryApi
from kvstore.extensions.eureka.lists import ListBody, ListCache
from kvstore.extensions.eureka.registry_view import ListedInstance
from kvstore.extensions.eureka.request import EurekaRequest, instance_name
from kvstore.extensions.eureka.response import respond
from kvstore.frontends.http.api_base import ApiError, gzip_body
from kvstore.frontends.http.response import Dependencies, Response
from kvstore.model.fields import DEFAULT_NAMESPACE
from kvstore.model.foreign_names import id_of
from kvstore.registry.authorization import may_read
from kvstore.registry.catalog_entries import CatalogEntry
from kvstore.registry.response_cache import ANY_SERVICE, CacheSection
from kvstore.registry.selection import HEALTHY


class ReadEndpoints:
    """Handlers of the read endpoints."""

    def __init__(self, registry: RegistryApi, lists: ListCache) -> None:
        self._registry = registry
        self._lists = lists
        self._cache: CacheSection[bytes] = registry.responses.section("eureka")

    async def applications(self, req: EurekaRequest, *, is_delta: bool = False) -> Response:
        """GET apps and apps/delta"""
        return _respond(req, await self._lists.applications(req.variant, is_delta=is_delta))

    async def application(self, req: EurekaRequest, app: str) -> Response:
        """GET apps/APP"""
        body = await self._lists.application(app, req.variant)
        if body is None:
            raise ApiError(HTTPStatus.NOT_FOUND, f"application {app.upper()} not found")
        return _respond(req, body)

    async def instance(self, req: EurekaRequest, app: str, id_: str) -> Response:
        """GET apps/APP/ID"""
        name = instance_name(app, id_)
        return await self._one(req, self._registry.entry(name), id_, name.of)

    async def instance_by_id(self, req: EurekaRequest, id_: str) -> Response:
        """GET instances/ID"""
        instance_id = id_of(id_)
        for of, service in self._registry.services.items():
            entry = service.entries.get(instance_id) if of.namespace == DEFAULT_NAMESPACE else None
            if entry is not None and entry.instance is not None and may_read(req.permissions, of):
                return await self._one(req, entry, id_, ANY_SERVICE)
        return await self._one(req, None, id_, ANY_SERVICE)

    async def _one(
        self, req: EurekaRequest, entry: CatalogEntry | None, id_: str, dependency: Hashable
    ) -> Response:
        """`dependency` is the data that was searched for `entry`."""
        if entry is None or entry.instance is None or not may_read(req.permissions, entry.name.of):
            raise ApiError(HTTPStatus.NOT_FOUND, f"instance {id_} not found")
        output_format, gzip, _ = req.variant
        key = entry.name, dependency, output_format, gzip
        body = self._cache.get(key)
        if body is None:
            start, end = output_format.instance_envelope
            body = start + self._listed(entry).text(output_format) + end
            body = gzip_body(body) if gzip else body
            self._cache.put(key, body, len(body), (dependency,))
        return _respond(req, ListBody(body, self._cache.validator(key, body)))

    def _listed(self, entry: CatalogEntry) -> ListedInstance:
        """Returns an instance as lists show it. Reads its service only if it may be on standby."""
        instance, service = entry.valid_instance, self._registry.services[entry.name.of]
        others = service.instances() if instance.stale or not instance.weight else ()
        return ListedInstance(entry, HEALTHY.standby_rule(others))

    async def at_vip(self, req: EurekaRequest, vip: str, *, secure: bool = False) -> Response:
        """GET vips/VIP, or GET svips/VIP if `secure` is set"""
        return _respond(req, await self._lists.at_address(vip, req.variant, secure=secure))


def _respond(req: EurekaRequest, body: ListBody) -> Response:
    """Builds the response for a body that is already in the client's format and encoding."""
    output_format, gzip, _ = req.variant
    response = respond(output_format, body.data, gzip=gzip)
    response.dependencies = Dependencies(body.is_current)
    return response
