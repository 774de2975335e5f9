"""Reconciles one container's registrations with its state.

    start ─► registered ─► health_status ─► UP or DOWN ─► kill ─► DRAINING ─► die ─► deregistered
                                                                      └► restored, if it survives

Every event triggers a full reconciliation, so missed or duplicate events are harmless.
"""

from __future__ import annotations

import asyncio
import logging
import math
import signal
from collections.abc import Callable, Mapping
from typing import Final

from kvstore.agent.config import ServiceConfig
from kvstore.agent.containers.container import Container
from kvstore.agent.containers.engine import Engine, EngineError
from kvstore.agent.containers.labels import Host, services_of
from kvstore.agent.containers.processes import has_process
from kvstore.agent.health import HealthAggregator as Checks
from kvstore.agent.health import result_of
from kvstore.agent.registration import Registration, RegistrationRejectedError, instance_of
from kvstore.base.backoff import exponential_s
from kvstore.base.tasks import wait_event
from kvstore.client.errors import KvError
from kvstore.client.registry.aio import AsyncRegistry
from kvstore.client.registry.values import CheckResult, Health, Selection, Status
from kvstore.model.checks.scheduler import Scheduler
from kvstore.model.checks.thresholds import CheckStatus, worst

SURVIVED_S: Final = 300.0
"""Time after the stop signal at which a container that still runs gets traffic again.

By then it has ignored the signal or interpreted it differently. This must be generous, because
`docker stop --time` can extend the timeout without the agent's knowledge.
"""

_RETRY_MIN_S: Final = 0.2
_RETRY_MAX_S: Final = 60.0
_LOG = logging.getLogger(__name__)
_OWN_CHECK = "container"
"""Check name under which the container's own health is reported."""
_ALL = Selection(health=Health.ALL)
_STATUSES = {Status(each.value): each for each in CheckStatus}


class ContainerReconciler:
    """The reconciler for one container. Call `step` until it returns False."""

    def __init__(
        self, id_: str, engine: Engine, host: Host, registry: AsyncRegistry, scheduler: Scheduler
    ) -> None:
        self._id = id_
        self._engine = engine
        self._host = host
        self._registry = registry
        self._scheduler = scheduler
        self._container: Container | None = None
        """The last state in which the container was seen running."""
        self._sees_process = False
        """Whether the container's process was visible then, so that its absence means an exit."""
        self._services: dict[str, _Service] = {}
        """Services by instance ID."""
        self._logged: set[str] = set()
        """Problems that have already been logged."""
        self._due = asyncio.Event()
        self._exited = False
        """Whether an exit has been reported since the last inspection began."""
        self._failures = 0
        """The number of consecutive failed inspections."""
        self._survival: asyncio.TimerHandle | None = None
        """Fires if the container is still running long after its stop signal."""

    def __len__(self) -> int:
        return len(self._services)

    def schedule(self, *, exited: bool = False) -> None:
        """Schedules a reconciliation. With `exited`, a failed inspection deregisters."""
        self._exited |= exited
        self._due.set()

    def check_process(self) -> None:
        """Schedules a reconciliation if the container's process has exited."""
        if self._container and self._sees_process and has_process(self._container) is False:
            self.schedule(exited=True)

    def shares_network_of(self, id_: str) -> bool:
        """Returns whether the container's address depends on the container `id_`."""
        return self._container is not None and self._container.network_owner == id_

    def on_signal(self, number: int) -> None:
        """Starts draining if `number` is the container's stop signal."""
        if self._container is None or number != self._container.stop_signal:
            return
        name = signal.Signals(number).name if number in set(signal.Signals) else f"signal {number}"
        for service in self._services.values():
            service.registration.drain(f"container received its stop signal {name}")
        self._cancel_survival_timer()
        left_s = max(SURVIVED_S, self._container.stop_timeout_s)
        if left_s < math.inf:
            loop = asyncio.get_running_loop()
            self._survival = loop.call_later(left_s, self._survived, self._container, name)

    def _survived(self, before: Container, name: str) -> None:
        """Stops draining, unless the container has been restarted since."""
        if self._container is not None and self._container.started_ms == before.started_ms:
            for service in self._services.values():
                service.registration.resume(f"container is still running after {name}")

    def _cancel_survival_timer(self) -> None:
        if self._survival is not None:
            self._survival.cancel()
            self._survival = None

    async def step(self) -> bool:
        """Reconciles once, then waits for `schedule` or a retry. Returns False if the container is
        no longer running."""
        self._due.clear()
        exited, self._exited = self._exited, False
        try:
            container = await self._engine.container(self._id)
        except EngineError as error:
            self._log_once(f"cannot inspect container {self._id[:12]}: {error} (retrying)")
            if exited or self._exited:
                await self._reconcile(None, "container exited and cannot be inspected")
            self._failures += 1
            await wait_event(self._due, exponential_s(self._failures, _RETRY_MIN_S, _RETRY_MAX_S))
            return True
        self._failures = 0
        await self._reconcile(container, _deregistration_reason(container))
        if not self._container and not self._due.is_set():
            self._cancel_survival_timer()
            return False
        await self._due.wait()
        return True

    async def release(self) -> None:
        """Stops heartbeats without deregistering. The instances expire unless another agent takes
        over."""
        self._cancel_survival_timer()
        await asyncio.gather(*(each.release() for each in self._services.values()))

    async def _reconcile(self, now: Container | None, reason: str) -> None:
        """Updates the registrations to match the container. `reason` explains any removal."""
        running = now if now is not None and now.running and now.labels else None
        before, self._container = self._container, running
        self._sees_process = bool(running and has_process(running))
        services, problems = services_of(running, self._host) if running else ([], [])
        for problem in problems:
            self._log_once(problem)
        desired = {each.id: each for each in services}
        restarted = bool(before and running and before.started_ms != running.started_ms)
        obsolete = [
            self._services.pop(id_)
            for id_, each in list(self._services.items())
            if restarted or each.rejected or desired.get(id_) != each.config
        ]
        await asyncio.gather(*(each.deregister(reason) for each in obsolete))
        if running is None:
            return
        for id_, config in desired.items():
            if id_ not in self._services:
                reported = await self._previous_status(config, running)
                previous_status = (
                    _STATUSES.get(reported, CheckStatus.STARTING)
                    if config.checks
                    else CheckStatus.UP
                )
                # The owner token identifies this run of the container, so it survives agent
                # restarts.
                token = f"{self._id[:12]}-{running.started_ms}"
                service = _Service(
                    config, self._registry, self._scheduler, self._log_once, previous_status, token
                )
                self._services[id_] = service
                if reported is Status.DRAINING:
                    self.on_signal(running.stop_signal)
            self._services[id_].update_health(running.health, running.health_output)

    async def _previous_status(self, config: ServiceConfig, running: Container) -> Status:
        """Returns the status that a previous agent reported for this run, or STARTING if there is
        none.

        This keeps a healthy service routable, and a stopping one drained, across agent restarts.
        """
        try:
            instances = await self._registry.get_instances(
                config.service, namespace=config.namespace, selection=_ALL
            )
        except KvError:
            return Status.STARTING
        for each in instances:
            if each.id == config.id and each.registered_at_ms >= running.started_ms:
                return each.reported
        return Status.STARTING

    def _log_once(self, problem: str) -> None:
        if problem not in self._logged:
            self._logged.add(problem)
            _LOG.error("%s", problem)


