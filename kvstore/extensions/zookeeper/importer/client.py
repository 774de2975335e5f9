"""A read-only asyncio adapter for kazoo, the ZooKeeper client library (an optional dependency)."""

from __future__ import annotations

import asyncio
import importlib
import logging
import re
import threading
from collections.abc import Callable
from contextlib import suppress
from itertools import compress
from typing import Any, Final, NamedTuple

from kvstore.agent.importer import limits
from kvstore.agent.importer.source import SourceError
from kvstore.base.network.name_lookups import resolve_async

_SERVER: Final = re.compile(r"(\[[0-9a-f:.]+\]|[a-z0-9_.-]+)(?::([0-9]{1,5}))?")
_DEFAULT_PORT: Final = 2181
_SLOW_NAME_S: Final = 1.0
"""How long to wait for a lookup that the session does not need."""


class NodeMissingError(Exception):
    """The node does not exist."""


class AccessDeniedError(Exception):
    """The node's ACL does not permit the request."""


class Ensemble(NamedTuple):
    """A parsed connection string. Its text form is the same for any order of the servers."""

    servers: str
    chroot: str
    """Empty, or a path without a trailing slash."""

    def __str__(self) -> str:
        return self.servers + self.chroot


class ZooKeeperCredentials(NamedTuple):
    """How to authenticate to the ensemble. Any of the files turns on TLS."""

    digests: tuple[str, ...] = ()
    """NAME:PASSWORD pairs."""
    cacert: str = ""
    cert: str = ""
    key: str = ""
    sasl: tuple[str, str] | None = None
    """The name and password for SASL's DIGEST-MD5."""


def parse_ensemble(text: str) -> Ensemble:
    """Parses `HOST[:PORT],...[/CHROOT]`, with an optional `zookeeper://`. Raises ValueError."""
    if "@" in text.removeprefix("zookeeper://").partition("/")[0]:
        raise ValueError("it must not contain credentials; set KVSTORE_SOURCE_USER instead")
    hosts, _, chroot = text.removeprefix("zookeeper://").partition("/")
    servers = set()
    for host in hosts.lower().split(","):
        match = _SERVER.fullmatch(host.strip())
        if not match or not 0 < (port := int(match[2] or _DEFAULT_PORT)) < 2**16:
            raise ValueError(f"expected HOST:PORT,HOST:PORT[/CHROOT], got {host!r} as a server")
        servers.add(f"{match[1]}:{port}")
    chroot = chroot.removesuffix("/")
    if chroot and not {"", ".", ".."}.isdisjoint(chroot.split("/")):
        raise ValueError(f"the chroot {'/' + chroot!r} has an empty or relative segment")
    return Ensemble(",".join(sorted(servers)), chroot and "/" + chroot)


def child_path(parent: str, name: str) -> str:
    """Returns the path of a child."""
    return f"{parent.removesuffix('/')}/{name}"


