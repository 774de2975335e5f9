"""Lock delays: a key cannot be locked for a while after its holder's session is invalidated.

The former holder may still be working, unaware that it lost the lock. Each member tracks the delay
independently, starting when it observes the session's deletion.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict

from kvstore.extensions.consul import limits
from kvstore.extensions.consul.model.keys import LOCKS, ROOT, SESSIONS, Session, prefix_end
from kvstore.extensions.consul.storage import responses
from kvstore.pb.kv_pb2 import Event
from kvstore.pb.rpc_pb2 import WatchCreateRequest, WatchRequest
from kvstore.store.node.node import Node


class LockDelays:
    """One member's lock delays. Call `start` before `is_delayed`."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._until: dict[bytes, float] = {}
        """Expiry time of each key's delay, on the event loop's clock."""

    def start(self) -> None:
        """Starts watching for deleted sessions."""
        loop = asyncio.get_running_loop()

        def woken() -> None:
            loop.call_soon(self._drain_watch)

        self._stream = self._node.watches.open(woken)
        self._watch()

    def stop(self) -> None:
        self._stream.close()

    def _watch(self) -> None:
        create = WatchCreateRequest(
            key=ROOT,
            range_end=prefix_end(ROOT),
            filters=[WatchCreateRequest.NOPUT],
            prev_kv=True,
        )
        self._stream.request(WatchRequest(create_request=create))

    def is_delayed(self, key: bytes) -> bool:
        """Returns whether the key's lock delay is still running."""
        self._drain_watch()
        return self._until.get(key, 0.0) > asyncio.get_running_loop().time()

    def _drain_watch(self) -> None:
        for response in responses(self._stream):
            if response.canceled:
                self._watch()
            by_revision = defaultdict(list)
            for event in response.events:
                by_revision[event.kv.mod_revision].append(event)
            for events in by_revision.values():
                self._start_delays(events)

    def _start_delays(self, events: list[Event]) -> None:
        """Starts a delay for each lock that was deleted in the same revision as its session."""
        loop = asyncio.get_running_loop()
        for deletion in events:
            if not deletion.kv.key.startswith(SESSIONS):
                continue
            session = Session.read(deletion.prev_kv.value) or Session("")
            delay_s = min(session.lock_delay_ns / 1e9, limits.LOCK_DELAY_MAX_S)
            if delay_s <= 0:
                continue
            for event in events:
                if event.kv.key.startswith(LOCKS):
                    key = event.kv.key[len(LOCKS) :]
                    self._until[key] = loop.time() + delay_s
                    loop.call_later(delay_s + 1, self._expire, key)

    def _expire(self, key: bytes) -> None:
        if self._until.get(key, 0.0) <= asyncio.get_running_loop().time():
            self._until.pop(key, None)
