"""Reconciles Kubernetes Services and EndpointSlices with the registry.

Only objects created by this agent are changed or deleted. Instances imported from the same
Kubernetes cluster are not published back to it.
"""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Final

from kvstore.agent.importer.source import SourceError
from kvstore.agent.kubernetes import limits
from kvstore.agent.kubernetes.api import Api, RefusalError
from kvstore.agent.kubernetes.objects import Copy, Name, Object, name_of
from kvstore.agent.kubernetes.publishing import Published, is_ours, published, with_fields
from kvstore.agent.kubernetes.registering import SERVICE_NAME
from kvstore.client.recipes.tree import TreeEvent
from kvstore.model.instances import Instance, decode
from kvstore.model.names import Invalid, split_key

__all__ = ("SERVICES", "SLICES", "Publisher")

_LOG = logging.getLogger(__name__)
SERVICES: Final = "/api/v1/services"
SLICES: Final = "/apis/discovery.k8s.io/v1/endpointslices"
_GONE: Final = 404
_CONFLICT: Final = 409


class Publisher:
    """The reconciler. It tracks the registry's instances through the events passed to `heard`."""

    def __init__(
        self,
        api: Api,
        services: Copy,
        slices: Copy,
        chosen: Iterable[str],
        is_from_here: Callable[[Instance], bool],
    ) -> None:
        """`chosen` lists the namespaces, or services as NAMESPACE/SERVICE, to publish."""
        self._api = api
        self._services = services
        self._slices = slices
        self._chosen = frozenset(chosen)
        self._is_from_here = is_from_here
        self._instances: dict[Name, dict[str, Instance]] = defaultdict(dict)
        self._said: set[str] = set()
        self.news = asyncio.Event()
        """Set when a reconciliation may be needed."""

    def heard(self, event: TreeEvent) -> None:
        """Applies a registry event."""
        try:
            name = split_key(event.key)
            instance = decode(event.kv.value, name) if event.kv else None
        except Invalid:
            return  # not an instance
        service = Name(name.namespace, name.service)
        if not self._has(service):
            return
        if instance is None or self._is_from_here(instance):
            self._instances[service].pop(name.id, None)
        else:
            self._instances[service][name.id] = instance
        self.news.set()

    def _has(self, name: Name) -> bool:
        """Returns whether the service is selected for publishing."""
        return bool({name.namespace, f"{name.namespace}/{name.name}"} & self._chosen)

    async def work(self) -> None:
        """Reconciles after every change, until canceled."""
        pause_s = limits.PAUSE_MIN_S
        while True:
            await self.news.wait()
            self.news.clear()
            try:
                await self._agree()
                pause_s = limits.PAUSE_MIN_S
            except SourceError as error:
                self._say(f"{error}; leaving published services unchanged")
                self.news.set()
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, limits.PAUSE_MAX_S)

    async def _agree(self) -> None:
        """Reconciles all services once. Raises SourceError."""
        services, slices = self._services.objects(), self._slices.objects()
        of_service: dict[Name, list[Object]] = defaultdict(list)
        for name, each in slices.items():
            if is_ours(each):
                service = (each["metadata"].get("labels") or {}).get(SERVICE_NAME, "")
                of_service[Name(name.namespace, service)].append(each)
        slots = asyncio.Semaphore(limits.AT_ONCE)

        async def agree(name: Name, instances: dict[str, Instance]) -> None:
            async with slots:
                wanted = published(name, list(instances.values()))
                await self._agree_on(name, wanted, services.get(name), of_service[name])

        # Include published services that left the registry while no agent was running.
        left = {name for name, each in services.items() if is_ours(each) and self._has(name)}
        names = left | set(self._instances)
        await asyncio.gather(*(agree(name, self._instances.get(name, {})) for name in names))

    async def _agree_on(
        self, name: Name, wanted: Published | None, service: Object | None, slices: list[Object]
    ) -> None:
        """Reconciles one Service and its EndpointSlices."""
        shown = f"{name.namespace}/{name.name}"
        if service is not None and not is_ours(service):
            if wanted is not None:
                self._say(f"skipping {shown}: the Service exists and is not managed by this agent")
            return
        for id_, why in wanted.left_out.items() if wanted else ():
            self._say(f"{shown}: skipping instance {id_}: {why}")
        before = {name_of(each): each for each in slices}
        after = {name_of(each): each for each in (wanted.slices if wanted else ())}
        try:
            if wanted is not None:
                await self._put(SERVICES, name, service, wanted.service)
            for each, document in after.items():
                await self._put(SLICES, each, before.get(each), document)
            for each in before.keys() - after.keys():
                await self._api.ask("DELETE", _place(SLICES, each.namespace, each.name))
            if wanted is None and service is not None:
                await self._api.ask("DELETE", _place(SERVICES, *name))
                _LOG.info("removed %s from Kubernetes because it has no instances", shown)
        except RefusalError as error:
            # After a concurrent change, the caches get an event, which triggers a retry.
            was_faster = error.status == _CONFLICT or (
                error.status == _GONE and service is not None
            )
            if not was_faster:
                self._say(f"cannot publish {shown}: {error}")

    async def _put(self, path: str, name: Name, before: Object | None, wanted: Object) -> None:
        if before is None:
            await self._api.ask("POST", _place(path, name.namespace), wanted)
            if path == SERVICES:
                _LOG.info("published Service %s.%s", name.name, name.namespace)
        elif after := with_fields(before, wanted):
            await self._api.ask("PUT", _place(path, name.namespace, name.name), after)

    def _say(self, problem: str) -> None:
        if problem not in self._said:
            self._said.add(problem)
            _LOG.warning("%s", problem)


def _place(path: str, namespace: str, name: str = "") -> str:
    start, _, kind = path.rpartition("/")
    return f"{start}/namespaces/{namespace}/{kind}" + (f"/{name}" if name else "")
