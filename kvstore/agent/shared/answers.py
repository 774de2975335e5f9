"""A short-lived cache of the shared Envoy's admin responses, since all workloads send the same
requests."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from kvstore.agent.envoy.admin import Ask

__all__ = ("KEPT_S", "Answers")

KEPT_S: Final = 1.0
_LASTING: Final = ("/ready", "/listeners", "/config_dump")
"""Paths whose responses change slowly. All others bypass the cache."""


class _Kept(NamedTuple):
    """A cached or in-flight response."""

    answer: asyncio.Future[str]
    run: object
    """Identifies the Envoy process that produced it."""
    ends_s: float


class Answers:
    """The admin response cache of one Envoy."""

    def __init__(self, ask: Ask, run: Callable[[], object]) -> None:
        """`run` returns a value that changes whenever Envoy is restarted or replaced."""
        self._ask = ask
        self._run = run
        self._kept: dict[str, _Kept] = {}
        self.kept_s = 0.0
        """Cache TTL. It is 0 during startup, when workloads need fresh responses."""

    async def ask(self, path: str, method: str) -> str:
        """Returns a cached or fresh response. Raises OSError or HTTPException."""
        if method != "GET" or not path.startswith(_LASTING):
            return await self._ask(path, method)
        now, run = asyncio.get_running_loop().time(), self._run()
        kept = self._kept.get(path)
        if kept is None or kept.run != run or (kept.answer.done() and now >= kept.ends_s):
            answer = asyncio.ensure_future(self._ask(path, method))
            answer.add_done_callback(partial(self._forget_failure, path))
            kept = self._kept[path] = _Kept(answer, run, now + self.kept_s)
        # Shielded so that one canceled caller does not cancel the request for the others.
        return await asyncio.shield(kept.answer)

    def _forget_failure(self, path: str, answer: asyncio.Future[str]) -> None:
        kept = self._kept.get(path)
        if (answer.cancelled() or answer.exception()) and kept and kept.answer is answer:
            del self._kept[path]