class ZooKeeperClient:
    """One session. Paths are absolute: the caller adds the chroot.

    Requests raise NodeMissingError, AccessDeniedError or SourceError.
    """

    def __init__(
        self, ensemble: Ensemble, credentials: ZooKeeperCredentials, timeout_s: float = 0.0
    ) -> None:
        """With `timeout_s`, the session requests that timeout and sets `granted_timeout_s`. Raises
        ImportError if kazoo, or the library that it needs for SASL, is missing."""
        from kazoo import client, exceptions

        if credentials.sasl:
            importlib.import_module("puresasl")

        self.ensemble = ensemble
        self.has_certificate = bool(credentials.cert)
        self.changed = asyncio.Event()
        """Set when a watch fires or the connection is lost."""
        self._credentials, self._timeout_s = credentials, timeout_s
        self._new_client = client.KazooClient
        self._errors = exceptions
        self._kazoo: Any = None
        self._loop = asyncio.get_running_loop()
        self._slots = asyncio.Semaphore(limits.ZOOKEEPER_PIPELINE)
        self._log = _LastProblem()

    def without_login(self, timeout_s: float) -> ZooKeeperClient:
        """Returns another client, which has only this one's address and certificate."""
        credentials = self._credentials._replace(digests=(), sasl=None)
        return ZooKeeperClient(self.ensemble, credentials, timeout_s)

    async def connect(self) -> None:
        """Opens a session unless one is connected, and brings its server up to date."""
        if self._kazoo is None or not self._kazoo.connected:
            await self.close()
            await self._open()
        await self._request(self._kazoo.sync_async, "/")

    async def _open(self) -> None:
        digests, cacert, cert, key, sasl = self._credentials
        self._log.text, self._log.login_failed = "no response", False
        logger = logging.Logger("kazoo", logging.NOTSET if self._timeout_s else logging.WARNING)
        logger.addHandler(self._log)
        self._kazoo = self._new_client(
            await self._resolvable_servers(),
            timeout=self._timeout_s or limits.ZOOKEEPER_CONNECT_S,
            auth_data=[("digest", each) for each in digests],
            sasl_options=sasl and _sasl_options(*sasl),
            logger=logger,
            use_ssl=bool(cacert or cert),
            check_hostname=bool(cacert or cert),
            ca=cacert or None,
            certfile=cert or None,
            keyfile=key or cert or None,
        )
        self._kazoo.add_listener(self._notify)
        self._kazoo.start_async()
        deadline = self._loop.time() + limits.ZOOKEEPER_CONNECT_S
        while not self._kazoo.connected:
            self._check_login()
            if self._loop.time() > deadline:
                problem = self._log.text
                await self.close()
                raise SourceError(f"cannot connect to ZooKeeper at {self.ensemble}: {problem}")
            await asyncio.sleep(0.02)

    async def _resolvable_servers(self) -> str:
        """Omits the servers whose names are slow, because kazoo resolves all before it connects."""
        servers = self.ensemble.servers.split(",")
        hosts = [each.rpartition(":")[0].strip("[]") for each in servers]
        for _ in range(round(limits.ZOOKEEPER_CONNECT_S / _SLOW_NAME_S)):
            # A lookup that times out continues, and the next round shares it.
            lookups = (asyncio.wait_for(resolve_async(each), _SLOW_NAME_S) for each in hosts)
            results = await asyncio.gather(*lookups, return_exceptions=True)
            if found := list(compress(servers, (isinstance(each, list) for each in results))):
                return ",".join(found)
            if not any(isinstance(each, TimeoutError) for each in results):
                break
        raise SourceError(
            f"cannot connect to ZooKeeper at {self.ensemble}: cannot resolve {', '.join(hosts)}"
        )

    def _check_login(self) -> None:
        if self._log.login_failed:
            raise SourceError(
                f"cannot log in to ZooKeeper at {self.ensemble}: it rejected the credentials; "
                "check the name and password, and whether it expects --source-sasl"
            )

    @property
    def zxid(self) -> int:
        """The highest zxid that the session has seen. After `connect`, it is the ensemble's."""
        return int(self._kazoo.last_zxid)

    @property
    def granted_timeout_s(self) -> float:
        """The session timeout that the server has granted, or 0 if it has not."""
        return self._log.timeout_ms / 1000

    async def close(self) -> None:
        """Closes the session, if there is one."""
        kazoo, self._kazoo = self._kazoo, None
        if kazoo is not None:
            # kazoo joins its threads without a timeout. Without a connection, one may be in a
            # lookup.
            timeout_s = limits.ZOOKEEPER_CONNECT_S if kazoo.connected else _SLOW_NAME_S
            stopping = threading.Thread(target=self._stop, args=(kazoo,), daemon=True)
            stopping.start()
            await asyncio.to_thread(stopping.join, timeout_s)

    def _stop(self, kazoo: Any) -> None:
        with suppress(self._errors.KazooException, OSError):  # the session expires by itself
            kazoo.stop()
            kazoo.close()

    async def data(self, path: str, *, watch: bool = False) -> Any:
        """Returns a node's data and Stat."""
        return await self._request(self._kazoo.get_async, path, self._notify if watch else None)

    async def children(self, path: str, *, watch: bool = False) -> tuple[list[str], Any]:
        """Returns the sorted names of a node's children, and its Stat."""
        method = self._kazoo.get_children_async
        names, stat = await self._request(method, path, self._notify if watch else None, True)
        return sorted(names), stat

    async def acl(self, path: str) -> list[tuple[int, str, str]]:
        """Returns the permissions, scheme and ID of each entry of a node's ACL."""
        entries, _ = await self._request(self._kazoo.get_acls_async, path)
        return [(each.perms, each.id.scheme, each.id.id or "") for each in entries]

    async def stat(self, path: str, *, watch: bool = False) -> Any:
        """Returns a node's Stat, or None. A watch also reports the creation of the node."""
        return await self._request(self._kazoo.exists_async, path, self._notify if watch else None)

    def _notify(self, _event: object) -> None:
        """Runs in one of kazoo's threads."""
        self._loop.call_soon_threadsafe(self.changed.set)

    async def _request(self, method: Callable[..., Any], path: str, *arguments: object) -> Any:
        done = asyncio.Event()
        try:
            async with self._slots, asyncio.timeout(limits.REQUEST_TIMEOUT_S):
                result = method(path, *arguments)
                result.rawlink(lambda _: self._loop.call_soon_threadsafe(done.set))
                await done.wait()
            return result.get_nowait()
        except self._errors.NoNodeError:
            raise NodeMissingError(path) from None
        except self._errors.NoAuthError:
            raise AccessDeniedError(path) from None
        except (self._errors.KazooException, TimeoutError) as error:
            self._check_login()
            raise SourceError(
                f"cannot read {path} from ZooKeeper at {self.ensemble}: {type(error).__name__}"
            ) from None


async def check_chroot(client: ZooKeeperClient) -> None:
    """Raises SourceError if the ensemble's chroot does not exist."""
    chroot = client.ensemble.chroot
    with suppress(AccessDeniedError):
        if chroot and await client.stat(chroot) is None:
            raise SourceError(f"{chroot} does not exist in ZooKeeper; check the chroot")


def _sasl_options(user: str, password: str) -> dict[str, object]:
    # DIGEST-MD5 hashes a password as Latin-1 if it can, but pure-sasl always uses UTF-8.
    encoding = "latin-1" if max(password, default="") <= "\xff" else "utf-8"
    encoded = password.encode(encoding, "surrogateescape")
    return {"mechanism": "DIGEST-MD5", "username": user, "password": encoded}


class _LastProblem(logging.Handler):
    """Keeps what kazoo only logs: why a connection failed, and the session's timeout."""

    text = ""
    login_failed = False
    timeout_ms = 0

    def emit(self, record: logging.LogRecord) -> None:
        if "negotiated session timeout" in str(record.msg):
            self.timeout_ms = int(record.getMessage().split("timeout:")[1].split()[0])
        if record.levelno < logging.WARNING:
            return
        cause = record.exc_info and record.exc_info[1]
        self.text = str(cause) if cause else record.getMessage()
        self.login_failed |= self.text.startswith("AUTH_FAILED")
