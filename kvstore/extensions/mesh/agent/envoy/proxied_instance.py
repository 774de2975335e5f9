"""Base class for an instance behind Envoy: its addresses, workload certificate and readiness.

The Envoy is either dedicated (`kvstore.extensions.mesh.agent.envoy.proxy`) or shared
(`kvstore.extensions.mesh.agent.shared_proxy.shared_envoy`).
"""

from __future__ import annotations

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from kvstore.agent.config import ServiceConfig
from kvstore.agent.exits import AgentExit, StartError
from kvstore.base.tasks import cancel_and_wait
from kvstore.client import KvError
from kvstore.client.aio import AsyncClient
from kvstore.extensions.mesh.agent.envoy import limits
from kvstore.extensions.mesh.agent.envoy.access_log import STDOUT, AccessLog, resolve_log_path
from kvstore.extensions.mesh.agent.envoy.addresses import ReservedAddresses
from kvstore.extensions.mesh.agent.envoy.admin import Admin, AdminError, Requests
from kvstore.extensions.mesh.agent.envoy.members import Members
from kvstore.extensions.mesh.agent.envoy.process import Envoy, StreamFailure
from kvstore.extensions.mesh.agent.envoy.reporting import run_reporter
from kvstore.extensions.mesh.agent.identity import Identity, IdentityDeniedError
from kvstore.extensions.mesh.agent.jwks.cache import JwksCache
from kvstore.extensions.mesh.resources.common_types import TLS_MODE

_LOG = logging.getLogger(__name__)

STARTUP_EXITS_MAX: Final = 3
"""Number of exits before readiness after which startup fails."""
IDENTITY_RETRY_S: Final = 30.0
"""Retry interval for a certificate request that was rejected at startup."""
IDLE_POLL_S: Final = 0.05

type UpdateRegistration = Callable[[ServiceConfig], None]
"""Receives the updated registration of the service."""

type BootstrapBuilder = Callable[[str, str], Mapping[str, Any]]
"""Builds the bootstrap configuration from the certificate directory (empty if none) and the admin
socket path."""


