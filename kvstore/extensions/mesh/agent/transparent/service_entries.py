"""Tracks the hosts that ServiceEntry and Service resources add to the registry's."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator, Mapping
from typing import Any, Final

from kvstore.agent.registration import PERMANENT_ERRORS
from kvstore.base.async_import import load
from kvstore.client import mesh
from kvstore.client.aio import AsyncClient
from kvstore.client.errors import KvError
from kvstore.extensions.mesh.agent.transparent.limits import LOOKUP_TIMEOUT_S, REFRESH_S
from kvstore.extensions.mesh.common_types import ServicePort, is_visible
from kvstore.extensions.mesh.names import DocumentName, Host, covers, document_key
from kvstore.extensions.mesh.registry_entries import KubernetesService, ServiceEntry
from kvstore.model.names import ValidationError

__all__ = ("ServiceEntryHosts",)

_LOG = logging.getLogger(__name__)
_KINDS: Final = ("serviceentry", "service")


class ServiceEntryHosts:
    """The hosts visible from one namespace. They are refreshed as the application resolves
    names."""

    def __init__(self, namespace: str, client: AsyncClient) -> None:
        self._namespace = namespace
        self._client = client
        self._ports: Mapping[str, Mapping[str, int]] = {}
        """Named ports by host. A host may start with `*`."""
        self._refresh_at = float("-inf")
        self._refresh_task: asyncio.Task[None] | None = None
        self._is_loaded = False
        self._clock = asyncio.get_running_loop().time

    async def ports(self, host: Host) -> Mapping[str, int]:
        """Returns a host's ports, or an empty mapping if no resource defines it."""
        if self._clock() > self._refresh_at and self._refresh_task is None:
            self._refresh_task = asyncio.create_task(self._refresh())
        if self._refresh_task and not self._is_loaded:
            await asyncio.shield(self._refresh_task)
        if exact := self._ports.get(host.name):
            return exact
        matching = [name for name in self._ports if covers(name, host.name)]
        return self._ports[max(matching, key=len)] if matching else {}

    async def _refresh(self) -> None:
        try:
            resources = [
                resource for kind in _KINDS for resource in await self._list_resources(kind)
            ]
            await load("kvstore.extensions.mesh.manifest_parser")
            self._ports = {
                name: {each.name or str(each.number): each.number for each in ports}
                for resource in reversed(resources)
                for name, ports in self._read(resource)
            }
        except KvError as error:
            _LOG.debug("cannot list ServiceEntry and Service resources: %s", error.message)
        finally:
            self._is_loaded = True
            self._refresh_at = self._clock() + REFRESH_S
            self._refresh_task = None

    async def _list_resources(self, kind: str) -> list[Any]:
        """Returns the resources of a kind, or none if permission is denied. Raises KvError on
        transient errors."""
        try:
            response = await self._client.call(mesh.documents(kind, timeout=LOOKUP_TIMEOUT_S))
        except KvError as error:
            if error.code not in PERMANENT_ERRORS:
                raise
            if not self._is_loaded:
                _LOG.info("cannot resolve the hosts of %s resources: %s", kind, error.message)
            return []
        return list(response.documents)

    def _read(self, resource: Any) -> Iterator[tuple[str, tuple[ServicePort, ...]]]:
        from kvstore.extensions.mesh.manifest_parser import decode

        name = DocumentName(resource.name.namespace, resource.name.name)
        try:
            spec = decode(document_key(resource.name.kind, name), resource.value).spec
        except ValidationError:
            return  # members report invalid resources
        if isinstance(spec, KubernetesService):
            yield spec.host.name, spec.ports
        elif isinstance(spec, ServiceEntry) and is_visible(spec.export_to, self._namespace):
            yield from ((host.name, spec.ports) for host in spec.hosts)
