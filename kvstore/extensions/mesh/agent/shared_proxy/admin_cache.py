"""A short-lived cache of the shared Envoy's admin responses, since all workloads send the same
requests."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from kvstore.extensions.mesh.agent.envoy.admin import SendRequest

__all__ = ("CACHE_TTL_S", "AdminCache")

CACHE_TTL_S: Final = 1.0
_CACHEABLE: Final = ("/ready", "/listeners", "/config_dump")
"""Paths whose responses change slowly. All others bypass the cache."""


class _CacheEntry(NamedTuple):
    """A cached or in-flight response."""

    response: asyncio.Future[str]
    run: object
    """Identifies the Envoy process that produced it."""
    expires_at: float


class AdminCache:
    """The admin response cache of one Envoy."""

    def __init__(self, send: SendRequest, run: Callable[[], object]) -> None:
        """`run` returns a value that changes whenever Envoy is restarted or replaced."""
        self._send = send
        self._run = run
        self._entries: dict[str, _CacheEntry] = {}
        self.ttl_s = 0.0
        """Cache TTL. It is 0 during startup, when workloads need fresh responses."""

    async def request(self, path: str, method: str) -> str:
        """Returns a cached or fresh response. Raises OSError or HTTPException."""
        if method != "GET" or not path.startswith(_CACHEABLE):
            return await self._send(path, method)
        now, run = asyncio.get_running_loop().time(), self._run()
        entry = self._entries.get(path)
        if entry is None or entry.run != run or (entry.response.done() and now >= entry.expires_at):
            response = asyncio.ensure_future(self._send(path, method))
            response.add_done_callback(partial(self._evict_failure, path))
            entry = self._entries[path] = _CacheEntry(response, run, now + self.ttl_s)
        # Shielded so that one canceled caller does not cancel the request for the others.
        return await asyncio.shield(entry.response)

    def _evict_failure(self, path: str, response: asyncio.Future[str]) -> None:
        entry = self._entries.get(path)
        if (response.cancelled() or response.exception()) and entry and entry.response is response:
            del self._entries[path]
