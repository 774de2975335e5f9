"""Base class for an instance behind Envoy: its addresses, workload certificate and readiness.

The Envoy is either dedicated (`kvstore.agent.envoy.proxy`) or shared (`kvstore.agent.shared.seat`).
"""

from __future__ import annotations

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, TypeAlias

from kvstore.agent.config import ServiceConfig
from kvstore.agent.envoy import limits
from kvstore.agent.envoy.access_log import STDOUT, AccessLog, place_of_log
from kvstore.agent.envoy.addresses import ReservedAddresses
from kvstore.agent.envoy.admin import Admin, AdminError, Requests
from kvstore.agent.envoy.members import Members
from kvstore.agent.envoy.process import Envoy
from kvstore.agent.envoy.reporting import keep_reporting
from kvstore.agent.exits import AgentExit, StartError
from kvstore.agent.identity import Identity, IdentityRefused
from kvstore.agent.issuers.keeper import Issuers
from kvstore.client.aio import AsyncClient
from kvstore.mesh.shapes import TLS_MODE

__all__ = ("Change", "Fronted", "Make", "failed")

_LOG = logging.getLogger(__name__)

Change: TypeAlias = Callable[[ServiceConfig], None]
"""Receives the updated registration of the service."""

Make: TypeAlias = Callable[[str, str], Mapping[str, Any]]
"""Builds the bootstrap configuration from the certificate directory (empty if none) and the admin
socket path."""


class Fronted(ABC):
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
        self.issuers: Final = Issuers(config.service, keys)
        self._client = client
        self._identity = Identity(
            client, config.service, identity, namespace=config.namespace, key_file=False
        )
        self.no_identity = "no certificate has been requested yet"
        """The reason that there is no certificate, or an empty string if there is one."""
        self._listens: frozenset[str] = frozenset()
        self._tasks: list[asyncio.Task[None]] = []

    @property
    @abstractmethod
    def envoy(self) -> Envoy:
        """The Envoy process."""

    @abstractmethod
    async def start(self, make: Make, listens: frozenset[str]) -> None:
        """Starts Envoy and waits until it listens on all addresses in `listens`. Raises
        StartError."""

    @abstractmethod
    async def _show(self, identity: str) -> Awaitable[None]:
        """Makes Envoy use a certificate obtained after startup. Returns the remaining cleanup work.
        Raises StartError."""

    def begin(self, work: Coroutine[Any, Any, None], name: str) -> None:
        """Starts a background task that runs until `close`."""
        task = asyncio.create_task(work, name=name)
        task.add_done_callback(_look_at_end)
        self._tasks.append(task)

    def keep_log(self, wanted: str) -> None:
        """Watches the access log for rotation, if it is a file. Raises StartError."""
        path = place_of_log(wanted)
        if path and path != STDOUT:
            self.begin(AccessLog(path).keep(self.admin), "access log")

    def report_calls(self) -> None:
        """Starts reporting traffic statistics for `mesh top`."""
        self.begin(keep_reporting(self._client, self.admin, self.config), "traffic reporting")

    # ---- startup -------------------------------------------------------------------------------

    async def get_identity(self) -> None:
        """Waits until a certificate is issued or the request is rejected."""
        try:
            await self._identity.obtain()
        except IdentityRefused as error:
            self.no_identity = str(error)
            _LOG.info(
                "%s has no certificate and is running without mutual TLS; retrying every %.0f s: "
                "%s",
                self.config.service,
                limits.IDENTITY_AGAIN_S,
                error,
            )
            return
        self.no_identity = ""
        self.begin(self._identity.keep(), "identity")

    @property
    def _identity_directory(self) -> str:
        return str(self._identity.files.directory)

    @property
    def _shown_identity(self) -> str:
        """Directory of the certificate in use, or an empty string if there is none."""
        return "" if self.no_identity else self._identity_directory

    async def missing(self, admin: Admin | None = None) -> frozenset[str]:
        """Returns the addresses that Envoy is not listening on yet. Raises AdminError."""
        asked = admin or self.admin
        if await asked.is_ready():
            return self._listens - await asked.listening()
        return self._listens

    async def _wait_ready(self, envoy: Envoy, admin: Admin) -> None:
        clock = asyncio.get_running_loop().time
        patient_until = clock() + limits.PATIENCE_S
        while True:
            try:
                missing = await self.missing(admin)
            except AdminError as error:
                missing = frozenset((str(error),))
            if not missing:
                return
            if envoy.ends >= limits.ENDS_MAX:
                raise failed("envoy keeps exiting at startup; see its output above")
            if clock() > patient_until:
                trouble = envoy.log.trouble
                if trouble.is_final:
                    raise failed(f"the cluster rejected envoy: {trouble.text}")
                _LOG.warning(
                    "%s is waiting for envoy: %s",
                    self.config.service,
                    trouble.text or f"not ready: {', '.join(sorted(missing))}",
                )
                patient_until = clock() + limits.REPEATED_S
            await asyncio.sleep(limits.READY_LOOK_S)

    # ---- certificates obtained after startup ---------------------------------------------------

    @property
    def proof(self) -> dict[str, str]:
        """Instance metadata that advertises mutual TLS, if there is a certificate."""
        return {} if self.no_identity else dict((TLS_MODE,))

    def join(self, registered: ServiceConfig, change: Change) -> None:
        """Retries a rejected certificate request in the background, and advertises mutual TLS once
        Envoy uses it."""
        if self.no_identity:
            self.begin(self._join(registered, change), "identity")

    async def _join(self, registered: ServiceConfig, change: Change) -> None:
        while True:
            await asyncio.sleep(limits.IDENTITY_AGAIN_S)
            try:
                await self._identity.obtain()
                afterwards = await self._show(self._identity_directory)
                break
            except IdentityRefused as error:
                _LOG.debug("%s", error)
            except (StartError, OSError) as error:
                _LOG.warning(
                    "obtained a certificate, but cannot start envoy with it: %s; retrying", error
                )
        self.no_identity = ""
        change(replace(registered, metadata={**registered.metadata, **self.proof}))
        _LOG.info("%s now uses mutual TLS", self.config.service)
        await asyncio.gather(self._identity.keep(), afterwards)

    # ---- shutdown ------------------------------------------------------------------------------

    async def quiet(
        self, ask: Callable[[], Awaitable[Requests]], quiet_s: float, timeout_s: float
    ) -> None:
        """Waits until there have been no active or new requests for `quiet_s`, or until `timeout_s`
        elapses."""
        clock = asyncio.get_running_loop().time
        end = clock() + timeout_s
        total, since = -1, clock()
        try:
            while clock() < end:
                requests = await ask()
                if requests.active or requests.total != total:
                    total, since = requests.total, clock()
                elif clock() - since >= quiet_s:
                    return
                await asyncio.sleep(limits.QUIET_LOOK_S)
        except AdminError as error:
            _LOG.debug("%s", error)

    @abstractmethod
    async def close(self) -> None:
        """Stops all tasks and processes and releases all resources."""

    async def _end_tasks(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)


def _look_at_end(task: asyncio.Task[None]) -> None:
    """Logs a background task's exception, since the task is never awaited."""
    if not task.cancelled() and (error := task.exception()) is not None:
        _LOG.error(
            "background task failed (%s); envoy keeps running: %s",
            task.get_name(),
            error,
            exc_info=error,
        )


def failed(sentence: str) -> StartError:
    """Returns a StartError with the exit code `FAILED`."""
    return StartError(AgentExit.FAILED, sentence)
