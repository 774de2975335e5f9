"""When followers hear that what they have stored is committed.

Raft makes a `CommitNotice` as soon as it knows. Every append says the same, and a message for the
notice alone would wake a process for nothing else, which costs as much as the write did. So while
one write follows the other, notices wait a short time for the append that is about to leave. Two
kinds of notices leave at once:
- notices after a write that stands alone, and
- notices to a follower through which somebody writes or reads, because that client waits for them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from kvstore.store.node.limits import FOLLOWER_ASKS_S, NOTICE_PAUSE_S
from raft.messages import Append, CommitNotice, ForwardProposal, ForwardRead, Message

__all__ = ("ASKING", "Notices")

ASKING: Final = frozenset((ForwardProposal, ForwardRead))
"""The messages by which a follower asks for a client of its own."""


class Notices:
    """The newest notice for each follower that has not got it yet."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, send: Callable[[int, list[Message]], None]
    ) -> None:
        self._loop = loop
        self._send = send
        self._waiting: dict[int, CommitNotice] = {}
        self._appended: dict[int, tuple[float, float]] = {}
        """When the last append left for each follower, and when the one before did."""
        self._asked: dict[int, float] = {}
        """When each follower last wanted something for a client of its own."""
        self._timer: asyncio.TimerHandle | None = None

    def received(self, messages: Sequence[Message]) -> None:
        """Looks at the messages of a peer, to see whether it asks for a client of its own."""
        for message in messages:
            if type(message) in ASKING:
                peer_id = message.sender
                self._asked[peer_id] = self._loop.time()
                notice = self._waiting.pop(peer_id, None)
                if notice is not None:
                    self._send(peer_id, [notice])

    def leaving(self, peer_id: int, messages: list[Message]) -> None:
        """Messages are about to leave for a peer. If there is an append among them, it takes the
        place of the notice."""
        if Append in map(type, messages):
            self._waiting.pop(peer_id, None)
            last, _ = self._appended.get(peer_id, (-1.0, 0.0))
            self._appended[peer_id] = self._loop.time(), last

    def writes_follow(self, peer_id: int) -> bool:
        """Whether the last append for this follower came closely behind the one before."""
        last, before = self._appended.get(peer_id, (0.0, -1.0))
        return last - before <= NOTICE_PAUSE_S

    def has_clients(self, peer_id: int) -> bool:
        """Whether this follower has lately asked for a client of its own."""
        asked_at = self._asked.get(peer_id)
        return asked_at is not None and self._loop.time() - asked_at < FOLLOWER_ASKS_S

    def add(self, notice: CommitNotice) -> None:
        """Sends the notice when its time has come, after everything that this
        turn has for clients."""
        peer_id = notice.to
        if self.has_clients(peer_id) or not self.writes_follow(peer_id):
            # The answers of this turn are written at the end of the loop's next iteration.
            # Waking two followers takes as long as all of a put's Python, and no client
            # should wait for that.
            self._loop.call_soon(self._loop.call_soon, self._tell_one, notice)
            return
        self._waiting[peer_id] = notice
        if self._timer is None:
            self._timer = self._loop.call_later(NOTICE_PAUSE_S, self._tell, dict(self._waiting))

    def _tell_one(self, notice: CommitNotice) -> None:
        self._send(notice.to, [notice])

    def _tell(self, late: dict[int, CommitNotice]) -> None:
        """Sends the notices that have waited since the timer was set. Those that came later
        wait for the next one."""
        self._timer = None
        for peer_id, notice in late.items():
            if self._waiting.get(peer_id) is notice:
                del self._waiting[peer_id]
                self._send(peer_id, [notice])
        if self._waiting:
            self._timer = self._loop.call_later(NOTICE_PAUSE_S, self._tell, dict(self._waiting))

    def close(self) -> None:
        """Sends no more notices."""
        self._waiting.clear()
        if self._timer is not None:
            self._timer.cancel()
