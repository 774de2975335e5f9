"""Under load, replicates to the fastest quorum immediately and batches messages to the rest.

A write or read waits only for the leader and the fastest followers. Sending it to the other
followers at once gains nothing, but costs each of them a wakeup and possibly an fsync, and the
leader two messages. Messages to those followers are therefore delayed by `DEFERRED_SEND_DELAY_S`:
appends are merged into one, and only the last ReadIndex heartbeat is sent. This is transparent to
Raft, which tolerates delayed and lost messages. Commits and confirmations still require a majority.

Rules:

1. The followers that most recently completed a quorum receive everything immediately. If one of
   them stalls, a client waits for one delay, and another follower takes its position.
2. Followers that forward reads, or wait for a forwarded write, receive everything immediately too.
3. Appends to a follower are sent in the order in which Raft produced them.

During a burst of writes, the next append also tells a follower what is committed. A commit notice
therefore waits `NOTICE_DELAY_S` for it, except under rule 2. If no append arrives for two notices
in a row, the writing client may be waiting for a watch event from that follower, so the following
notices are sent at once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from kvstore.store.member.limits import (
    DEFERRED_SEND_BYTES,
    DEFERRED_SEND_DELAY_S,
    FOLLOWER_ACTIVE_S,
    NOTICE_DELAY_S,
    PROMPT_NOTICES_S,
)
from raft.messages import (
    Append,
    AppendReply,
    CommitNotice,
    ForwardRead,
    Heartbeat,
    HeartbeatReply,
    Message,
)
from raft.types import Entry

_NEVER: Final = -1e9
"""A time before every reading of the loop's clock."""


class _AppendBatch:
    """Consecutive appends that have not been sent yet."""

    def __init__(self, first: Append) -> None:
        self._first = first
        self._entries: list[Entry] = []
        self._commit = first.commit
        self._size_bytes = 0

    def accepts(self, append: Append, size_bytes: int) -> bool:
        first = self._first
        contiguous = append.prev_index == first.prev_index + len(self._entries)
        has_room = self._size_bytes + size_bytes <= DEFERRED_SEND_BYTES
        return contiguous and has_room and append.term == first.term

    def add(self, append: Append, size_bytes: int) -> None:
        self._entries += append.entries
        self._commit = append.commit
        self._size_bytes += size_bytes

    def merged(self) -> Append:
        return self._first._replace(commit=self._commit, entries=self._entries)


class _Ranking:
    """Ranks followers by speed to find those outside the fastest quorum, per term and voter set."""

    def __init__(self, term: int, voters: Sequence[int]) -> None:
        self.term = term
        self.voters = voters
        self.indexes: dict[int, int] = {}
        self.rounds: dict[int, int] = {}
        """The last log index and the last ReadIndex round that each follower has acknowledged."""
        self.outside_quorum: Sequence[int] = ()
        self._by_speed: list[int] = []

    def record_reply(self, peer_id: int, number: int, numbers: dict[int, int]) -> None:
        """Records a reply in `numbers`. If the quorum needed it, its sender is ranked first."""
        if number <= numbers.get(peer_id, 0):
            return
        numbers[peer_id] = number
        by_speed, needed = self._by_speed, len(self.voters) // 2
        if by_speed and by_speed[0] == peer_id:
            return
        if peer_id not in by_speed:
            by_speed.append(peer_id)
        if sum([each >= number for each in numbers.values()]) <= needed:
            by_speed.remove(peer_id)
            by_speed.insert(0, peer_id)
        self.outside_quorum = by_speed[needed:]


class _Follower:
    """The deferred messages to one follower, and what decides whether to defer another."""

    def __init__(self) -> None:
        self.appends: _AppendBatch | None = None
        self.heartbeat: Heartbeat | None = None
        self.timer: asyncio.TimerHandle | None = None
        """The timer that releases those two."""
        self.notice: CommitNotice | None = None
        self.notice_timer: asyncio.TimerHandle | None = None
        self.has_waited_in_vain = False
        """Whether the last deferred notice was not replaced by an append."""
        self.prompt_notices_until = _NEVER
        self.append_at = _NEVER
        self.round_at = _NEVER
        """The times of the last append and of the last ReadIndex heartbeat."""
        self.is_in_burst = False
        """Whether the last append closely followed the one before it."""
        self.read_at = _NEVER
        """The time at which the follower last forwarded a read."""
        self.sent_commit = 0
        """The last commit index that was sent."""

    def take_notice(self) -> CommitNotice | None:
        """Removes and returns the deferred commit notice."""
        notice = self.notice
        if self.notice_timer is not None:
            self.notice_timer.cancel()
        self.notice = None
        self.notice_timer = None
        return notice

    def take_all(self) -> list[Message]:
        """Removes and returns the deferred messages."""
        messages: list[Message] = []
        if self.appends is not None:
            messages.append(self.appends.merged())
        if (notice := self.take_notice()) is not None:
            messages.append(notice)
        if self.heartbeat is not None:
            messages.append(self.heartbeat)
        if self.timer is not None:
            self.timer.cancel()
        self.appends = None
        self.heartbeat = None
        self.timer = None
        return messages