def _deregistration_reason(now: Container | None) -> str:
    """Returns the reason for deregistering the container's instances."""
    if now is None:
        return "container was removed"
    if now.running:
        return f"container {now.name} restarted or changed"
    return f"container {now.name} exited with code {now.exit_code}"


class _Service:
    """One service of a container. It is registered on the first call to `update_health`."""

    def __init__(
        self,
        config: ServiceConfig,
        registry: AsyncRegistry,
        scheduler: Scheduler,
        log: Callable[[str], None],
        previous_status: CheckStatus,
        token: str,
    ) -> None:
        """`previous_status` is the status that its checks reported previously."""
        self.config = config
        self.registration = Registration(registry, instance_of(config), token=token)
        self.rejected = False
        self._log_once = log
        self._scheduler = scheduler
        self._checks = Checks(config, config.address, self._checked)
        self._checked_as = previous_status
        self._results: dict[str, CheckResult] = {}
        self._started = False

    def update_health(self, health: CheckStatus | None, output: str) -> None:
        """Records the container's health as reported by the engine, or None if it has no health
        check."""
        previous = self._results.get(_OWN_CHECK)
        status = health or CheckStatus.UP
        if (previous is None and health is not None) or (
            previous and previous.status != status.value
        ):
            self._results[_OWN_CHECK] = result_of(_OWN_CHECK, status, output)
        self._report()
        if not self._started:
            self._started = True
            self.registration.start().add_done_callback(self._on_registration_done)
            self._checks.start(self._scheduler)

    def _checked(self, status: Status, results: Mapping[str, CheckResult]) -> None:
        if status is Status.STARTING and self._checked_as is not CheckStatus.STARTING:
            return  # keep the previous agent's result until all checks have passed here
        self._checked_as = CheckStatus(status.value)
        self._results.update(results)
        self._report()

    def _report(self) -> None:
        own = self._results.get(_OWN_CHECK)
        status = worst((self._checked_as, CheckStatus(own.status.value) if own else CheckStatus.UP))
        self.registration.report(Status(status.value), self._results)

    def _on_registration_done(self, task: asyncio.Task[None]) -> None:
        """Handles the exit of the registration task, which happens only if it is rejected."""
        error = None if task.cancelled() else task.exception()
        if error is None:
            return
        self.rejected = True
        if isinstance(error, RegistrationRejectedError):
            self._log_once(f"{error} (retrying every minute)")
        else:
            _LOG.error(
                "registration failed unexpectedly; please report this as a bug", exc_info=error
            )

    async def deregister(self, reason: str) -> None:
        """Deregisters the service without draining, since the container is gone."""
        self._checks.stop(self._scheduler)
        await self.registration.deregister(reason, 0.0)

    async def release(self) -> None:
        """Stops checks and heartbeats without deregistering."""
        self._checks.stop(self._scheduler)
        await self.registration.release()
