"""The agent's lifecycle: starts applications, registers their services and shuts down gracefully.

    startup:  sidecars ready ─► start applications ─► register (STARTING until checks pass)
    SIGTERM, SIGINT:  deregister ─► wait for acknowledgments or the drain timeout
        ─► forward the signal ─► application exits (or SIGKILL) ─► return its exit code
    application exits:  deregister it ─► stop the others as above ─► return its exit code
        (with `restart`, it is marked DOWN and restarted instead)

Sidecars stop after their applications. A gateway is an Envoy without an application. A second
signal skips the drain and a third kills the applications. Other signals are forwarded immediately.
SIGHUP also reloads definition files.
"""

from __future__ import annotations

import asyncio
import logging
import signal
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial

from kvstore.agent.addon import HostAgent, IsolatedNetwork, ProxyGroup, ServiceProxy, addons
from kvstore.agent.child_process import CHECK_NAME, ChildProcess, keep_running
from kvstore.agent.config import Account, AgentConfig, ConfigError, ServiceConfig
from kvstore.agent.confinement import ConfinedProber, run_as_prefix
from kvstore.agent.exits import AgentExit, StartError
from kvstore.agent.guarded_process import GuardedProcess
from kvstore.agent.health import HealthAggregator, SharedChecks
from kvstore.agent.instance_ids import IdLock
from kvstore.agent.registration import Registration, RegistrationRejectedError, instance_of
from kvstore.base.tasks import cancel_and_wait, wait_either, wait_event
from kvstore.client.aio import AsyncClient
from kvstore.model.checks.probes import Prober
from kvstore.model.checks.scheduler import ProbeRunner, Scheduler
from kvstore.model.checks.thresholds import CheckStatus
from kvstore.model.instances import ISSUERS

_LOG = logging.getLogger(__name__)
_STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
_FORWARDED_SIGNALS = (
    signal.SIGHUP,
    signal.SIGQUIT,
    signal.SIGUSR1,
    signal.SIGUSR2,
    signal.SIGWINCH,
)


class _Service:
    """One service, and its process if the agent runs it."""

    def __init__(
        self,
        config: ServiceConfig,
        client: AsyncClient,
        *,
        has_process: bool = True,
        restarts: bool = False,
        shared: SharedChecks | None = None,
    ) -> None:
        """`has_process` is whether the agent starts the service's process, and `restarts` whether
        it restarts it."""
        self.config = config
        self._shared = shared
        self._extra_results = (CHECK_NAME,) if has_process and restarts else ()
        """Names of health results that do not come from configured checks."""
        self.process: ChildProcess | None = None
        self.proxy: ServiceProxy | None = None
        """The service's sidecar or gateway, if any."""
        self.id_lock = IdLock()
        self._client = client
        self._scheduler: Scheduler | None = None
        """None until the checks have started."""
        self._set_up(config, config, config.address)

    def _set_up(self, registered: ServiceConfig, checked: ServiceConfig, at: str) -> None:
        self.registration = Registration(
            self._client.registry,
            instance_of(registered),
            extra=registered.extra,
            external_checks=registered.external_checks,
        )
        others = (
            (*self._extra_results, self.proxy.check_name) if self.proxy else self._extra_results
        )
        self.health = HealthAggregator(checked, at, self.registration.report, others)

    async def lock_id(self) -> None:
        """Finalizes the instance ID. Must run before the ID is used. Raises StartError."""
        id_ = await self.id_lock.acquire(self.config, self._client)
        if id_ != self.config.id:
            self.config = replace(self.config, id=id_)
            self._set_up(self.config, self.config, self.config.address)

    async def open_proxy(self, groups: Iterable[ProxyGroup]) -> None:
        """Starts the service's proxy, if any, and waits until it is ready. Raises StartError."""
        for group in groups:
            if proxy := await group.create(self.config):
                self.proxy = proxy
                await proxy.open()
                self._set_up(proxy.registered, proxy.application, proxy.application_ip)
                return

    @property
    def interception(self) -> IsolatedNetwork | None:
        """Set if the application's traffic is intercepted transparently."""
        return self.proxy.interception if self.proxy else None

    def inherited(self) -> Sequence[int]:
        """Returns the claims that keep the application's ports private if it outlives the agent."""
        return self.proxy.inherited() if self.proxy else ()

    def start(
        self, scheduler: Scheduler, confined: ConfinedProber | None = None
    ) -> list[asyncio.Task[None]]:
        """Starts registration and health checks, and returns their tasks, which fail only with
        `RegistrationRejectedError`.

        `confined` runs the checks of an application with restricted privileges.
        """
        tasks = [self.registration.start()]
        if prober := confined or self.interception:
            scheduler = Scheduler(prober, eager=True)
        self._scheduler = scheduler
        self.health.start(scheduler, self._shared)
        if self.proxy:
            self.proxy.report_issuers(partial(self.health.set_result, ISSUERS, CheckStatus.UP))
            monitoring = self.proxy.monitor(
                partial(self.health.set_result, self.proxy.check_name),
                lambda registered: self.registration.set_metadata(registered.metadata),
            )
            tasks.append(asyncio.create_task(monitoring))
        return tasks

    def stop_checks(self) -> None:
        """Stops the health checks, if they have started."""
        if self._scheduler:
            self.health.stop(self._scheduler, self._shared)

    @property
    def check_names(self) -> set[str]:
        return {*self.config.external_checks, *(each.title for each in self.config.checks)}


