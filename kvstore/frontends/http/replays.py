"""Responses that aiohttp has sent and that the fast path may send again."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from typing import Final, NamedTuple, TypeAlias

from aiohttp import web

from kvstore.base.bounded_cache import BoundedCache
from kvstore.frontends.http.time_slicing import TimeSlice

REPLAYS_BYTES_MAX: Final = 64 * 1024 * 1024
"""Total size of one server's recorded responses. Bodies are shared with the front end's cache."""
REPLAY_BYTES_MAX: Final = 8 * 1024 * 1024
"""Maximum size of one recorded response."""
REPLAY_OVERHEAD_BYTES: Final = 2048
"""Approximate size of a recorded response's key and checks, without parts of the request."""
PARSED_TARGET_FACTOR: Final = 40
"""Maximum memory per byte of a parsed request target. `?aa&ab&…` comes close to it."""
SWEEP_S: Final = 60.0
"""A recorded response is dropped if it is not used between two sweeps."""
JOINED_BYTES_MAX: Final = 64 * 1024
"""Smaller bodies are copied behind their headers, which saves a system call."""

Check: TypeAlias = Callable[[], bool]
ReplayKey: TypeAlias = tuple[bytes, bool, str | None]
"""The request's key, whether the connection uses TLS, and the user in its client certificate."""

_NOT_REPLAYABLE: Final = ("Connection", "Set-Cookie", "Transfer-Encoding")


class Write(NamedTuple):
    """The part of a PUT handler that depends on the body."""

    run: Callable[[bytes], Awaitable[object]]
    usual_result: object
    """The result of `run`, by identity, to which the recorded response belongs."""


def is_replayable(response: web.StreamResponse) -> bool:
    """Returns whether a prepared response is a plain 200 whose body is in memory."""
    if response.status != HTTPStatus.OK or not isinstance(response, web.Response):
        return False
    headers = response.headers
    return (
        isinstance(response.body, bytes)
        and not response.compression
        and not any(name in headers for name in _NOT_REPLAYABLE)
        and all(value.isprintable() for value in headers.values())
    )


def _parsed_target_bytes(request: web.Request) -> int:
    """Returns the most memory that a request's path and parameters take in a cache key."""
    return PARSED_TARGET_FACTOR * len(request.raw_path)


def _checks_bytes(request: web.Request) -> int:
    """Estimates the memory of a response's checks, which refer to its cache key and its token."""
    header_bytes = sum(len(value) for _, value in request.raw_headers)
    return REPLAY_OVERHEAD_BYTES + _parsed_target_bytes(request) + header_bytes


@lru_cache(maxsize=1)
def _date_line(second: int) -> bytes:
    """Returns the Date header and the empty line that ends the headers."""
    return f"Date: {formatdate(second, usegmt=True)}\r\n\r\n".encode()


class Replay:
    """A recorded response, and the conditions under which it may be sent again."""

    __slots__ = ("_body", "_head", "is_authorized", "is_current", "size", "used", "write")

    def __init__(
        self,
        request: web.Request,
        response: web.Response,
        is_authorized: Check,
        is_current: Check,
        write: Write | None,
    ) -> None:
        """`response` must satisfy `is_replayable`."""
        assert isinstance(response.body, bytes)
        lines = [f"{name}: {text}\r\n" for name, text in response.headers.items() if name != "Date"]
        self._head = f"HTTP/1.1 200 {response.reason}\r\n{''.join(lines)}".encode()
        self._body = response.body
        self.is_authorized = is_authorized
        self.is_current = is_current
        self.write = write
        """What must run before the response to a PUT is sent."""
        self.size = len(self._head) + len(self._body) + _checks_bytes(request)
        self.used = True
        """Whether it has been used since the last sweep."""

    def write_to(self, transport: asyncio.WriteTransport) -> None:
        """Sends the response with the current date."""
        self.used = True
        date = _date_line(int(time.time()))
        if len(self._body) <= JOINED_BYTES_MAX:
            transport.write(b"".join((self._head, date, self._body)))
        else:
            transport.write(self._head + date)
            transport.write(self._body)


class ReplayCache:
    """One server's recorded responses, bounded in total size."""

    def __init__(self) -> None:
        self._replays: BoundedCache[ReplayKey, Replay] = BoundedCache(
            size_max=REPLAYS_BYTES_MAX, size_of=lambda replay: replay.size
        )
        self._sweeper: asyncio.Handle | None = None

    @property
    def size(self) -> int:
        """The total size in bytes."""
        return self._replays.size

    def find(self, key: ReplayKey) -> Replay | None:
        """Returns the response for a request if the client is authorized and it is up to date."""
        replay = self._replays.get(key)
        if replay is None or (replay.is_current() and replay.is_authorized()):
            return replay
        self._replays.drop(key)
        return None

    def put(self, key: ReplayKey, replay: Replay) -> None:
        """Stores a response, evicting the oldest ones if necessary."""
        self._replays.drop(key)
        if replay.size > REPLAY_BYTES_MAX:
            return
        self._replays.put(key, replay)
        self._schedule_sweep()

    def clear(self) -> None:
        """Drops all responses."""
        self._replays.clear()
        if self._sweeper is not None:
            self._sweeper.cancel()
            self._sweeper = None

    def _schedule_sweep(self) -> None:
        if self._sweeper is None and self._replays:
            self._sweeper = asyncio.get_running_loop().call_later(SWEEP_S, self._sweep)

    def _sweep(self, keys: list[ReplayKey] | None = None) -> None:
        """Drops unused responses, one time slice at a time. `keys` are those left to check."""
        keys = self._replays.list_keys() if keys is None else keys
        time_slice = TimeSlice()
        while keys and not time_slice.expired:
            replay = self._replays.get(key := keys.pop())
            if replay is not None and replay.used:
                replay.used = False
            else:
                self._replays.drop(key)
        self._sweeper = asyncio.get_running_loop().call_soon(self._sweep, keys) if keys else None
        self._schedule_sweep()
