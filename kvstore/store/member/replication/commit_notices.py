"""Decides when followers are notified that their entries are committed.

Raft emits a `CommitNotice` as soon as the commit index advances. Every append carries the same
information, and waking a follower just for a notice costs as much as the write itself. During a
stream of writes, notices are therefore delayed briefly in favor of the next append. These notices
are sent without delay:

- notices after an isolated write,
- notices to a follower that has recently forwarded a read, because its next read needs them (a
  follower whose watchers receive changes forwards reads for that purpose),
- notices to a follower whose client is waiting for a forwarded write, and
- notices while leases are expiring, because any follower may have watchers of their keys.

The last two even precede the leader's own apply.

Without the delay, `etcd-update-1` takes about 1.06 times the CPU time on a two-core host.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from kvstore.store.member.limits import FOLLOWER_ACTIVE_S, NOTICE_DELAY_S
from raft.messages import Append, CommitNotice, ForwardRead, Message


class CommitNotifier:
    """The latest unsent notice for each follower."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        send: Callable[[int, list[Message]], None],
        forwarded_index: Callable[[int], int] = lambda _peer_id: 0,
    ) -> None:
        """`forwarded_index` returns the index of the last write that a follower has forwarded."""
        self._loop = loop
        self._send = send
        self._forwarded_index = forwarded_index
        self.is_urgent = False
        """Whether all followers are waiting for the entries in flight."""
        self._waiting: dict[int, CommitNotice] = {}
        self._appended: dict[int, tuple[float, float]] = {}
        """The times of the last two appends sent to each follower."""
        self._read_at: dict[int, float] = {}
        """The time at which each follower last forwarded a read."""
        self._sent_commit: dict[int, int] = {}
        """The commit index in the last append or notice that was sent to each follower."""
        self._timer: asyncio.TimerHandle | None = None

    def received(self, messages: Sequence[Message]) -> None:
        """Sends the pending notice to any peer that forwards a read in `messages`."""
        for message in messages:
            if type(message) is ForwardRead:
                peer_id = message.sender
                self._read_at[peer_id] = self._loop.time()
                notice = self._waiting.get(peer_id)
                if notice is not None:
                    self.send(peer_id, [notice])

    def send(self, peer_id: int, messages: list[Message]) -> None:
        """Sends messages immediately, and records the commit index that they carry."""
        for message in messages:
            if type(message) is Append or type(message) is CommitNotice:
                self._sent_commit[peer_id] = message.commit
                notice = self._waiting.get(peer_id)
                if notice is not None and notice.commit <= message.commit:
                    del self._waiting[peer_id]
        self._send(peer_id, messages)

    def on_send(self, peer_id: int, messages: list[Message]) -> None:
        """Records outgoing messages. An append among them supersedes the peer's pending notice."""
        if Append in map(type, messages):
            self._waiting.pop(peer_id, None)
            last, _ = self._appended.get(peer_id, (-1.0, 0.0))
            self._appended[peer_id] = self._loop.time(), last

    def has_write_burst(self, peer_id: int) -> bool:
        """Returns whether the last two appends to this follower were closely spaced."""
        last, before = self._appended.get(peer_id, (0.0, -1.0))
        return last - before <= NOTICE_DELAY_S

    def awaits_commit(self, peer_id: int) -> bool:
        """Returns whether this follower has yet to learn that its forwarded write, or an urgent
        entry, is committed."""
        return self.is_urgent or self._forwarded_index(peer_id) > self._sent_commit.get(peer_id, 0)

    def has_clients(self, peer_id: int) -> bool:
        """Returns whether delaying a message to this follower would delay one of its clients."""
        read_at = self._read_at.get(peer_id)
        is_reading = read_at is not None and self._loop.time() - read_at < FOLLOWER_ACTIVE_S
        return is_reading or self.awaits_commit(peer_id)

    def add(self, notice: CommitNotice) -> None:
        """Sends a notice, or delays it in favor of the next append."""
        peer_id = notice.to
        if self.has_clients(peer_id) or not self.has_write_burst(peer_id):
            self.send(peer_id, [notice])
            return
        self._waiting[peer_id] = notice
        if self._timer is None:
            self._timer = self._loop.call_later(
                NOTICE_DELAY_S, self._send_overdue, dict(self._waiting)
            )

    def _send_overdue(self, overdue: dict[int, CommitNotice]) -> None:
        """Sends the notices that were pending when the timer was set, and rearms it for newer
        ones."""
        self._timer = None
        for peer_id, notice in overdue.items():
            if self._waiting.get(peer_id) is notice:
                self.send(peer_id, [notice])
        if self._waiting:
            self._timer = self._loop.call_later(
                NOTICE_DELAY_S, self._send_overdue, dict(self._waiting)
            )

    def close(self) -> None:
        """Discards all pending notices."""
        self._waiting.clear()
        if self._timer is not None:
            self._timer.cancel()
