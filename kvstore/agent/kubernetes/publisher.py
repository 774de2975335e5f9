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
from kvstore.agent.kubernetes.api import Api, ApiStatusError
from kvstore.agent.kubernetes.from_kubernetes import SERVICE_NAME
from kvstore.agent.kubernetes.objects import Name, Object, ObjectCache, name_of
from kvstore.agent.kubernetes.to_kubernetes import (
    DesiredObjects,
    desired_objects,
    is_managed,
    with_fields,
)
from kvstore.client.recipes.tree import TreeEvent
from kvstore.model.instances import Instance, decode
from kvstore.model.names import ValidationError, split_key

__all__ = ("SERVICES", "SLICES", "Publisher")

_LOG = logging.getLogger(__name__)
SERVICES: Final = "/api/v1/services"
SLICES: Final = "/apis/discovery.k8s.io/v1/endpointslices"
_NOT_FOUND: Final = 404
_CONFLICT: Final = 409


class Publisher:
    """The reconciler. It tracks the registry's instances through the events passed to
    `on_event`."""

    def __init__(
        self,
        api: Api,
        services: ObjectCache,
        slices: ObjectCache,
        selected: Iterable[str],
        is_from_here: Callable[[Instance], bool],
    ) -> None:
        """`selected` lists the namespaces, or services as NAMESPACE/SERVICE, to publish."""
        self._api = api
        self._services = services
        self._slices = slices
        self._selected = frozenset(selected)
        self._is_from_here = is_from_here
        self._instances: dict[Name, dict[str, Instance]] = defaultdict(dict)
        self._logged: set[str] = set()
        self.dirty = asyncio.Event()
        """Set when a reconciliation may be needed."""

    def on_event(self, event: TreeEvent) -> None:
        """Applies a registry event."""
        try:
            name = split_key(event.key)
            instance = decode(event.kv.value, name) if event.kv else None
        except ValidationError:
            return  # not an instance
        service = Name(name.namespace, name.service)
        if not self._is_selected(service):
            return
        if instance is None or self._is_from_here(instance):
            self._instances[service].pop(name.id, None)
        else:
            self._instances[service][name.id] = instance
        self.dirty.set()

    def _is_selected(self, name: Name) -> bool:
        """Returns whether the service is selected for publishing."""
        return bool({name.namespace, f"{name.namespace}/{name.name}"} & self._selected)

    async def run(self) -> None:
        """Reconciles after every change, until canceled."""
        backoff_s = limits.BACKOFF_MIN_S
        while True:
            await self.dirty.wait()
            self.dirty.clear()
            try:
                await self._reconcile_all()
                backoff_s = limits.BACKOFF_MIN_S
            except SourceError as error:
                self._log_once(f"{error}; leaving published services unchanged")
                self.dirty.set()
                await asyncio.sleep(backoff_s)
                backoff_s = min(2 * backoff_s, limits.BACKOFF_MAX_S)

    async def _reconcile_all(self) -> None:
        """Reconciles all services once. Raises SourceError."""
        services, slices = self._services.objects(), self._slices.objects()
        of_service: dict[Name, list[Object]] = defaultdict(list)
        for name, each in slices.items():
            if is_managed(each):
                service = (each["metadata"].get("labels") or {}).get(SERVICE_NAME, "")
                of_service[Name(name.namespace, service)].append(each)
        slots = asyncio.Semaphore(limits.MAX_CONCURRENCY)

        async def reconcile(name: Name, instances: dict[str, Instance]) -> None:
            async with slots:
                desired = desired_objects(name, list(instances.values()))
                await self._reconcile(name, desired, services.get(name), of_service[name])

        # Include published services that left the registry while no agent was running.
        existing = {
            name for name, each in services.items() if is_managed(each) and self._is_selected(name)
        }
        names = existing | set(self._instances)
        await asyncio.gather(*(reconcile(name, self._instances.get(name, {})) for name in names))

    async def _reconcile(
        self,
        name: Name,
        desired: DesiredObjects | None,
        service: Object | None,
        slices: list[Object],
    ) -> None:
        """Reconciles one Service and its EndpointSlices."""
        display_name = f"{name.namespace}/{name.name}"
        if service is not None and not is_managed(service):
            if desired is not None:
                self._log_once(
                    f"skipping {display_name}: the Service exists and is not managed by this agent"
                )
            return
        for id_, reason in desired.skipped.items() if desired else ():
            self._log_once(f"{display_name}: skipping instance {id_}: {reason}")
        before = {name_of(each): each for each in slices}
        after = {name_of(each): each for each in (desired.slices if desired else ())}
        try:
            if desired is not None:
                await self._put(SERVICES, name, service, desired.service)
            for each, slice_ in after.items():
                await self._put(SLICES, each, before.get(each), slice_)
            for each in before.keys() - after.keys():
                await self._api.request("DELETE", _resource_path(SLICES, each.namespace, each.name))
            if desired is None and service is not None:
                await self._api.request("DELETE", _resource_path(SERVICES, *name))
                _LOG.info("removed %s from Kubernetes because it has no instances", display_name)
        except ApiStatusError as error:
            # After a concurrent change, the caches get an event, which triggers a retry.
            is_conflict = error.status == _CONFLICT or (
                error.status == _NOT_FOUND and service is not None
            )
            if not is_conflict:
                self._log_once(f"cannot publish {display_name}: {error}")

    async def _put(self, path: str, name: Name, before: Object | None, desired: Object) -> None:
        if before is None:
            await self._api.request("POST", _resource_path(path, name.namespace), desired)
            if path == SERVICES:
                _LOG.info("published Service %s.%s", name.name, name.namespace)
        elif after := with_fields(before, desired):
            await self._api.request("PUT", _resource_path(path, name.namespace, name.name), after)

    def _log_once(self, problem: str) -> None:
        if problem not in self._logged:
            self._logged.add(problem)
            _LOG.warning("%s", problem)


def _resource_path(path: str, namespace: str, name: str = "") -> str:
    start, _, kind = path.rpartition("/")
    return f"{start}/namespaces/{namespace}/{kind}" + (f"/{name}" if name else "")
