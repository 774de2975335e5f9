"""Resolves host names so that a slow name delays nothing else.

The system's resolver blocks and cannot be interrupted. Event loops run it in a small thread pool,
where the lookups of callers that have timed out stay queued ahead of all other work, and they wait
for that pool when they close. Never pass a host name to an event loop; use this module.

Each name gets its own daemon thread, and concurrent callers share the result. Nothing is cached, so
the next lookup finds a changed address.
"""

from __future__ import annotations

import asyncio
import math
import os
import socket
import ssl
import threading
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Executor, Future
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import Any, Final

_RETRY_S: Final = 1.0
"""The age at which a new caller starts a lookup again, because the name may be back."""
THREADS_PER_LOOKUP: Final = 4


@dataclass
class _Lookup:
    result: Future[Any] = field(default_factory=Future)
    attempts: int = 0
    retry_at: float = -math.inf


class LookupExecutor(Executor):
    """Runs lookups without a queue. Equal calls share the result of the first that ends."""

    def __init__(self, names_max: float = math.inf) -> None:
        """`names_max` limits the lookups in flight, for names that the operator does not choose."""
        self._names_max = names_max
        self.reset()

    def reset(self) -> None:
        """Discards the lookups in flight. A forked child does not have their threads."""
        self._lock = threading.RLock()
        self._lookups: dict[tuple[Any, ...], _Lookup] = {}

    def submit[T](self, function: Callable[..., T], /, *args: Any) -> Future[T]:  # type: ignore[override]
        """Returns the future of `function(*args)`. Raises OSError if the lookup cannot start."""
        key = function, *args
        with self._lock:
            lookup = self._lookups.get(key) or _Lookup()
            if not lookup.attempts:
                if len(self._lookups) >= self._names_max:
                    raise socket.gaierror(socket.EAI_AGAIN, "too many lookups are in flight")
                lookup.result.set_running_or_notify_cancel()  # no caller can cancel it for others
            if lookup.attempts < THREADS_PER_LOOKUP and time.monotonic() >= lookup.retry_at:
                try:
                    threading.Thread(
                        target=self._run, args=(key, lookup), name="kvstore-lookup", daemon=True
                    ).start()
                except RuntimeError as error:
                    raise socket.gaierror(socket.EAI_AGAIN, str(error)) from None
                lookup.attempts += 1
                lookup.retry_at = time.monotonic() + _RETRY_S
                self._lookups[key] = lookup
            return lookup.result

    def _run(self, key: tuple[Any, ...], lookup: _Lookup) -> None:
        settle: Callable[[Any], None]
        try:
            settle, outcome = lookup.result.set_result, key[0](*key[1:])
        except Exception as error:
            settle, outcome = lookup.result.set_exception, error
        with self._lock:
            if self._lookups.get(key) is not lookup:
                return  # another attempt ended first
            del self._lookups[key]
        settle(outcome)


LOOKUPS: Final = LookupExecutor()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=LOOKUPS.reset)


def addresses_of(host: str) -> list[str]:
    """Returns a host's addresses. Blocks, so run it in a `LookupExecutor`. Raises OSError."""
    try:
        rows = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except UnicodeError:
        raise socket.gaierror(socket.EAI_NONAME, "not a host name") from None
    # This only formats the addresses, with the interface of a link-local one.
    numeric = socket.NI_NUMERICHOST | socket.NI_NUMERICSERV
    addresses: list[Any] = [(row[4][0], 0, *row[4][2:]) for row in rows]
    return list(dict.fromkeys(socket.getnameinfo(each, numeric)[0] for each in addresses))


def is_name(host: str) -> bool:
    """Returns whether `host` needs a lookup. The interface in `fe80::1%eth0` does too."""
    with suppress(ValueError):
        ip_address(host)
        return "%" in host
    return True


def resolve(host: str, timeout_s: float) -> list[str]:
    """Returns a host's addresses. Raises OSError."""
    try:
        return LOOKUPS.submit(addresses_of, host).result(timeout_s) if is_name(host) else [host]
    except TimeoutError:
        raise TimeoutError(f"no response from the name server within {timeout_s:g} s") from None


async def resolve_async(host: str, executor: LookupExecutor = LOOKUPS) -> list[str]:
    """Returns a host's addresses. The caller sets the timeout. Raises OSError."""
    if not is_name(host):
        return [host]
    return await asyncio.get_running_loop().run_in_executor(executor, addresses_of, host)


def connect(host: str, port: int, timeout_s: float) -> socket.socket:
    """Like `socket.create_connection`, but the timeout also applies to the lookup."""
    *others, last = resolve(host, timeout_s)
    for address in others:
        with suppress(OSError):
            return socket.create_connection((address, port), timeout_s)
    return socket.create_connection((last, port), timeout_s)


async def connect_async[P: asyncio.BaseProtocol](
    factory: Callable[[], P], host: str, port: int, tls: ssl.SSLContext | None = None
) -> P:
    """Like `loop.create_connection`, but returns only the protocol."""

    async def attempt(address: str) -> P:
        _, protocol = await asyncio.get_running_loop().create_connection(
            factory, address, port, ssl=tls, server_hostname=host if tls else None
        )
        return protocol

    return await try_addresses(await resolve_async(host), attempt)


async def try_addresses[T](addresses: Sequence[str], attempt: Callable[[str], Awaitable[T]]) -> T:
    """Tries the addresses in order until one responds. A TLS error is a response."""
    for address in addresses[:-1]:
        try:
            return await attempt(address)
        except OSError as error:
            if isinstance(error, ssl.SSLError):
                raise
    return await attempt(addresses[-1])
