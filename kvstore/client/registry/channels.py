"""Pools of gRPC channels, with one channel per instance of a service.

grpcio does not support custom name resolvers in Python, so a channel cannot watch the registry
itself. Instead, the resolver picks the instance and the pool supplies its channel:

    pool = ChannelPool(resolver)
    resolver.call(lambda instance: Stub(pool.channel(instance)).Pay(request, timeout=timeout_s()))
"""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import Callable, Coroutine
from typing import Any

import grpc

from kvstore.base.tasks import TaskSet
from kvstore.client.base import check_process
from kvstore.client.limits import LOOKUP_INTERVAL_S
from kvstore.client.registry.limits import CHANNEL_LINGER_S, SPARE_CHANNEL_S
from kvstore.client.registry.resolving import ResolverBase
from kvstore.client.registry.values import Instance
from kvstore.client.registry.view import Change
from kvstore.client.threads import close_channels
from kvstore.client.transport.forks import no_fork, reset_in_child, track_channel

__all__ = ("AsyncChannelPool", "ChannelPool")

type _Key = tuple[str, str, int]

_OPTIONS = (
    # Do not share connections, or a new instance at an old address would inherit the old instance's
    # reconnect backoff.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
    ("grpc.dns_min_time_between_resolutions_ms", int(LOOKUP_INTERVAL_S * 1000)),
)


def _core(channel: Any) -> Any:
    """Blocking channels have no public method for their state, and interceptors wrap them.

    `subscribe` is no substitute: it reports the state late, from a thread that stays inside gRPC
    and that a fork cannot pause.
    """
    return _core(channel._channel) if hasattr(channel, "_channel") else channel


def _state(core: Any, *, connect: bool = False) -> Any:
    return getattr(core, "check_connectivity_state", lambda _: None)(connect)


class _Pool:
    """Tracks the channels. The caller must close those that `_channel` and `_all` evict."""

    def __init__(
        self,
        resolver: ResolverBase,
        make: Callable[[str], Any],
        port: str,
        linger_s: float,
        clock: Callable[[], float],
    ) -> None:
        self._make = make
        self._port = port
        self._linger_s = linger_s
        self._clock = clock
        self._channels: dict[_Key, Any] = {}
        self._close_at: dict[_Key, float] = {}
        self._lock = reset_in_child(threading.Lock())
        self._resolver = resolver
        resolver.on_change(self._changed)

    def _channel(self, instance: Instance) -> tuple[Any, list[Any]]:
        """Returns the instance's channel, and the evicted channels that must be closed.

        After failed lookups or connections, a channel backs off for up to two minutes. Spare
        channels therefore try meanwhile, and the first that connects replaces it.
        """
        check_process(self._resolver._pid)
        key = self._key(instance)
        with no_fork(), self._lock:
            now, spare = self._clock(), (f"spare {key[0]}", key[1], key[2])
            is_failing = self._is_in(key, grpc.ChannelConnectivity.TRANSIENT_FAILURE)
            if is_failing and self._is_in(spare, grpc.ChannelConnectivity.READY):
                self._channels[key], self._channels[spare] = (
                    self._channels[spare],
                    self._channels[key],
                )
                self._close_at[spare] = now + self._linger_s
            expired = [
                each for each, until in self._close_at.items() if until <= now and each != key
            ]
            for each in expired:
                del self._close_at[each]
            evicted = [self._channels.pop(each) for each in expired]
            if key not in self._channels:
                self._channels[key] = track_channel(self._make(key[1]))
            elif is_failing and spare not in self._channels:
                self._channels[spare] = track_channel(self._make(key[1]))
                self._close_at[spare] = now + SPARE_CHANNEL_S
                _state(_core(self._channels[spare]), connect=True)
            return self._channels[key], evicted

    def _is_in(self, key: _Key, state: Any) -> bool:
        return bool(_state(_core(self._channels.get(key))) == state.value[0])

    def _all(self) -> list[Any]:
        if self._resolver._pid != os.getpid():
            return []  # the channels belong to the parent process
        self._resolver.off_change(self._changed)  # the resolver may long outlive this pool
        with self._lock:
            channels, self._channels = list(self._channels.values()), {}
            self._close_at.clear()
            return channels

    def _changed(self, change: Change) -> None:
        present = {self._key(each) for each in change.view.instances}
        with self._lock:
            until = self._clock() + self._linger_s
            for key in self._channels:
                if key in present:
                    self._close_at.pop(key, None)
                else:
                    self._close_at.setdefault(key, until)

    def _key(self, instance: Instance) -> _Key:
        # An instance that has registered again may be a different process.
        return str(instance.name), instance.target_of(self._port), instance.create_revision


class ChannelPool(_Pool):
    """A thread-safe pool of blocking gRPC channels to a service's instances. Close it when done."""

    def __init__(
        self,
        resolver: ResolverBase,
        make: Callable[[str], Any] = lambda target: grpc.insecure_channel(target, _OPTIONS),
        *,
        port: str = "",
        linger_s: float = CHANNEL_LINGER_S,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Creates an empty pool.

        Args:
            resolver: Resolver of the service.
            make: Function that opens a channel to "address:port", for example with TLS.
            port: Name of the port to connect to. Defaults to the main port.
            linger_s: Seconds to keep a removed instance's channel open, so that in-flight calls can
                finish.
            clock: Monotonic clock in seconds.
        """
        super().__init__(resolver, make, port, linger_s, clock)

    def channel(self, instance: Instance) -> Any:
        """Returns the channel to `instance`, opening it if necessary."""
        channel, expired = self._channel(instance)
        close_channels(expired)
        return channel

    def close(self) -> None:
        """Closes all channels, canceling calls in flight."""
        close_channels(self._all())


class AsyncChannelPool(_Pool):
    """A pool of asyncio gRPC channels to a service's instances. Close it when done."""

    def __init__(
        self,
        resolver: ResolverBase,
        make: Callable[[str], Any] = lambda target: grpc.aio.insecure_channel(target, _OPTIONS),
        *,
        port: str = "",
        linger_s: float = CHANNEL_LINGER_S,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Creates an empty pool. The arguments are the same as for `ChannelPool`."""
        super().__init__(resolver, make, port, linger_s, clock)
        self._closing = TaskSet()

    def channel(self, instance: Instance) -> Any:
        """Returns the channel to `instance`, opening it if necessary."""
        channel, expired = self._channel(instance)
        for each in expired:
            self.begin(each.close())
        return channel

    def begin(self, work: Coroutine[Any, Any, None]) -> None:
        """Runs `work` in a task that `close` waits for."""
        self._closing.spawn(work)

    async def close(self) -> None:
        """Closes all channels, canceling calls in flight."""
        await asyncio.gather(*self._closing, *(each.close() for each in self._all()))
