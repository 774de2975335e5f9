"""Encoded responses that the fast path may send again.

Without them, Consul's `health` takes 2.9 times the CPU time and `eureka-app` 4.8 times on a
two-core host.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Final

from kvstore.base.bounded_cache import BoundedCache
from kvstore.frontends.http.time_slicing import TimeSlice
from kvstore.store.member.callbacks import Done

REPLAYS_BYTES_MAX: Final = 64 * 1024 * 1024
"""Total size of one server's recorded responses. Bodies are shared with the front end's cache."""
REPLAY_BYTES_MAX: Final = 8 * 1024 * 1024
"""Maximum size of one recorded response."""
REPLAY_OVERHEAD_BYTES: Final = 2048
"""Approximate size of a recorded response's key and checks, without parts of the request."""
PARSED_TARGET_FACTOR: Final = 40
"""Maximum memory per byte of a parsed request target. `?aa&ab&…` comes close to it."""
ADMITTED_UNSEEN: Final = 256
SEEN_MAX: Final = REPLAYS_BYTES_MAX // REPLAY_OVERHEAD_BYTES
SWEEP_S: Final = 60.0
"""A recorded response is dropped if it is not used between two sweeps."""

type Check = Callable[[], bool]
type ReplayKey = tuple[bytes, bool, str | None]
"""The request's key, whether the connection uses TLS, and the user in its client certificate."""

type Barrier = Callable[[], Awaitable[None]]
"""Waits until the local state has every change that was committed before the call."""

type Render = Callable[[], bytes | None]
"""Returns the body of a response, or None to pass the request to its handler."""
type Callback = Callable[[bytes, str, Done[Render]], Callable[[], object] | None]
"""Serves a request without a task. See `offer_callback`."""


@dataclass(slots=True)
class Replay:
    """A recorded response, and the conditions under which it may be sent again."""

    head: bytes
    body: bytes | bytearray
    is_authorized: Check
    is_current: Check
    barrier: Barrier | None
    size: int
    callback: Callback | None = None
    """If it is set, only the head is repeated, and this computes the body."""
    user: str | None = None
    """The user for the slow request log, or None if the request is exempt from it."""
    skips_barrier: Check | None = None
    """Returns whether a request that arrives now needs no barrier."""
    used: bool = True
    """Whether it has been used since the last sweep."""

    def needs_barrier(self) -> bool:
        """Returns whether a request must pass `barrier` before it gets this response."""
        return self.barrier is not None and (self.skips_barrier is None or not self.skips_barrier())


class ReplayCache:
    """One server's recorded responses, bounded in total size."""

    def __init__(self) -> None:
        self._replays: BoundedCache[ReplayKey, Replay] = BoundedCache(
            size_max=REPLAYS_BYTES_MAX, size_of=lambda replay: replay.size
        )
        self._seen: set[int] = set()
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

    def admits(self, key: ReplayKey) -> bool:
        """Returns whether to record a request's response. Unless the cache is nearly empty, the
        request must have been seen before, so that unique ones cost nothing and evict nothing."""
        if (mark := hash(key)) in self._seen or len(self._replays) < ADMITTED_UNSEEN:
            return True
        if len(self._seen) >= SEEN_MAX:
            self._seen.clear()
        self._seen.add(mark)
        return False

    def put(self, key: ReplayKey, replay: Replay) -> None:
        """Stores a response, evicting the oldest ones if necessary."""
        self._replays.drop(key)
        if replay.size > REPLAY_BYTES_MAX:
            return
        self._replays.put(key, replay)
        self._schedule_sweep()

    def drop(self, key: ReplayKey) -> None:
        """Drops a response, if it is recorded."""
        self._replays.drop(key)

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
