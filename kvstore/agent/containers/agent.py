"""Watches a Docker engine: resynchronizes on every connect, then processes events.

Containers outlive this agent, so it leaves their instances registered when it stops. A new agent
that starts within their TTL takes them over without interruption.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import Final

from kvstore.agent.containers.engine import Engine, EngineError, Event
from kvstore.agent.containers.labels import Host
from kvstore.agent.containers.reconciler import ContainerReconciler
from kvstore.agent.exits import AgentExit
from kvstore.agent.waits import run_until_stopped
from kvstore.base.backoff import exponential_s
from kvstore.client.aio import AsyncClient
from kvstore.model.checks.probes import Prober
from kvstore.model.checks.scheduler import Scheduler

RESYNC_INTERVAL_S: Final = 60.0
"""Interval between full resynchronizations, which catch missed events."""
PROCESS_CHECK_INTERVAL_S: Final = 2.0
"""Interval between checks for exits that the engine cannot report because it is down."""
BACKOFF_MIN_S: Final = 0.2
BACKOFF_MAX_S: Final = 5.0
"""Maximum delay of the exponential backoff for reconnecting to the engine."""

_LOG = logging.getLogger(__name__)
_IGNORED_EVENTS = ("exec_", "attach", "detach", "resize", "top")
"""Prefixes of events that cannot affect a registration. Some fire on every health check."""


class ContainersAgent:
    """The container agent. `run` may be called once and returns the exit code."""

    def __init__(self, engine: Engine, host: Host, client: AsyncClient) -> None:
        self._engine = engine
        self._host = host
        self._registry = client.registry
        self._prober = Prober()
        self._scheduler = Scheduler(self._prober, eager=True)
        self._reconcilers: dict[str, ContainerReconciler] = {}
        """Reconcilers by container ID."""
        self._tasks = asyncio.TaskGroup()

    async def run(self) -> int:
        """Runs until SIGTERM or SIGINT."""
        try:
            await run_until_stopped(self._work())
        finally:
            await self._shut_down()
        return AgentExit.STOPPED

    async def _shut_down(self) -> None:
        instance_count = sum(map(len, self._reconcilers.values()))
        await asyncio.gather(*(reconciler.release() for reconciler in self._reconcilers.values()))
        await self._scheduler.close()
        await self._prober.close()
        if instance_count:
            _LOG.info(
                "leaving %d instances registered; they will be marked DOWN after %d s unless "
                "another agent takes over",
                instance_count,
                self._host.ttl_s,
            )

    async def _work(self) -> None:
        async with self._tasks:
            self._tasks.create_task(self._resync_periodically())
            self._tasks.create_task(self._check_processes())
            await self._watch_events()

    # ---- the engine ------------------------------------------------------------------------

    async def _watch_events(self) -> None:
        """Processes engine events, and resynchronizes after every reconnect."""
        failures = 0
        while True:
            try:
                async with self._engine.events() as events:
                    await self._resync()
                    _LOG.info("watching containers at %s", self._engine.path)
                    failures = 0
                    async for event in events:
                        self._handle_event(event)
                raise EngineError("connection closed by the engine")
            except EngineError as error:
                if not failures:
                    _LOG.warning(
                        "cannot reach the container engine at %s: %s; keeping current "
                        "registrations and retrying",
                        self._engine.path,
                        error,
                    )
                failures += 1
            await asyncio.sleep(exponential_s(failures, BACKOFF_MIN_S, BACKOFF_MAX_S))

    async def _resync_periodically(self) -> None:
        while True:
            await asyncio.sleep(RESYNC_INTERVAL_S)
            with suppress(EngineError):  # `_watch_events` logs the failure and resynchronizes
                await self._resync()

    async def _resync(self) -> None:
        """Reconciles all running containers and all previously known ones."""
        running = set(await self._engine.labeled())
        for id_ in {*running, *self._reconcilers}:
            self._schedule(id_, exited=id_ not in running)

    def _handle_event(self, event: Event) -> None:
        _LOG.debug("%s: %s", event.container, event.action)
        if event.signal and event.container in self._reconcilers:
            self._reconcilers[event.container].on_signal(event.signal)
        elif event.container and not event.action.startswith(_IGNORED_EVENTS):
            exited = event.action == "die"
            self._schedule(event.container, exited=exited)
            for reconciler in self._reconcilers.values():
                if reconciler.shares_network_of(event.container):
                    reconciler.schedule(exited=exited)

    # ---- containers ------------------------------------------------------------------------

    async def _check_processes(self) -> None:
        while True:
            await asyncio.sleep(PROCESS_CHECK_INTERVAL_S)
            for reconciler in self._reconcilers.values():
                reconciler.check_process()

    def _schedule(self, id_: str, *, exited: bool) -> None:
        reconciler = self._reconcilers.get(id_)
        if reconciler is None:
            reconciler = ContainerReconciler(
                id_, self._engine, self._host, self._registry, self._scheduler
            )
            self._reconcilers[id_] = reconciler
            self._tasks.create_task(self._run_reconciler(id_, reconciler))
        reconciler.schedule(exited=exited)

    async def _run_reconciler(self, id_: str, reconciler: ContainerReconciler) -> None:
        try:
            while await reconciler.step():
                pass
        except Exception:  # a bug with one container must not affect the others
            _LOG.exception(
                "unexpected error; no longer tracking container %s; please report this as a bug",
                id_,
            )
            await reconciler.release()
        del self._reconcilers[id_]