class ProxiedInstance(ABC):
    """An instance behind Envoy. Must be closed, even if it was never started."""

    def __init__(
        self,
        config: ServiceConfig,
        client: AsyncClient,
        *,
        directory: Path,
        admin: Admin,
        members: Members,
        reserved: ReservedAddresses,
        identity: Path,
        keys: Path,
    ) -> None:
        """`config` must have an ID and an address. `identity` is the certificate directory, and
        `keys` is the JWKS socket."""
        self.config: Final = config
        self.directory: Final = directory
        self.admin: Final = admin
        self.members: Final = members
        self.reserved: Final = reserved
        self.issuers: Final = JwksCache(config.service, keys)
        self._client = client
        self._identity = Identity(
            client, config.service, identity, namespace=config.namespace, key_file=False
        )
        self.no_identity = "no certificate has been requested yet"
        """The reason that there is no certificate, or an empty string if there is one."""
        self._build_bootstrap: BootstrapBuilder | None = None
        self._listens: frozenset[str] = frozenset()
        self._tasks: list[asyncio.Task[None]] = []

    @property
    @abstractmethod
    def envoy(self) -> Envoy:
        """The Envoy process."""

    @abstractmethod
    async def start(self, build_bootstrap: BootstrapBuilder, listens: frozenset[str]) -> None:
        """Starts Envoy and waits until it listens on all addresses in `listens`. Raises
        StartError."""

    @abstractmethod
    async def _use_certificate(self, identity: str) -> Awaitable[None]:
        """Makes Envoy use a certificate obtained after startup. Returns the remaining cleanup work.
        Raises StartError."""

    def spawn(self, work: Coroutine[Any, Any, None], name: str) -> None:
        """Starts a background task that runs until `close`."""
        task = asyncio.create_task(work, name=name)
        task.add_done_callback(_log_task_error)
        self._tasks.append(task)

    def watch_access_log(self, target: str) -> None:
        """Watches the access log for rotation, if it is a file. Raises StartError."""
        path = resolve_log_path(target)
        if path and path != STDOUT:
            self.spawn(AccessLog(path).run(self.admin), "access log")

    def report_traffic(self) -> None:
        """Starts reporting traffic statistics for `mesh top`."""
        self.spawn(run_reporter(self._client, self.admin, self.config), "traffic reporting")

    # ---- startup -------------------------------------------------------------------------------

    async def get_identity(self) -> None:
        """Waits until a certificate is issued or the request is rejected. Raises StartError if
        that leaves a sidecar with plaintext that its operator has not allowed."""
        try:
            await self._identity.obtain()
        except IdentityDeniedError as error:
            if self.config.mesh and not self.config.mesh.allow_plaintext:
                raise failed(
                    f"{error}. To run the sidecar without mutual TLS instead, pass "
                    "--allow-plaintext, or set allow_plaintext under mesh in the configuration file"
                ) from None
            self.no_identity = str(error)
            if self.config.edge:
                _LOG.warning(
                    "the gateway has no certificate, so it does not call services that use mutual "
                    "TLS, unless a PeerAuthentication with the mode PERMISSIVE allows plaintext; "
                    "retrying every %.0f s: %s",
                    IDENTITY_RETRY_S,
                    error,
                )
                return
            _LOG.info(
                "%s has no certificate and is running without mutual TLS; retrying every %.0f s: "
                "%s",
                self.config.service,
                IDENTITY_RETRY_S,
                error,
            )
            return
        self.no_identity = ""
        self.spawn(self._identity.renew_forever(), "identity")

    @property
    def _identity_directory(self) -> str:
        return str(self._identity.files.directory)

    @property
    def _active_identity(self) -> str:
        """Directory of the certificate in use, or an empty string if there is none."""
        return "" if self.no_identity else self._identity_directory

    async def missing(self, admin: Admin | None = None) -> frozenset[str]:
        """Returns the addresses that Envoy is not listening on yet. Raises AdminError."""
        client = admin or self.admin
        if await client.is_ready():
            return self._listens - await client.listening()
        return self._listens

    async def _wait_ready(self, envoy: Envoy, admin: Admin) -> None:
        clock = asyncio.get_running_loop().time
        warn_at = clock() + limits.STARTUP_WARNING_S
        while True:
            try:
                missing = await self.missing(admin)
            except AdminError as error:
                missing = frozenset((str(error),))
            if not missing:
                return
            if envoy.exit_count >= STARTUP_EXITS_MAX:
                raise failed("envoy keeps exiting at startup; see its output above")
            if self.members.may_renew_after(envoy.log.stream_failure.text):
                # With JWTs, any change to users since the login has outdated the token.
                envoy.log.stream_failure = StreamFailure()
                with suppress(KvError):  # Envoy is rejected again, which repeats the attempt
                    await self.members.renew_token()
            if clock() > warn_at:
                stream_error = envoy.log.stream_failure
                if stream_error.is_final:
                    raise failed(f"the cluster rejected envoy: {stream_error.text}")
                _LOG.warning(
                    "%s is waiting for envoy: %s",
                    self.config.service,
                    stream_error.text or f"not ready: {', '.join(sorted(missing))}",
                )
                warn_at = clock() + limits.REPEATED_S
            await asyncio.sleep(limits.READY_POLL_S)

    # ---- certificates obtained after startup ---------------------------------------------------

    @property
    def tls_metadata(self) -> dict[str, str]:
        """Instance metadata that advertises mutual TLS, if there is a certificate."""
        return {} if self.no_identity else dict((TLS_MODE,))

    def retry_identity(
        self, registered: ServiceConfig, update_registration: UpdateRegistration
    ) -> None:
        """Retries a rejected certificate request in the background, and advertises mutual TLS once
        Envoy uses it."""
        if self.no_identity:
            self.spawn(self._retry_identity(registered, update_registration), "identity")

    async def _retry_identity(
        self, registered: ServiceConfig, update_registration: UpdateRegistration
    ) -> None:
        while True:
            await asyncio.sleep(IDENTITY_RETRY_S)
            try:
                await self._identity.obtain()
                afterwards = await self._use_certificate(self._identity_directory)
                break
            except IdentityDeniedError as error:
                _LOG.debug("%s", error)
            except (StartError, OSError) as error:
                _LOG.warning(
                    "obtained a certificate, but cannot start envoy with it: %s; retrying", error
                )
        self.no_identity = ""
        update_registration(
            replace(registered, metadata={**registered.metadata, **self.tls_metadata})
        )
        _LOG.info("%s now uses mutual TLS", self.config.service)
        await asyncio.gather(self._identity.renew_forever(), afterwards)

    # ---- shutdown ------------------------------------------------------------------------------

    async def wait_idle(
        self, get_requests: Callable[[], Awaitable[Requests]], quiet_s: float, timeout_s: float
    ) -> None:
        """Waits until there have been no active or new requests for `quiet_s`, or until `timeout_s`
        elapses."""
        clock = asyncio.get_running_loop().time
        end = clock() + timeout_s
        total, since = -1, clock()
        try:
            while clock() < end:
                requests = await get_requests()
                if requests.active or requests.total != total:
                    total, since = requests.total, clock()
                elif clock() - since >= quiet_s:
                    return
                await asyncio.sleep(IDLE_POLL_S)
        except AdminError as error:
            _LOG.debug("%s", error)

    async def close(self) -> None:
        """Stops all tasks. Subclasses then stop their processes and release their resources."""
        await cancel_and_wait(*self._tasks)


def _log_task_error(task: asyncio.Task[None]) -> None:
    """Logs a background task's exception, since the task is never awaited."""
    if not task.cancelled() and (error := task.exception()) is not None:
        _LOG.error(
            "background task failed (%s); envoy keeps running: %s",
            task.get_name(),
            error,
            exc_info=error,
        )


def failed(message: str) -> StartError:
    """Returns a StartError with the exit code `FAILED`."""
    return StartError(AgentExit.FAILED, message)