class Agent:
    """The agent process. `run` returns its exit code."""

    def __init__(
        self,
        config: AgentConfig,
        client: AsyncClient,
        on_ready: Callable[[], None] | None = None,
        *,
        host: HostAgent | None = None,
        read_services: Callable[[], Sequence[ServiceConfig]] | None = None,
    ) -> None:
        """The services in `config` must have IDs and addresses. `on_ready` is called once all
        proxies accept connections. `read_services` returns the services after a SIGHUP."""
        self._host = host
        self._read_services = read_services
        self._reload_requested = asyncio.Event()
        self._reloading = asyncio.Lock()
        self._config = config
        self._on_ready = on_ready
        self._client = client
        self._proxy_groups: list[ProxyGroup] = []
        self._prober = Prober()
        self._host_prober: ProbeRunner = (
            ConfinedProber(self._prober, config.run_as) if config.run_as else self._prober
        )
        self._shared = SharedChecks(self._host_prober)
        self._processes: list[ChildProcess] = []
        self._services = [
            _Service(
                each,
                client,
                has_process=bool(each.command or config.command),
                restarts=config.restart,
                shared=self._shared,
            )
            for each in config.services
        ]
        self._restarting: list[asyncio.Task[None]] = []
        self._stop = asyncio.Event()
        self._skip_drain = asyncio.Event()
        self._kill = asyncio.Event()
        self._signal = signal.SIGTERM
        """The first shutdown signal received, which is forwarded to the applications."""

    async def _open_proxies(self) -> bool:
        """Starts all proxies. Returns False if a shutdown signal came first."""
        config = replace(self._config, services=tuple(each.config for each in self._services))
        for addon in addons():
            if group := await addon.proxies(config, self._client):
                self._proxy_groups.append(group)
        tasks = [
            asyncio.create_task(each.open_proxy(self._proxy_groups)) for each in self._services
        ]
        opening = asyncio.gather(*tasks)
        try:
            await wait_either(opening, self._stop)
            if not self._stop.is_set():
                await opening
        finally:
            await cancel_and_wait(*tasks, opening)
        return not self._stop.is_set()

    def _make_processes(self) -> None:
        shared: ChildProcess | None = None
        if self._config.command:
            shared = self._make_process(self._config.command, self._services, self._config.run_as)
        for service in self._services:
            command = service.config.command
            account = self._config.account_of(service.config)
            service.process = (
                self._make_process(command, (service,), account) if command else shared
            )

    def _make_process(
        self, argv: Sequence[str], services: Sequence[_Service], account: Account | None
    ) -> ChildProcess:
        """Creates a process. If it serves a single service, its environment identifies that
        service."""
        environment = {}
        command_prefix: Sequence[str] = ()
        if len(services) == 1:
            one = services[0].config
            environment = {
                "KVSTORE_NAMESPACE": one.namespace,
                "KVSTORE_SERVICE": one.service,
                "KVSTORE_INSTANCE_ID": one.id,
            }
            if proxy := services[0].proxy:
                environment |= proxy.environment
            if interception := services[0].interception:
                command_prefix = interception.command_prefix
        make: Callable[..., ChildProcess] = partial(ChildProcess, stop_with_agent=False)
        if self._config.stop_with_agent:
            make = partial(GuardedProcess, grace_s=self._config.stop_timeout_s)
        process = make(
            argv,
            environment,
            command_prefix=(*command_prefix, *run_as_prefix(account)),
            inherited=lambda: [each for service in services for each in service.inherited()],
        )
        self._processes.append(process)
        return process

    async def run(self) -> int:
        """Runs until shutdown and returns the exit code."""
        self._install_signal_handlers()
        scheduler = Scheduler(self._prober, eager=True)
        try:
            await asyncio.gather(*(each.lock_id() for each in self._services))
            if not await self._open_proxies():
                return AgentExit.STOPPED
            if self._host:
                await self._host.open(self._host_prober)
            if self._on_ready:
                self._on_ready()
            for group in self._proxy_groups:
                await group.start()
            self._make_processes()
            for process in self._processes:
                await process.start()
            code = await self._run_started(scheduler)
        except StartError as error:
            _LOG.error("%s", error.message)
            await self._stop_processes()
            return error.code
        finally:
            for each in self._services:
                each.id_lock.release()
            if self._host:
                await self._host.close()
            await self._shared.scheduler.close()
            await scheduler.close()
            await self._prober.close()
            await asyncio.gather(*(each.close() for each in self._proxy_groups))
        if code is not None:
            return code
        codes = [process.exit_code for process in self._processes]
        return next((each for each in codes if each), AgentExit.STOPPED)

    async def _run_started(self, scheduler: Scheduler) -> int | None:
        """Registers the services and runs until shutdown. Returns the exit code, or None to use the
        applications'."""
        tasks = [task for service in self._services for task in self._start(service, scheduler)]
        tasks.append(asyncio.create_task(self._reload_on_request(scheduler)))
        if self._host:
            tasks.append(asyncio.create_task(self._host.run()))
        if self._config.restart:
            self._restarting = [
                asyncio.create_task(keep_running(each, partial(self._report_status, each)))
                for each in self._processes
            ]
        watched = () if self._config.restart else self._processes
        exits = {asyncio.ensure_future(each.wait()): each for each in watched}
        stopping = asyncio.ensure_future(self._stop.wait())
        while not any(each.done() for each in (stopping, *exits, *tasks)):
            await asyncio.wait((stopping, *exits, *tasks), return_when=asyncio.FIRST_COMPLETED)
            # A reload ends the tasks of the services that it changes.
            tasks = [each for each in tasks if not each.done() or _has_failed(each)]
        stopping.cancel()
        error = next((each.exception() for each in tasks if each.done()), None)
        ended = [process for exit_future, process in exits.items() if exit_future.done()]
        code: int | None = None
        if error is not None:
            code = AgentExit.FAILED
            self._log_failure(error)
            reason = "agent stopping: a registration was rejected"
        elif ended:
            code = ended[0].exit_code
            reason = f"agent stopping: {ended[0].name} {ended[0].exit_description}"
            _LOG.warning("%s %s", ended[0].name, ended[0].exit_description)
        else:
            reason = f"stopped by {self._signal.name}"
        async with self._reloading:
            await self._shut_down(reason)
            for task in tasks:
                task.cancel()
        await asyncio.gather(*exits, *tasks, return_exceptions=True)
        return code

    def _start(self, service: _Service, scheduler: Scheduler) -> list[asyncio.Task[None]]:
        account = self._config.account_of(service.config)
        if account is None:
            return service.start(scheduler)
        prober = ConfinedProber(service.interception or self._prober, account)
        return service.start(scheduler, prober)

    def _report_status(self, process: ChildProcess, status: CheckStatus, text: str) -> None:
        """Reports a process's state to all of its services."""
        for each in self._services:
            if each.process is process:
                each.health.set_result(CHECK_NAME, status, text)

    def _log_failure(self, error: BaseException) -> None:
        if isinstance(error, RegistrationRejectedError):
            _LOG.error("%s", error)
        else:
            _LOG.error("stopping because of an unexpected error", exc_info=error)

    # ---- reloading -------------------------------------------------------------------------

    async def _reload_on_request(self, scheduler: Scheduler) -> None:
        while await self._reload_requested.wait():
            self._reload_requested.clear()
            try:
                async with self._reloading:
                    if self._host:
                        self._host.reload()
                    if self._read_services:
                        await self._replace_services(self._read_services(), scheduler)
            except (ConfigError, OSError) as error:
                _LOG.error("cannot reload; keeping the previous definitions: %s", error)

    async def _replace_services(
        self, configs: Sequence[ServiceConfig], scheduler: Scheduler
    ) -> None:
        """Registers new and changed services, then deregisters those that are gone."""
        previous = {(each.config.service, each.config.id): each for each in self._services}
        self._services = []
        for config in configs:
            service = old = previous.pop((config.service, config.id), None)
            if service is None or service.config != config or service.registration.rejected:
                service = _Service(config, self._client, shared=self._shared)
                service.process = next(iter(self._processes), None)
                if old:
                    service.id_lock = old.id_lock
                    await service.registration.take_over(
                        old.registration, old.check_names, service.check_names
                    )
                for task in self._start(service, scheduler):
                    task.add_done_callback(self._log_if_failed)  # the other services carry on
                if old:
                    old.stop_checks()
            self._services.append(service)
        for service in previous.values():
            service.stop_checks()
            service.id_lock.release()
        reason = "its definition was removed"
        await asyncio.gather(
            *(each.registration.deregister(reason, 0) for each in previous.values())
        )
        _LOG.info("reloaded the definition files")

    def _log_if_failed(self, task: asyncio.Task[None]) -> None:
        if _has_failed(task):
            _LOG.error("%s; correct that and reload again", task.exception())

    # ---- shutdown --------------------------------------------------------------------------

    async def _shut_down(self, reason: str) -> None:
        """Deregisters and drains all services, then stops the applications."""
        await cancel_and_wait(*self._restarting)
        for service in self._services:
            service.stop_checks()
        draining = asyncio.gather(
            self._drain_host(), *(self._drain(each, reason) for each in self._services)
        )
        await wait_either(draining, self._skip_drain)
        if self._skip_drain.is_set():
            _LOG.warning("received a second signal; skipping the drain")
        await self._stop_processes()
        await draining

    async def _drain_host(self) -> None:
        if self._host:
            await self._host.deregister()
            if any(each.running for each in self._processes):
                await wait_event(self._skip_drain, self._host.drain_s)

    async def _drain(self, service: _Service, reason: str) -> None:
        """Deregisters one service and returns when it has drained."""
        clock = asyncio.get_running_loop().time
        started_at = clock()
        process = service.process
        service.id_lock.release()  # an agent that starts during the drain is a restart
        grace_s = service.config.maintenance_grace_s
        if grace_s and await service.registration.keep_if_out_of_service(grace_s):
            return
        if process is not None and not process.running:  # there is nothing to drain
            await service.registration.deregister(f"{process.name} {process.exit_description}", 0.0)
            return
        drain_s = service.config.drain_s
        all_acknowledged = await service.registration.deregister(reason, drain_s)
        remaining_s = max(started_at, service.registration.removed_at) + drain_s - clock()
        if remaining_s <= 0:
            return
        if service.proxy:
            draining = service.proxy.drain(remaining_s, all_acknowledged=all_acknowledged)
            await wait_either(asyncio.ensure_future(draining), self._skip_drain)
        elif not all_acknowledged:
            _LOG.info(
                "draining %s for %.1f s because not all clients acknowledged",
                service.config.service,
                remaining_s,
            )
            await wait_event(self._skip_drain, remaining_s)

    async def _stop_processes(self) -> None:
        """Forwards the shutdown signal to all running applications and waits for them to exit."""
        running = [process for process in self._processes if process.running]
        for process in running:
            _LOG.info("forwarding %s to %s", self._signal.name, process.name)
        timeout_s = self._config.stop_timeout_s
        # An application that has exited may still have descendants.
        await asyncio.gather(
            *(each.stop(self._signal, timeout_s, self._kill) for each in self._processes)
        )
        for process in running:
            _LOG.info("%s %s", process.name, process.exit_description)

    # ---- signals ---------------------------------------------------------------------------

    def _install_signal_handlers(self) -> None:
        loop = asyncio.get_running_loop()
        for number in _STOP_SIGNALS:
            loop.add_signal_handler(number, self._on_stop_signal, number)
        for number in _FORWARDED_SIGNALS:
            loop.add_signal_handler(number, self._forward_signal, number)

    def _on_stop_signal(self, number: signal.Signals) -> None:
        if not self._stop.is_set():
            _LOG.info("received %s; deregistering", number.name)
            self._signal = number
            self._stop.set()
        elif not self._skip_drain.is_set():
            self._skip_drain.set()
        else:
            self._kill.set()

    def _forward_signal(self, number: signal.Signals) -> None:
        for process in self._processes:
            process.signal(number)
        if number is signal.SIGHUP:
            self._reload_requested.set()


def _has_failed(task: asyncio.Task[None]) -> bool:
    return not task.cancelled() and task.exception() is not None
