"""Watches a Docker engine: resynchronizes on every connect, then processes events.

Containers outlive this agent, so it leaves their instances registered when it stops. A new agent
that starts within their TTL takes them over without interruption.
"""

from __future__ import annotations

import asyncio
import logging
import signal
from contextlib import suppress

from kvstore.agent.containers import limits
from kvstore.agent.containers.engine import Engine, EngineError, Event
from kvstore.agent.containers.keeper import Keeper
from kvstore.agent.containers.labels import Host
from kvstore.agent.exits import AgentExit
from kvstore.client.aio import AsyncClient
from kvstore.model.checks.probes import Prober
from kvstore.model.checks.scheduler import Scheduler

__all__ = ("ContainersAgent",)

_LOG = logging.getLogger(__name__)
_NO_NEWS = ("exec_", "attach", "detach", "resize", "top")
"""Prefixes of events that cannot affect a registration. Some fire on every health check."""


class ContainersAgent:
    """The container agent. `run` may be called once and returns the exit code."""

    def __init__(self, engine: Engine, host: Host, client: AsyncClient) -> None:
        self._engine = engine
        self._host = host
        self._calls = client.registry
        self._prober = Prober()
        self._scheduler = Scheduler(self._prober, eager=True)
        self._keepers: dict[str, Keeper] = {}
        """Reconcilers by container ID."""
        self._tasks = asyncio.TaskGroup()

    async def run(self) -> int:
        """Runs until SIGTERM or SIGINT."""
        stop = asyncio.Event()
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, stop.set)
        working = asyncio.create_task(self._work())
        stopping = asyncio.create_task(stop.wait())
        try:
            await asyncio.wait((working, stopping), return_when=asyncio.FIRST_COMPLETED)
            if not stop.is_set():
                await working  # re-raises; the task only finishes on an error
        finally:
            stopping.cancel()
            working.cancel()
            await asyncio.gather(working, return_exceptions=True)
            await self._leave()
        return AgentExit.STOPPED

    async def _leave(self) -> None:
        kept = sum(map(len, self._keepers.values()))
        await asyncio.gather(*(keeper.release() for keeper in self._keepers.values()))
        await self._scheduler.close()
        await self._prober.close()
        if kept:
            _LOG.info(
                "leaving %d instances registered; they will be marked DOWN after %d s unless "
                "another agent takes over",
                kept,
                self._host.ttl_s,
            )

    async def _work(self) -> None:
        async with self._tasks:
            self._tasks.create_task(self._compare_now_and_then())
            await self._follow()

    # ---- the engine ------------------------------------------------------------------------

    async def _follow(self) -> None:
        """Processes engine events, and resynchronizes after every reconnect."""
        pause_s = limits.PAUSE_MIN_S
        away = False
        while True:
            try:
                async with self._engine.events() as events:
                    await self._compare()
                    _LOG.info("watching containers at %s", self._engine.path)
                    away, pause_s = False, limits.PAUSE_MIN_S
                    async for event in events:
                        self._heard(event)
                raise EngineError("connection closed by the engine")
            except EngineError as error:
                if not away:
                    _LOG.warning(
                        "cannot reach the container engine at %s: %s; keeping current "
                        "registrations and retrying",
                        self._engine.path,
                        error,
                    )
                away = True
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, limits.PAUSE_MAX_S)

    async def _compare_now_and_then(self) -> None:
        while True:
            await asyncio.sleep(limits.COMPARE_S)
            with suppress(EngineError):  # `_follow` logs the failure and resynchronizes
                await self._compare()

    async def _compare(self) -> None:
        """Reconciles all running containers and all previously known ones."""
        for id_ in {*await self._engine.labelled(), *self._keepers}:
            self._look(id_)

    def _heard(self, event: Event) -> None:
        _LOG.debug("%s: %s", event.container, event.action)
        if event.signal and event.container in self._keepers:
            self._keepers[event.container].signalled(event.signal)
        elif event.container and not event.action.startswith(_NO_NEWS):
            self._look(event.container)

    # ---- containers ------------------------------------------------------------------------

    def _look(self, id_: str) -> None:
        keeper = self._keepers.get(id_)
        if keeper is None:
            keeper = Keeper(id_, self._engine, self._host, self._calls, self._scheduler)
            self._keepers[id_] = keeper
            self._tasks.create_task(self._keep(id_, keeper))
        keeper.look()

    async def _keep(self, id_: str, keeper: Keeper) -> None:
        try:
            while await keeper.step():
                pass
        except Exception:  # a bug with one container must not affect the others
            _LOG.exception(
                "unexpected error; no longer tracking container %s; please report this as a bug",
                id_,
            )
            await keeper.release()
        del self._keepers[id_]
