"""One instance behind an Envoy: its addresses, its certificate, and whether Envoy is ready for it.

The Envoy is its own (`kvstore.agent.envoy.proxy`), or one for several programs
(`kvstore.agent.shared.seat`).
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
"""Gets the service as others should see it from now on."""

Make: TypeAlias = Callable[[str, str], Mapping[str, Any]]
"""Returns Envoy's file. It gets the directory of the certificate, which is empty if there is none,
and the socket of Envoy's administration."""


class Fronted(ABC):
    """One instance behind an Envoy. Close it, even if it was not started."""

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
        """`config` has an id and an address. `identity` is the directory of the certificate, and
        `keys` the socket at which Envoy gets the keys of issuers."""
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
        self.no_identity = "nobody has asked for a certificate yet"
        """The reason why there is no certificate. Empty if there is one."""
        self._listens: frozenset[str] = frozenset()
        self._tasks: list[asyncio.Task[None]] = []

    @property
    @abstractmethod
    def envoy(self) -> Envoy:
        """The process of the Envoy in front of it."""

    @abstractmethod
    async def start(self, make: Make, listens: frozenset[str]) -> None:
        """Returns when Envoy takes connections at all these addresses. Raises StartError."""

    @abstractmethod
    async def _show(self, identity: str) -> Awaitable[None]:
        """Has Envoy use a certificate that came late. Returns what has to be done after that.
        Raises StartError."""

    def begin(self, work: Coroutine[Any, Any, None], name: str) -> None:
        """Starts work that goes on until the end."""
        task = asyncio.create_task(work, name=name)
        task.add_done_callback(_look_at_end)
        self._tasks.append(task)

    def keep_log(self, wanted: str) -> None:
        """Follows the access log, if it is a file. Raises StartError."""
        path = place_of_log(wanted)
        if path and path != STDOUT:
            self.begin(AccessLog(path).keep(self.admin), "access log")

    def report_calls(self) -> None:
        """Reports what the program calls, as long as somebody looks."""
        self.begin(keep_reporting(self._client, self.admin, self.config), "figures")

    # ---- the start -----------------------------------------------------------------------------

    async def get_identity(self) -> None:
        """Returns when there is a certificate, or when it is clear that there will be none
        for now."""
        try:
            await self._identity.obtain()
        except IdentityRefused as error:
            self.no_identity = str(error)
            _LOG.info(
                "%s speaks to others without mutual TLS, and asks again every %.0f s: %s",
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
        """The directory of the certificate that others know of. Empty if there is none."""
        return "" if self.no_identity else self._identity_directory

    async def missing(self, admin: Admin | None = None) -> frozenset[str]:
        """Returns the addresses at which Envoy takes no connections yet. Raises AdminError."""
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
                raise failed("envoy ends whenever it is started; what it said is above")
            if clock() > patient_until:
                trouble = envoy.log.trouble
                if trouble.is_final:
                    raise failed(f"the cluster refuses its Envoy: {trouble.text}")
                _LOG.warning(
                    "%s waits for its Envoy: %s",
                    self.config.service,
                    trouble.text or f"nothing yet at {', '.join(sorted(missing))}",
                )
                patient_until = clock() + limits.REPEATED_S
            await asyncio.sleep(limits.READY_LOOK_S)

    # ---- a certificate that comes later --------------------------------------------------------

    @property
    def proof(self) -> dict[str, str]:
        """Metadata for an instance that can prove its identity."""
        return {} if self.no_identity else dict((TLS_MODE,))

    def join(self, registered: ServiceConfig, change: Change) -> None:
        """Asks again for a certificate if it was refused. Callers hear of it once Envoy has it."""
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
                _LOG.warning("there is a certificate, and no Envoy with it: %s; trying on", error)
        self.no_identity = ""
        change(replace(registered, metadata={**registered.metadata, **self.proof}))
        _LOG.info("%s speaks to others with mutual TLS from now on", self.config.service)
        await asyncio.gather(self._identity.keep(), afterwards)

    # ---- the end -------------------------------------------------------------------------------

    async def quiet(
        self, ask: Callable[[], Awaitable[Requests]], quiet_s: float, timeout_s: float
    ) -> None:
        """Returns when all requests are answered and no new one has come for `quiet_s`, or when the
        time is over."""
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
        """Ends everything and leaves nothing behind."""

    async def _end_tasks(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)


def _look_at_end(task: asyncio.Task[None]) -> None:
    """Logs the error of a task. Nobody waits for these tasks, so nobody would notice."""
    if not task.cancelled() and (error := task.exception()) is not None:
        _LOG.error("envoy goes on without its %s: %s", task.get_name(), error, exc_info=error)


def failed(sentence: str) -> StartError:
    """Makes the error of an agent that cannot do its work."""
    return StartError(AgentExit.FAILED, sentence)
