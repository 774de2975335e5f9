"""A dedicated Envoy with its runtime directory, addresses, certificate, bootstrap file and admin
API.

The owning sidecar or gateway decides what it serves.

Envoy checks for a certificate only at startup. If one is issued later, a new Envoy replaces the old
one, and both briefly listen on the same addresses.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Awaitable
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.agent.config import MeshConfig, ServiceConfig
from kvstore.agent.exits import StartError
from kvstore.client import KvError
from kvstore.client.aio import AsyncClient
from kvstore.client.base import connection_of
from kvstore.extensions.mesh.agent.envoy import limits
from kvstore.extensions.mesh.agent.envoy.addresses import ReservedAddresses
from kvstore.extensions.mesh.agent.envoy.admin import Admin, AdminError
from kvstore.extensions.mesh.agent.envoy.bootstrap import KEYS_SOCKET
from kvstore.extensions.mesh.agent.envoy.members import Members
from kvstore.extensions.mesh.agent.envoy.process import Envoy
from kvstore.extensions.mesh.agent.envoy.proxied_instance import (
    BootstrapBuilder,
    ProxiedInstance,
    failed,
)
from kvstore.extensions.mesh.agent.envoy.runtime_directory import RuntimeDirectory
from kvstore.extensions.mesh.agent.envoy.terminator import ConnectionTerminator

_LOG = logging.getLogger(__name__)

REPLACED_DRAIN_S: Final = 600.0
"""Maximum drain time for a replaced Envoy."""
DENIED_S: Final = 5.0
"""Drain time for an Envoy that was replaced in order to close denied connections."""
DRAIN_S: Final = 86_400
"""Drain time for a sidecar's connections after a listener update."""
DRAIN_GATEWAY_S: Final = 600
"""Drain time for a gateway. It is shorter because the update may now require client
certificates."""


class _Replaced(NamedTuple):
    """A replaced Envoy and its admin socket."""

    envoy: Envoy
    socket: Path


class Proxy(ProxiedInstance):
    """The dedicated Envoy of one instance. Must be closed, even if it was never started."""

    def __init__(
        self, config: ServiceConfig, client: AsyncClient, binary: str, *, stop_with_agent: bool
    ) -> None:
        """`config` must have an ID and an address. Raises StartError."""
        self._runtime_directory = RuntimeDirectory(config.service, stop_with_agent=stop_with_agent)
        directory = self._runtime_directory.path
        super().__init__(
            config,
            client,
            directory=directory,
            admin=Admin(self._runtime_directory.socket),
            members=Members(connection_of(client), directory),
            reserved=ReservedAddresses(),
            identity=directory / "identity",
            keys=directory / KEYS_SOCKET,
        )
        self._terminator = ConnectionTerminator(config.service, self.admin, self._restart)
        resources = (config.edge or config.mesh or MeshConfig()).share
        cleanup = self._runtime_directory.remove_after_exit()
        self._make_envoy = partial(
            Envoy,
            binary,
            self.directory / "envoy.json",
            threads=resources.threads,
            stop_with_agent=stop_with_agent,
            drain_s=DRAIN_GATEWAY_S if config.edge else DRAIN_S,
            report=self._terminator.add,
            inherited=lambda: (*cleanup, *self.reserved.claims.descriptors()),
        )
        self._envoy = self._make_envoy()
        self._replace_lock = asyncio.Lock()
        """Serializes Envoy replacements."""
        self._replaced = 0
        """Number of replacements so far."""
        self._others: list[Envoy] = []
        """Envoys that are starting up as a replacement, or draining."""
        self._written = ("", "")
        """The certificate directory and admin socket in the current bootstrap file."""

    @property
    def envoy(self) -> Envoy:
        return self._envoy

    # ---- startup -------------------------------------------------------------------------------

    async def start(self, build_bootstrap: BootstrapBuilder, listens: frozenset[str]) -> None:
        self._build_bootstrap, self._listens = build_bootstrap, listens
        self._write(self._active_identity)
        self.members.write_files()
        if self.members.has_login:
            try:
                await self.members.renew_token()
            except KvError as error:
                raise failed(f"the agent cannot log in: {error.message}") from None
        self.spawn(self.issuers.serve(), "JWKS server")
        await self.envoy.start()
        await self._wait_ready(self.envoy, self.admin)
        self.spawn(self._terminator.run(), "connection reauthorization")

    def _write(self, identity: str, socket: str = "") -> None:
        """Writes the bootstrap file."""
        assert self._build_bootstrap is not None
        self._written = identity, socket
        bootstrap = self._build_bootstrap(identity, socket or str(self._runtime_directory.socket))
        (self.directory / "envoy.json").write_text(json.dumps(bootstrap, indent=1))

    def rewrite(self) -> None:
        """Regenerates the bootstrap file, if there is one, after its inputs have changed."""
        if self._build_bootstrap is not None:
            self._write(*self._written)

    # ---- replacing Envoy -----------------------------------------------------------------------

    async def _use_certificate(self, identity: str) -> Awaitable[None]:
        async with self._replace_lock:
            before = await self._replace(identity)
        return self._retire(before, REPLACED_DRAIN_S)

    async def _restart(self) -> None:
        """Replaces Envoy in order to close all of its connections."""
        try:
            async with self._replace_lock:
                before = await self._replace(self._active_identity)
        except (StartError, OSError) as error:
            _LOG.warning("cannot start a replacement envoy: %s; will retry", error)
            return
        await self._retire(before, DENIED_S)

    async def _replace(self, identity: str) -> _Replaced:
        """Replaces the running Envoy with a new one and returns the old one. Raises StartError."""
        before, after = self.envoy, self._make_envoy()
        socket = self._runtime_directory.socket.with_name("next.sock")
        self._others.append(after)
        try:
            self._write(identity, str(socket))
            await after.start()
            await self._wait_ready(after, Admin(socket))
        except BaseException:
            await after.stop()
            self._others.remove(after)
            self._write(self._active_identity)
            raise
        self._replaced += 1
        old_socket = self._runtime_directory.socket.with_name(f"left{self._replaced}.sock")
        old_socket.hardlink_to(self._runtime_directory.socket)
        socket.replace(self._runtime_directory.socket)
        self._write(identity)  # for the next restart
        before.is_replaced = True
        self._others.remove(after)
        self._others.append(before)
        self._envoy = after
        return _Replaced(before, old_socket)

    async def _retire(self, replaced: _Replaced, within_s: float) -> None:
        """Drains a replaced Envoy for at most `within_s`, then stops it."""
        envoy, admin = replaced.envoy, Admin(replaced.socket)
        clock = asyncio.get_running_loop().time
        end = clock() + within_s
        try:
            await admin.drain()
            while clock() < end and await admin.connections():  # noqa: ASYNC110 - nothing tells us
                await asyncio.sleep(min(limits.CHECK_INTERVAL_MAX_S, within_s))
        except AdminError as error:
            _LOG.debug("%s", error)
        await envoy.stop()
        self._others.remove(envoy)
        replaced.socket.unlink(missing_ok=True)

    # ---- shutdown ------------------------------------------------------------------------------

    async def close(self) -> None:
        await super().close()
        await asyncio.gather(*(each.stop() for each in (self.envoy, *self._others)))
        self.reserved.close()
        await asyncio.to_thread(self._runtime_directory.close)
