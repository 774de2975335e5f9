"""The Kubernetes agent, which synchronizes both directions while it holds the cluster's lock.

Several agents may run for one cluster. One is active, and the others wait for its lock.
"""

from __future__ import annotations

import asyncio
import logging
import signal
import socket
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from typing import Final

from kvstore.agent.exits import AgentExit
from kvstore.agent.importer.importer import Importer
from kvstore.agent.importer.plan import Plan, is_copy, shown
from kvstore.agent.importer.source import Seen
from kvstore.agent.kubernetes import limits
from kvstore.agent.kubernetes.api import Api
from kvstore.agent.kubernetes.objects import Copy
from kvstore.agent.kubernetes.publisher import SERVICES, SLICES, Publisher
from kvstore.agent.kubernetes.registering import KubernetesSource, Wanted
from kvstore.client.aio import AsyncClient
from kvstore.client.errors import KvError
from kvstore.model.names import SERVICES_PREFIX

__all__ = ("KubernetesAgent", "Settings")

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
    only_labelled: bool
    publish: frozenset[str]
    """Registry namespaces, or services as NAMESPACE/SERVICE, to publish."""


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
        self._told: set[str] = set()

    async def run(self) -> int:
        """Runs until SIGTERM or SIGINT. Synchronized objects are not removed on exit."""
        living = asyncio.create_task(self._live())
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, living.cancel)
        with suppress(asyncio.CancelledError):
            await living
        return AgentExit.STOPPED

    async def _live(self) -> None:
        while True:
            try:
                await self._work_alone()
            except* KvError as failed:
                self._warn(f"registry request failed: {_first(failed)}")
            await asyncio.sleep(limits.RETRY_S)

    async def _work_alone(self) -> None:
        """Acquires the lock and synchronizes until it is lost. Raises KvError or an exception group
        of them."""
        name = f"kvstore/agents/kubernetes/{self._settings.cluster}"
        lock = self._client.lock(name, ttl=_LOCK_S, identifier=socket.gethostname())
        if not await lock.try_acquire():
            _LOG.info("another agent is active for %s; waiting on standby", self._origin)
            await lock.acquire()
        working = asyncio.create_task(self._work())
        lost = asyncio.create_task(lock.lease.wait_lost())
        try:
            await asyncio.wait((working, lost), return_when=asyncio.FIRST_COMPLETED)
            if working.done():
                working.result()
            _LOG.warning("lost the lock because the registry did not respond in time")
        finally:
            for task in (working, lost):
                task.cancel()
            await asyncio.gather(working, lost, return_exceptions=True)
            await lock.release()

    async def _work(self) -> None:
        """Watches Kubernetes and the registry until canceled."""
        settings = self._settings
        published = {each.partition("/")[0] for each in settings.publish}
        everywhere = "" in settings.register
        followed = {""} if everywhere else settings.register | published
        called: list[asyncio.Event] = []

        def changed() -> None:
            for news in called:
                news.set()

        services = Copy(self._api, SERVICES, followed, changed)
        slices = Copy(self._api, SLICES, followed, changed)
        async with AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
            tasks.create_task(services.follow())
            tasks.create_task(slices.follow())
            if settings.register:
                pods = Copy(self._api, _PODS, settings.register, changed, only_metadata=True)
                tasks.create_task(pods.follow())
                wanted = Wanted(settings.register, settings.only_labelled)
                source = KubernetesSource(services, slices, pods, settings.cluster, wanted)
                called.append(source.news)
                importer = Importer(self._client, self._origin, self._now_ms, SERVICES_PREFIX)
                tasks.create_task(
                    importer.follow(_Prepared(source, self._prepare), self._tell, _LOG.warning)
                )
            if settings.publish:
                publisher = Publisher(
                    self._api,
                    services,
                    slices,
                    settings.publish,
                    lambda instance: is_copy(instance, self._origin),
                )
                called.append(publisher.news)
                cache = self._client.tree_cache(SERVICES_PREFIX)
                cache.listen(publisher.heard)
                await stack.enter_async_context(cache)
                tasks.create_task(publisher.work())

    async def _prepare(self, seen: Seen) -> None:
        """Creates any namespaces that are missing from the registry."""
        for namespace in {each.namespace for each in seen.instances} - self._namespaces:
            await self._client.registry.create_namespace(namespace)
            self._namespaces.add(namespace)

    def _tell(self, made: Plan) -> None:
        for name, revision, after in made.changes:
            what = "removed" if after is None else "changed" if revision else "registered"
            _LOG.info("%s/%s is %s", name.namespace, shown(name), what)
        for written, why in made.left_out.items():
            self._warn(f"cannot register {written}: {why}")

    def _warn(self, problem: str) -> None:
        """Logs each distinct problem once."""
        if problem not in self._told:
            self._told.add(problem)
            _LOG.warning("%s", problem)


def _first(failed: BaseExceptionGroup[BaseException]) -> BaseException:
    """Returns the first exception in a possibly nested group."""
    found = failed.exceptions[0]
    return _first(found) if isinstance(found, BaseExceptionGroup) else found


class _Prepared:
    """A source that calls a hook on each snapshot before it is imported."""

    def __init__(
        self, source: KubernetesSource, prepare: Callable[[Seen], Awaitable[None]]
    ) -> None:
        self._source = source
        self._prepare = prepare
        self.changed = source.changed

    async def read(self) -> Seen:
        seen = await self._source.read()
        await self._prepare(seen)
        return seen
