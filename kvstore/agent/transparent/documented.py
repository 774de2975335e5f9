"""Tracks the hosts that ServiceEntry and Service resources add to the registry's."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator, Mapping
from typing import Any, Final

from kvstore.agent.registration import FINAL
from kvstore.agent.transparent.limits import KNOWN_S, LOOK_S
from kvstore.base.loading import load
from kvstore.client import mesh
from kvstore.client.aio import AsyncClient
from kvstore.client.errors import KvError
from kvstore.mesh.entries import KubernetesService, ServiceEntry
from kvstore.mesh.names import DocumentName, Host, covers, document_key
from kvstore.mesh.shapes import ServicePort, is_visible
from kvstore.model.names import Invalid

__all__ = ("Documented",)

_LOG = logging.getLogger(__name__)
_KINDS: Final = ("serviceentry", "service")


class Documented:
    """The hosts visible from one namespace. They are refreshed as the application resolves
    names."""

    def __init__(self, namespace: str, client: AsyncClient) -> None:
        self._namespace = namespace
        self._client = client
        self._ports: Mapping[str, Mapping[str, int]] = {}
        """Named ports by host. A host may start with `*`."""
        self._look_at = float("-inf")
        self._looking: asyncio.Task[None] | None = None
        self._has_looked = False
        self._clock = asyncio.get_running_loop().time

    async def ports(self, host: Host) -> Mapping[str, int]:
        """Returns a host's ports, or an empty mapping if no resource defines it."""
        if self._clock() > self._look_at and self._looking is None:
            self._looking = asyncio.create_task(self._look())
        if self._looking and not self._has_looked:
            await asyncio.shield(self._looking)
        if found := self._ports.get(host.name):
            return found
        fitting = [name for name in self._ports if covers(name, host.name)]
        return self._ports[max(fitting, key=len)] if fitting else {}

    async def _look(self) -> None:
        try:
            found = [document for kind in _KINDS for document in await self._documents(kind)]
            await load("kvstore.mesh.reading")
            self._ports = {
                name: {each.name or str(each.number): each.number for each in ports}
                for document in reversed(found)
                for name, ports in self._read(document)
            }
        except KvError as error:
            _LOG.debug("cannot list ServiceEntry and Service resources: %s", error.message)
        finally:
            self._has_looked = True
            self._look_at = self._clock() + KNOWN_S
            self._looking = None

    async def _documents(self, kind: str) -> list[Any]:
        """Returns the resources of a kind, or none if permission is denied. Raises KvError on
        transient errors."""
        try:
            answer = await self._client.call(mesh.documents(kind, timeout=LOOK_S))
        except KvError as error:
            if error.code not in FINAL:
                raise
            if not self._has_looked:
                _LOG.info("cannot resolve the hosts of %s resources: %s", kind, error.message)
            return []
        return list(answer.documents)

    def _read(self, told: Any) -> Iterator[tuple[str, tuple[ServicePort, ...]]]:
        from kvstore.mesh.reading import decode

        name = DocumentName(told.name.namespace, told.name.name)
        try:
            spec = decode(document_key(told.name.kind, name), told.value).spec
        except Invalid:
            return  # members report invalid resources
        if isinstance(spec, KubernetesService):
            yield spec.host.name, spec.ports
        elif isinstance(spec, ServiceEntry) and is_visible(spec.export_to, self._namespace):
            yield from ((host.name, spec.ports) for host in spec.hosts)