class DeferredSender:
    """Sends a member's messages, deferring the leader's messages on which no client depends."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        send: Callable[[int, list[Message]], None],
        forwarded_index: Callable[[int], int],
    ) -> None:
        """`forwarded_index` returns the index of the last write that a follower has forwarded."""
        self._loop = loop
        self._send_to_peer = send
        self._forwarded_index = forwarded_index
        self._ranking = _Ranking(0, ())
        self._followers: dict[int, _Follower] = {}

    def received(self, messages: Sequence[Message], term: int, voters: Sequence[int]) -> None:
        """Updates a peer's rank, and flushes its messages if it forwards a read. Leader only."""
        ranking = self._ranking
        if ranking.term != term or ranking.voters != voters:
            ranking = self._rank_anew(term, voters)
        for message in messages:
            if message.term != term or message.sender not in self._followers:
                continue
            if type(message) is AppendReply and not message.rejected:
                ranking.record_reply(message.sender, message.index, ranking.indexes)
            elif type(message) is HeartbeatReply:
                ranking.record_reply(message.sender, message.read_id, ranking.rounds)
            elif type(message) is ForwardRead:
                self._followers[message.sender].read_at = self._loop.time()
                self._release(message.sender)

    def _rank_anew(self, term: int, voters: Sequence[int]) -> _Ranking:
        for peer_id in self._followers:
            self._release(peer_id)
        self._followers = {peer_id: _Follower() for peer_id in voters}
        self._ranking = _Ranking(term, voters)
        return self._ranking

    def send(self, peer_id: int, messages: list[Message]) -> None:
        """Sends or defers one turn's messages to a peer."""
        follower = self._followers.get(peer_id)
        if follower is None:  # It is a learner, or this member has never led.
            self._send_to_peer(peer_id, messages)
            return
        now: float = self._loop.time()
        has_append = any(type(message) is Append for message in messages)
        if has_append:
            follower.is_in_burst = now - follower.append_at <= DEFERRED_SEND_DELAY_S
            follower.append_at = now
            if follower.take_notice() is not None:
                follower.has_waited_in_vain = False
        if len(messages) == 1 and self._defer(follower, messages[0], now):
            return
        if has_append and follower.appends is not None:
            messages = [*follower.take_all(), *messages]
        self._send(peer_id, messages)

    def close(self) -> None:
        """Discards all deferred messages."""
        for follower in self._followers.values():
            follower.take_all()

    def _defer(self, follower: _Follower, message: Message, now: float) -> bool:
        """Defers a message if possible, and returns whether it did."""
        peer_id = message.to
        if message.term != self._ranking.term or self._has_clients(peer_id, follower, now):
            return False
        if type(message) is CommitNotice:
            return self._defer_notice(follower, message, now)
        if peer_id not in self._ranking.outside_quorum:
            return False
        if type(message) is Append:
            is_deferred = self._defer_append(follower, message)
        else:
            is_deferred = type(message) is Heartbeat and self._defer_round(follower, message, now)
        if is_deferred and follower.timer is None:
            follower.timer = self._loop.call_later(DEFERRED_SEND_DELAY_S, self._release, peer_id)
        return is_deferred

    def _has_clients(self, peer_id: int, follower: _Follower, now: float) -> bool:
        """Returns whether a client of this follower reads, or waits for a write."""
        is_reading = now - follower.read_at < FOLLOWER_ACTIVE_S
        return is_reading or self._forwarded_index(peer_id) > follower.sent_commit

    def _defer_notice(self, follower: _Follower, notice: CommitNotice, now: float) -> bool:
        if not follower.is_in_burst or now < follower.prompt_notices_until:
            return False
        follower.notice = notice
        if follower.notice_timer is None:
            release = self._release_notice
            follower.notice_timer = self._loop.call_later(NOTICE_DELAY_S, release, notice.to)
        return True

    def _defer_append(self, follower: _Follower, append: Append) -> bool:
        if not (append.entries and follower.is_in_burst):
            return False
        size_bytes = sum([len(entry.data) for entry in append.entries])
        batch = follower.appends or _AppendBatch(append)
        if not batch.accepts(append, size_bytes):
            return False
        batch.add(append, size_bytes)
        follower.appends = batch
        return True

    def _defer_round(self, follower: _Follower, heartbeat: Heartbeat, now: float) -> bool:
        if not heartbeat.read_id:
            return False
        is_in_burst = now - follower.round_at <= DEFERRED_SEND_DELAY_S
        follower.round_at = now
        if is_in_burst:
            follower.heartbeat = heartbeat
        return is_in_burst

    def _release(self, peer_id: int) -> None:
        if messages := self._followers[peer_id].take_all():
            self._send(peer_id, messages)

    def _release_notice(self, peer_id: int) -> None:
        follower = self._followers[peer_id]
        if follower.has_waited_in_vain:
            follower.prompt_notices_until = self._loop.time() + PROMPT_NOTICES_S
        follower.has_waited_in_vain = True
        if (notice := follower.take_notice()) is not None:
            self._send(peer_id, [notice])

    def _send(self, peer_id: int, messages: list[Message]) -> None:
        for message in messages:
            if type(message) is Append or type(message) is CommitNotice:
                self._followers[peer_id].sent_commit = message.commit
        self._send_to_peer(peer_id, messages)
