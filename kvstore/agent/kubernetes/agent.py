"""The Kubernetes agent, which synchronizes both directions while it holds the cluster's lock.

Several agents may run for one cluster. One is active, and the others wait for its lock.
"""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from kvstore.agent.config import ConfigError
from kvstore.agent.exits import AgentExit
from kvstore.agent.importer.importer import Importer
from kvstore.agent.importer.plan import ImportPlan, display_name, is_copy
from kvstore.agent.importer.source import SourceError, SourceSnapshot
from kvstore.agent.kubernetes.api import Api
from kvstore.agent.kubernetes.exec_plugin import RETRY_S
from kvstore.agent.kubernetes.from_kubernetes import KubernetesSource, ServiceSelector
from kvstore.agent.kubernetes.identity import check_same_cluster, cluster_uid, lock_identifier
from kvstore.agent.kubernetes.objects import Name, ObjectCache
from kvstore.agent.kubernetes.problems import ProblemLog
from kvstore.agent.kubernetes.publisher import SERVICES, SLICES, Publisher
from kvstore.agent.kubernetes.work_queue import backoff_s
from kvstore.agent.waits import run_until_stopped
from kvstore.base.tasks import cancel_and_wait
from kvstore.client.aio import AsyncClient
from kvstore.client.errors import KvError
from kvstore.client.recipes.tree import TreeChange, TreeEvent
from kvstore.client.values import KeyValue
from kvstore.model.names import SERVICES_PREFIX, ServiceName, service_prefix

RESYNC_S: Final = 60.0
"""Interval at which everything is reconciled, even without an event."""

_LOG = logging.getLogger(__name__)
_PODS: Final = "/api/v1/pods"
_LOCK_S: Final = 15
"""Lock TTL, after which a standby agent takes over from a failed one."""


@dataclass(frozen=True, slots=True)
class Settings:
    """The services to synchronize in each direction."""

    cluster: str
    """The name of the Kubernetes cluster."""
    register: frozenset[str]
    """Kubernetes namespaces to register. An empty string means all."""
    only_labeled: bool
    publish: frozenset[str]
    """Registry namespaces, or services as NAMESPACE/SERVICE, to publish."""
    delete_delay_s: float = 0.0
    """How long a published Service or port is kept after its last instance has deregistered."""


