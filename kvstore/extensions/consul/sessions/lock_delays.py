"""A key cannot be locked for a while after its holder's session is invalidated.

The former holder may still be working, unaware that it lost the lock. The state machine starts the
delay in the revision that ends the session, and stores it as a record on a new lease
(`kvstore.store.statemachine.consul.locks`). The delay is over when that lease expires.

A lease lasts whole seconds, and starts again under a new leader. Each member therefore also ends
the delay once it has known of it for long enough. The first lock enables the records.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from kvstore.api.context import ExtensionContext
from kvstore.errors import EtcdError
from kvstore.extensions.consul.model.keys import StoredValue
from kvstore.store.statemachine.consul.records import LOCKS, decode_delay
from kvstore.store.statemachine.features import LOCK_DELAYS
from kvstore.store.statemachine.write_txn import LostLock

_RETRY_S: Final = 2.0
_RETAIN_S: Final = 60.0
"""How long an expired timer is kept. A record that outlives its timer would start another."""


class LockDelays:
    """One member's lock delays. The caller must also call `run`."""

    def __init__(self, context: ExtensionContext) -> None:
        self._member = context.member
        self._store = context.store
        self._timers: dict[bytes, tuple[LostLock, float]] = {}
        """Each key's latest delay, and its end on the member's monotonic clock."""
        context.store.subscribe_to_lost_locks(self._start)

    async def run(self) -> None:
        """Enables the records for locks that an earlier version has granted without them."""
        while not self._store.has_feature(LOCK_DELAYS):
            await asyncio.sleep(_RETRY_S)
            with suppress(EtcdError):
                if await self._store.read_async(
                    lambda view: view.keys(LOCKS, 1), linearizable=False
                ):
                    await self.enable()

    async def enable(self) -> None:
        """Enables the records. Raises EtcdError without a quorum."""
        await self._store.enable_feature(LOCK_DELAYS)

    def is_delayed(self, key: bytes, record: StoredValue | None) -> bool:
        """Returns whether a key's lock delay is still running."""
        if record is not None:
            self._start(LostLock(key, record.modified, decode_delay(record.value), True))
        if (timer := self._timers.get(key)) is None:
            return False
        lost, ends_at = timer
        return self._member.clock() < ends_at and (record is not None or not lost.is_stored)

    def _start(self, lost: LostLock) -> None:
        if lost.key not in self._timers or self._timers[lost.key][0].revision < lost.revision:
            self._timers[lost.key] = lost, self._member.clock() + lost.delay_ns / 1e9
            retain_s = lost.delay_ns / 1e9 + _RETAIN_S
            asyncio.get_running_loop().call_later(retain_s, self._discard, lost)

    def _discard(self, lost: LostLock) -> None:
        if self._timers.get(lost.key, (None,))[0] is lost:
            del self._timers[lost.key]
