"""One Envoy with all that it needs: a folder, addresses, a certificate, its file, and its
administration.

Its owner, a sidecar or a gateway, decides what it serves.

Envoy looks only at its start whether there is a certificate. If one comes later, another Envoy
takes the place of the first. Both listen at the same addresses for a moment.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Awaitable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from kvstore.agent.config import MeshConfig, ServiceConfig
from kvstore.agent.envoy import limits
from kvstore.agent.envoy.addresses import ReservedAddresses
from kvstore.agent.envoy.admin import Admin, AdminError
from kvstore.agent.envoy.bootstrap import KEYS_SOCKET
from kvstore.agent.envoy.ending import Ending
from kvstore.agent.envoy.folder import Folder
from kvstore.agent.envoy.fronted import Change, Fronted, Make, failed
from kvstore.agent.envoy.members import Members
from kvstore.agent.envoy.process import Envoy
from kvstore.agent.exits import StartError
from kvstore.client.aio import AsyncClient
from kvstore.client.base import connection_of
from kvstore.client.errors import KvError

__all__ = ("Change", "Proxy")

_LOG = logging.getLogger(__name__)


class _Replaced(NamedTuple):
    """An Envoy that was replaced, and the socket of its administration."""

    envoy: Envoy
    socket: Path


class Proxy(Fronted):
    """The Envoy of one instance. Close it, even if it was not started."""

    def __init__(
        self, config: ServiceConfig, client: AsyncClient, binary: str, *, stop_with_agent: bool
    ) -> None:
        """`config` has an id and an address. Raises StartError."""
        self._folder = Folder(config.service, stop_with_agent=stop_with_agent)
        directory = self._folder.path
        super().__init__(
            config,
            client,
            directory=directory,
            admin=Admin(self._folder.socket),
            members=Members(connection_of(client), directory),
            reserved=ReservedAddresses(),
            identity=directory / "identity",
            keys=directory / KEYS_SOCKET,
        )
        self._ending = Ending(config.service, self.admin, self._renew)
        share = (config.edge or config.mesh or MeshConfig()).share
        cleanup = self._folder.remove_after_exit()
        self._make_envoy = partial(
            Envoy,
            binary,
            self.directory / "envoy.json",
            threads=share.threads,
            stop_with_agent=stop_with_agent,
            drain_s=limits.DRAIN_GATEWAY_S if config.edge else limits.DRAIN_S,
            report=self._ending.take,
            inherited=lambda: (*cleanup, *self.reserved.claims.descriptors()),
        )
        self._envoy = self._make_envoy()
        self._succession = asyncio.Lock()
        """Only one Envoy at a time takes the place of another."""
        self._replaced = 0
        """How many Envoys were replaced."""
        self._others: list[Envoy] = []
        """Envoys that are about to take over, or that were replaced."""
        self._make: Make | None = None
        self._written = ("", "")
        """The identity and the socket in the file that Envoy starts with."""

    @property
    def envoy(self) -> Envoy:
        return self._envoy

    # ---- the start -----------------------------------------------------------------------------

    async def start(self, make: Make, listens: frozenset[str]) -> None:
        self._make, self._listens = make, listens
        self._write(self._shown_identity)
        self.members.write_files()
        if self.members.has_login:
            try:
                await self.members.renew_token()
            except KvError as error:
                raise failed(f"the agent cannot log in: {error.message}") from None
        self.begin(self.issuers.keep(), "keys of issuers")
        await self.envoy.start()
        await self._wait_ready(self.envoy, self.admin)
        self.begin(self._ending.keep(), "look at connections that last")

    def _write(self, identity: str, socket: str = "") -> None:
        """Writes the file that Envoy starts with."""
        assert self._make is not None
        self._written = identity, socket
        told = self._make(identity, socket or str(self._folder.socket))
        (self.directory / "envoy.json").write_text(json.dumps(told, indent=1))

    def rewrite(self) -> None:
        """Writes the file that Envoy starts with once more, if there is one, since its owner has
        news."""
        if self._make is not None:
            self._write(*self._written)

    # ---- a certificate that comes later --------------------------------------------------------

    async def _show(self, identity: str) -> Awaitable[None]:
        async with self._succession:
            before = await self._succeed(identity)
        return self._retire(before, limits.LEAVING_S)

    async def _renew(self) -> None:
        """Replaces Envoy, so that all connections end that it has."""
        try:
            async with self._succession:
                before = await self._succeed(self._shown_identity)
        except (StartError, OSError) as error:
            _LOG.warning("there is no other Envoy to take over: %s; trying again", error)
            return
        await self._retire(before, limits.DENIED_S)

    async def _succeed(self, identity: str) -> _Replaced:
        """Replaces the running Envoy by a new one, and returns the old one. Raises StartError."""
        before, after = self.envoy, self._make_envoy()
        socket = self._folder.socket.with_name("next.sock")
        self._others.append(after)
        try:
            self._write(identity, str(socket))
            await after.start()
            await self._wait_ready(after, Admin(socket))
        except BaseException:
            await after.stop()
            self._others.remove(after)
            self._write(self._shown_identity)
            raise
        self._replaced += 1
        left = self._folder.socket.with_name(f"left{self._replaced}.sock")
        left.hardlink_to(self._folder.socket)
        socket.replace(self._folder.socket)
        self._write(identity)  # for the next start
        before.is_leaving = True
        self._others.remove(after)
        self._others.append(before)
        self._envoy = after
        return _Replaced(before, left)

    async def _retire(self, replaced: _Replaced, within_s: float) -> None:
        """Ends an Envoy when its last connection is over, or the time."""
        envoy, admin = replaced.envoy, Admin(replaced.socket)
        clock = asyncio.get_running_loop().time
        end = clock() + within_s
        try:
            await admin.leave()
            while clock() < end and await admin.connections():  # noqa: ASYNC110 - nothing tells us
                await asyncio.sleep(min(limits.LOOK_S, within_s))
        except AdminError as error:
            _LOG.debug("%s", error)
        await envoy.stop()
        self._others.remove(envoy)
        replaced.socket.unlink(missing_ok=True)

    # ---- the end -------------------------------------------------------------------------------

    async def close(self) -> None:
        await self._end_tasks()
        await asyncio.gather(*(each.stop() for each in (self.envoy, *self._others)))
        self.reserved.close()
        await asyncio.to_thread(self._folder.close)