class KubernetesAgent:
    """The agent. `run` may be called once and returns the exit code."""

    def __init__(
        self, client: AsyncClient, api: Api, settings: Settings, now_ms: Callable[[], int]
    ) -> None:
        self._client = client
        self._api = api
        self._settings = settings
        self._now_ms = now_ms
        self._origin = f"kubernetes {settings.cluster}"
        self._namespaces: set[str] = set()
        """Namespaces known to exist in the registry."""
        self._problems = ProblemLog()

    async def run(self) -> int:
        """Runs until SIGTERM or SIGINT. Synchronized objects are not removed on exit."""
        try:
            await run_until_stopped(self._run_forever())
        except ConfigError as error:
            _LOG.error("%s", error)
            return AgentExit.USAGE
        return AgentExit.STOPPED

    async def _run_forever(self) -> None:
        uid = await self._identify_cluster()
        while True:
            try:
                await self._sync_with_lock(uid)
            except* KvError as failed:
                self._problems.report("registry", [f"registry request failed: {_first(failed)}"])
            await asyncio.sleep(RETRY_S)

    async def _identify_cluster(self) -> str:
        """Returns `cluster_uid` as soon as the API server responds."""
        failures = 0
        while True:
            try:
                return await cluster_uid(self._api)
            except SourceError as error:
                self._problems.report("identity", [f"cannot list services: {error}; retrying"])
            failures += 1
            await asyncio.sleep(backoff_s(failures))

    async def _sync_with_lock(self, uid: str) -> None:
        """Acquires the lock and synchronizes until it is lost. Raises KvError or an exception group
        of them, or ConfigError if another cluster has the same name."""
        name = f"kvstore/agents/kubernetes/{self._settings.cluster}"
        identifier = lock_identifier(socket.gethostname(), uid)
        lock = self._client.lock(name, ttl=_LOCK_S, identifier=identifier)
        if not await lock.try_acquire():
            check_same_cluster(self._settings.cluster, uid, await lock.contenders())
            _LOG.info("another agent is active for %s; waiting on standby", self._origin)
            await lock.acquire()
        working = asyncio.create_task(self._sync())
        lost = asyncio.create_task(lock.lease.wait_lost())
        try:
            await asyncio.wait((working, lost), return_when=asyncio.FIRST_COMPLETED)
            if working.done():
                working.result()
            _LOG.warning("lost the lock because the registry did not respond in time")
        finally:
            await cancel_and_wait(working, lost)
            await lock.release()

    async def _sync(self) -> None:
        """Watches Kubernetes and the registry until canceled."""
        settings = self._settings
        published = {each.partition("/")[0] for each in settings.publish}
        watched = settings.register | published
        import_needed = asyncio.Event()

        def on_registry_event(event: TreeEvent) -> None:
            if event.change is TreeChange.REMOVED:  # possibly an imported instance
                import_needed.set()

        services = ObjectCache(self._api, SERVICES, watched, import_needed.set)
        slices = ObjectCache(self._api, SLICES, watched, import_needed.set)
        publisher = Publisher(
            self._api,
            services,
            slices,
            settings.publish,
            lambda instance: is_copy(instance, self._origin),
            settings.delete_delay_s,
            self._read_service,
        )
        registry = self._client.tree_cache(SERVICES_PREFIX)
        registry.listen(publisher.on_event)
        registry.listen(on_registry_event)
        async with registry, asyncio.TaskGroup() as tasks:
            self._problems.report("registry")
            tasks.create_task(services.run())
            tasks.create_task(slices.run())
            tasks.create_task(publisher.run())
            if settings.register:
                tasks.create_task(self._register(services, slices, import_needed))
            while True:
                await asyncio.sleep(RESYNC_S)
                problem = registry.problem
                self._problems.report(
                    "registry", [f"cannot watch the registry: {problem}"] if problem else []
                )
                self._namespaces.clear()
                import_needed.set()
                publisher.dirty.set()

    async def _read_service(self, name: Name) -> list[KeyValue]:
        """Reads a service's keys linearizably. Raises SourceError."""
        try:
            return [pair async for pair in self._client.scan(service_prefix(ServiceName(*name)))]
        except KvError as error:
            raise SourceError(f"cannot read the registry: {error}") from None

    async def _register(
        self, services: ObjectCache, slices: ObjectCache, needed: asyncio.Event
    ) -> None:
        """Imports the endpoints into the registry whenever `needed` is set, until canceled."""
        settings = self._settings
        pods = ObjectCache(self._api, _PODS, settings.register, needed.set, only_metadata=True)
        selector = ServiceSelector(settings.register, settings.only_labeled)
        source = KubernetesSource(
            services, slices, pods, settings.cluster, selector, needed, self._prepare
        )
        importer = Importer(
            self._client, self._origin, self._now_ms, namespace=None, trust_empty=True
        )
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(pods.run())
            tasks.create_task(importer.sync(source, self._log_plan, _LOG.warning))

    async def _prepare(self, snapshot: SourceSnapshot) -> None:
        """Creates any namespaces that are missing from the registry."""
        for namespace in {each.namespace for each in snapshot.instances} - self._namespaces:
            await self._client.registry.create_namespace(namespace)
            self._namespaces.add(namespace)

    def _log_plan(self, result: ImportPlan) -> None:
        for name, revision, after in result.changes:
            action = "removed" if after is None else "changed" if revision else "registered"
            _LOG.info("%s/%s is %s", name.namespace, display_name(name), action)
        problems = [f"cannot register {name}: {why}" for name, why in result.skipped.items()]
        problems += (
            f"not registering {name.namespace}/{display_name(name)}: an application has "
            "registered its ID, or its address and port, directly"
            for name in result.moved
        )
        self._problems.report("import", problems)


def _first(failed: BaseExceptionGroup[BaseException]) -> BaseException:
    """Returns the first exception in a possibly nested group."""
    error = failed.exceptions[0]
    return _first(error) if isinstance(error, BaseExceptionGroup) else error
