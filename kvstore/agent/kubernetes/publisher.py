"""Reconciles Kubernetes Services and EndpointSlices with the registry.

The reconciler is level-triggered: an event on either side only queues the service's name, and a
worker then compares the current state of both sides. The caches can lag, so every update and
deletion is conditional on the version that was read. Instances imported from the same Kubernetes
cluster are not published back to it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from http import HTTPStatus
from typing import Final

from kvstore.agent.importer.source import SourceError
from kvstore.agent.kubernetes.api import Api, ApiStatusError
from kvstore.agent.kubernetes.from_kubernetes import SERVICE_NAME
from kvstore.agent.kubernetes.objects import Name, Object, ObjectCache, name_of, wait_current
from kvstore.agent.kubernetes.ownership import is_managed, with_fields
from kvstore.agent.kubernetes.problems import ProblemLog
from kvstore.agent.kubernetes.to_kubernetes import desired_objects, skipped_instances
from kvstore.agent.kubernetes.work_queue import WorkQueue
from kvstore.client.recipes.tree import TreeEvent
from kvstore.client.values import KeyValue
from kvstore.model.instances import Instance, decode
from kvstore.model.names import ValidationError, split_key

MAX_CONCURRENCY: Final = 8
"""Maximum number of services reconciled concurrently."""

_LOG = logging.getLogger(__name__)
SERVICES: Final = "/api/v1/services"
SLICES: Final = "/apis/discovery.k8s.io/v1/endpointslices"


class _StaleCacheError(Exception):
    """An object has changed since it was cached."""


class Publisher:
    """The reconciler. Pass all of the registry's instances to `on_event` before calling `run`."""

    def __init__(
        self,
        api: Api,
        services: ObjectCache,
        slices: ObjectCache,
        selected: Iterable[str],
        is_from_here: Callable[[Instance], bool],
        delete_delay_s: float = 0.0,
        read_service: Callable[[Name], Awaitable[Iterable[KeyValue]]] | None = None,
    ) -> None:
        """`selected` lists the namespaces, or services as NAMESPACE/SERVICE, to publish. A Service
        is deleted after it has had no instances for `delete_delay_s`, if `read_service` confirms
        that. It reads a service's keys from the registry, or raises SourceError. A port without
        instances is removed after the same delay."""
        self._api = api
        self._services = services
        self._slices = slices
        self._selected = frozenset(selected)
        self._is_from_here = is_from_here
        self._read_service = read_service
        self._has_seen_instance = False
        """False while the registry may be a new or wrong one that nothing has registered with."""
        self._delete_delay_s = delete_delay_s
        self._instances: dict[Name, dict[str, Instance]] = {}
        self._owned_services: set[Name] = set()
        self._owned_slices: dict[Name, dict[Name, Object]] = {}
        """The agent's slices by service."""
        self._empty_since: dict[Name, float] = {}
        self._unused_since: dict[Name, dict[int, float]] = {}
        """For each Service, when each of its port numbers lost its last instance."""
        self._queue: WorkQueue[Name] = WorkQueue()
        self._skips = ProblemLog()
        self._failures = ProblemLog()
        self.dirty = asyncio.Event()
        """Set this to reconcile all services."""
        services.listen(self._on_service)
        slices.listen(self._on_slice)

    def on_event(self, event: TreeEvent) -> None:
        """Applies a registry event."""
        try:
            name = split_key(event.key)
        except ValidationError:
            return  # not an instance
        service = Name(name.namespace, name.service)
        if not self._has_seen_instance and self._instance(event.kv):
            self._has_seen_instance = True
            self.dirty.set()
        if not self._is_selected(service):
            return
        instances = self._instances.setdefault(service, {})
        instances.pop(name.id, None)
        if instance := self._instance(event.kv):
            instances[name.id] = instance
        if not instances:
            del self._instances[service]
        self._queue.add(service)

    def _instance(self, pair: KeyValue | None) -> Instance | None:
        """Returns the instance in a key, unless it came from this Kubernetes cluster."""
        with suppress(ValidationError):  # lookups also ignore invalid entries
            if pair and not self._is_from_here(instance := decode(pair.value, split_key(pair.key))):
                return instance
        return None

    def _on_service(self, before: Object | None, after: Object | None) -> None:
        name = name_of(after or before or {})
        if self._is_selected(name):
            self._owned_services.discard(name)
            if after is not None and is_managed(after):
                self._owned_services.add(name)
            self._queue.add(name)

    def _on_slice(self, before: Object | None, after: Object | None) -> None:
        for slice_ in (before, after):
            if slice_ is None or not is_managed(slice_):
                continue
            name = name_of(slice_)
            service = Name(name.namespace, slice_["metadata"]["labels"].get(SERVICE_NAME, ""))
            if not self._is_selected(service):
                continue
            owned = self._owned_slices.setdefault(service, {})
            if slice_ is after:
                owned[name] = slice_
            else:
                del owned[name]
            if not owned:
                del self._owned_slices[service]
            self._queue.add(service)

    def _is_selected(self, name: Name) -> bool:
        return bool({name.namespace, f"{name.namespace}/{name.name}"} & self._selected)

    async def run(self) -> None:
        """Reconciles until canceled."""
        with closing(self._queue):
            async with asyncio.TaskGroup() as tasks:
                for _ in range(MAX_CONCURRENCY):
                    tasks.create_task(self._work())
                while True:
                    await self.dirty.wait()
                    self.dirty.clear()
                    for name in {*self._instances, *self._owned_services, *self._owned_slices}:
                        self._queue.add(name)

    async def _work(self) -> None:
        while True:
            name = await self._queue.get()
            await wait_current(self._services, self._slices)
            failed = True
            try:
                await self._reconcile(name)
                self._failures.report(name)
                failed = False
            except _StaleCacheError as error:
                _LOG.debug("retrying %s: %s", _display(name), error)
            except SourceError as error:
                self._failures.report(name, [f"cannot publish {_display(name)}: {error}; retrying"])
            self._queue.done(name, failed=failed)

    async def _reconcile(self, name: Name) -> None:
        """Reconciles one Service and its slices. Raises SourceError or _StaleCacheError."""
        instances = list(self._instances.get(name, {}).values())
        service = self._services.get(name)
        slices = dict(self._owned_slices.get(name, {}))
        unused_since = self._unused_since.pop(name, {})
        if service is not None and (obstacle := _obstacle(service)):
            self._empty_since.pop(name, None)
            self._skips.report(
                name, [f"skipping {_display(name)}: {obstacle}"] if instances else []
            )
            await self._write_slices(slices, ())
            return
        if not self._has_seen_instance:
            kept = f"keeping {_display(name)} until the registry has an instance of any service"
            self._skips.report(name, [kept] if service or slices else [])
            return
        desired = desired_objects(
            name, instances, service, list(slices.values()), lambda n: bool(self._slices.get(n))
        )
        skipped = desired.skipped if desired else skipped_instances(instances)
        self._skips.report(
            name,
            (f"{_display(name)}: skipping instance {id_}: {why}" for id_, why in skipped.items()),
        )
        if desired is None:
            await self._write_slices(slices, ())
            await self._delete_when_due(name, service)
            return
        self._empty_since.pop(name, None)
        if service is not None:
            self._keep_unused_ports(name, service, desired.service["spec"]["ports"], unused_since)
        try:
            service = await self._put(SERVICES, service, desired.service)
        except SourceError:
            # Dead endpoints must be removed even if the Service cannot be updated.
            if service is not None:
                await self._write_slices(slices, _owned_by(service, desired.slices))
            raise
        await self._write_slices(slices, _owned_by(service, desired.slices))

    def _keep_unused_ports(
        self, name: Name, service: Object, ports: list[Object], since: Mapping[int, float]
    ) -> None:
        """Adds the Service's ports without instances to `ports`, for a delay that lets the
        instances restart."""
        now, delay_s = asyncio.get_running_loop().time(), self._delete_delay_s
        used = {each["port"] for each in ports}
        for each in service["spec"].get("ports") or ():
            # Kubernetes allows a port without a name only if it is the only one.
            if each["port"] not in used and each.get("name"):
                unused_at = since.get(each["port"], now)
                self._unused_since.setdefault(name, {})[each["port"]] = unused_at
                if now < unused_at + delay_s:
                    ports.append(each)
        ports.sort(key=lambda each: each["name"])
        deadlines = [at + delay_s for at in self._unused_since.get(name, {}).values()]
        if pending := [at for at in deadlines if at > now]:
            self._queue.add_after(name, min(pending) - now)

    async def _write_slices(self, before: Mapping[Name, Object], desired: Sequence[Object]) -> None:
        """Writes the desired slices and then deletes the others. One failure does not prevent the
        other writes."""
        failure: Exception | None = None
        unwritten = set[str]()
        for each in desired:
            try:
                await self._put(SLICES, before.get(name_of(each)), each)
            except (SourceError, _StaleCacheError) as error:
                failure = failure or error
                unwritten |= _addresses(each)
        for name in sorted(before.keys() - map(name_of, desired)):
            # Keep a slice until its endpoints have arrived in their new one.
            if not unwritten & _addresses(before[name]):
                await self._delete(SLICES, before[name])
        if failure is not None:
            raise failure

    async def _delete_when_due(self, name: Name, service: Object | None) -> None:
        """Deletes a Service without instances, after a delay that lets them restart."""
        if service is None:
            self._empty_since.pop(name, None)
            return
        now = asyncio.get_running_loop().time()
        remaining_s = self._empty_since.setdefault(name, now) + self._delete_delay_s - now
        if remaining_s > 0:
            self._queue.add_after(name, remaining_s)
            return
        # The watch may be lagging or disconnected, and a deletion loses the cluster IP.
        pairs = await self._read_service(name) if self._read_service else ()
        instances = [*filter(None, map(self._instance, pairs))]
        instances += self._instances.get(name, {}).values()
        if desired_objects(name, instances) is None:
            await self._delete(SERVICES, service)
            _LOG.info("removed %s from Kubernetes because it has no instances", _display(name))

    async def _put(self, path: str, before: Object | None, desired: Object) -> Object:
        """Creates or updates an object if necessary, and returns its new state."""
        name = name_of(desired)
        if before is not None:
            after = with_fields(before, desired)
            return await self._request("PUT", _path(path, *name), after) if after else before
        created = await self._request("POST", _path(path, name.namespace), desired)
        if path == SERVICES:
            _LOG.info("published Service %s.%s", name.name, name.namespace)
        return created

    async def _delete(self, path: str, obj: Object) -> None:
        metadata = obj["metadata"]
        if metadata.get("deletionTimestamp"):
            return
        preconditions = {key: metadata.get(key) for key in ("uid", "resourceVersion")}
        options = {"apiVersion": "v1", "kind": "DeleteOptions", "preconditions": preconditions}
        await self._request("DELETE", _path(path, *name_of(obj)), options)

    async def _request(self, method: str, path: str, payload: Object) -> Object:
        try:
            return await self._api.request(method, path, payload)
        except ApiStatusError as error:
            # For a POST, "not found" refers to the namespace.
            if error.status == HTTPStatus.CONFLICT or (
                error.status == HTTPStatus.NOT_FOUND and method != "POST"
            ):
                raise _StaleCacheError(error) from None
            raise


def _obstacle(service: Object) -> str:
    """Returns why the agent cannot publish to an existing Service, or an empty string."""
    if not is_managed(service):
        return "the Service exists and is not managed by this agent"
    return "the Service is being deleted" if service["metadata"].get("deletionTimestamp") else ""


def _owned_by(service: Object, slices: Sequence[Object]) -> Sequence[Object]:
    """Adds an owner reference, so that Kubernetes deletes the slices along with their Service."""
    metadata = service["metadata"]
    owner = {"apiVersion": "v1", "kind": "Service"}
    owner |= {"name": metadata["name"], "uid": metadata.get("uid", "")}
    return [each | {"metadata": each["metadata"] | {"ownerReferences": [owner]}} for each in slices]


def _addresses(slice_: Object) -> set[str]:
    return {address for each in slice_.get("endpoints") or () for address in each["addresses"]}


def _display(name: Name) -> str:
    return f"{name.namespace}/{name.name}"


def _path(path: str, namespace: str, name: str = "") -> str:
    start, _, kind = path.rpartition("/")
    return f"{start}/namespaces/{namespace}/{kind}" + (f"/{name}" if name else "")
