"""Under load, replicates to the fastest quorum immediately and batches messages to the rest.

A write or read waits only for the leader and the fastest followers. For each other follower it
costs a message, a wakeup and possibly an fsync, and for the leader a message in each direction.
Messages to those followers are therefore delayed by `DEFERRED_SEND_DELAY_S`: appends are merged
into one, and only the last ReadIndex heartbeat is sent. This is transparent to Raft, which
tolerates delayed and lost messages. Commits and confirmations still require a majority.

Rules:

1. The followers that most recently completed a quorum receive everything immediately. If one of
   them stalls, a client waits for one delay, and another follower takes its position.
2. Followers that forward reads, or wait for a forwarded write, receive everything immediately too.
3. Appends to a follower are sent in the order in which Raft produced them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from kvstore.store.member.limits import (
    DEFERRED_SEND_BYTES,
    DEFERRED_SEND_DELAY_S,
    FOLLOWER_ACTIVE_S,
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
        self._appends: dict[int, _AppendBatch] = {}
        self._heartbeats: dict[int, Heartbeat] = {}
        self._append_at: dict[int, float] = {}
        self._round_at: dict[int, float] = {}
        """The times of the last append and of the last ReadIndex heartbeat for each follower."""
        self._read_at: dict[int, float] = {}
        """The time at which each follower last forwarded a read."""
        self._sent_commit: dict[int, int] = {}
        """The last commit index that was sent to each follower."""
        self._timers: dict[int, asyncio.TimerHandle] = {}
        """The timer that releases each follower's deferred messages."""

    def received(self, messages: Sequence[Message], term: int, voters: Sequence[int]) -> None:
        """Updates a peer's rank, and flushes its messages if it forwards a read. Leader only."""
        ranking = self._ranking
        if ranking.term != term or ranking.voters != voters:
            ranking = self._ranking = _Ranking(term, voters)
        for message in messages:
            if message.term != term or message.sender not in voters:
                continue
            if type(message) is AppendReply and not message.rejected:
                ranking.record_reply(message.sender, message.index, ranking.indexes)
            elif type(message) is HeartbeatReply:
                ranking.record_reply(message.sender, message.read_id, ranking.rounds)
            elif type(message) is ForwardRead:
                self._read_at[message.sender] = self._loop.time()
                self._release(message.sender)

    def send(self, peer_id: int, messages: list[Message]) -> None:
        """Sends or defers one turn's messages to a peer."""
        has_append = Append in map(type, messages)
        is_in_burst = has_append and self._follows_closely(peer_id, self._append_at)
        if (
            len(messages) == 1
            and peer_id in self._ranking.outside_quorum
            and self._defer(messages[0], is_in_burst)
        ):
            if peer_id not in self._timers:
                self._timers[peer_id] = self._loop.call_later(
                    DEFERRED_SEND_DELAY_S, self._release, peer_id
                )
            return
        if has_append and peer_id in self._appends:
            messages = [*self._take(peer_id), *messages]
        self._send(peer_id, messages)

    def _send(self, peer_id: int, messages: list[Message]) -> None:
        for message in messages:
            if type(message) is Append or type(message) is CommitNotice:
                self._sent_commit[peer_id] = message.commit
        self._send_to_peer(peer_id, messages)

    def _defer(self, message: Message, is_in_burst: bool) -> bool:
        """Defers a message if possible, and returns whether it did."""
        peer_id = message.to
        if message.term != self._ranking.term or self._has_clients(peer_id):
            return False
        if type(message) is Append and message.entries:
            return is_in_burst and self._gather(message)
        if (
            type(message) is Heartbeat
            and message.read_id
            and self._follows_closely(peer_id, self._round_at)
        ):
            self._heartbeats[peer_id] = message
            return True
        return False

    def _follows_closely(self, peer_id: int, times: dict[int, float]) -> bool:
        """Records a message in `times`, and returns whether there was one just before it."""
        before = times.get(peer_id)
        now = self._loop.time()
        times[peer_id] = now
        return before is not None and now - before <= DEFERRED_SEND_DELAY_S

    def _has_clients(self, peer_id: int) -> bool:
        """Returns whether a client of this follower reads, or waits for a write."""
        read_at = self._read_at.get(peer_id)
        if read_at is not None and self._loop.time() - read_at < FOLLOWER_ACTIVE_S:
            return True
        return self._forwarded_index(peer_id) > self._sent_commit.get(peer_id, 0)

    def _gather(self, append: Append) -> bool:
        size_bytes = sum([len(entry.data) for entry in append.entries])
        batch = self._appends.get(append.to) or _AppendBatch(append)
        if not batch.accepts(append, size_bytes):
            return False
        batch.add(append, size_bytes)
        self._appends[append.to] = batch
        return True

    def _take(self, peer_id: int) -> list[Message]:
        """Removes and returns a follower's deferred messages."""
        messages: list[Message] = []
        if peer_id in self._appends:
            messages.append(self._appends.pop(peer_id).merged())
        if peer_id in self._heartbeats:
            messages.append(self._heartbeats.pop(peer_id))
        if peer_id in self._timers:
            self._timers.pop(peer_id).cancel()
        return messages

    def _release(self, peer_id: int) -> None:
        if messages := self._take(peer_id):
            self._send(peer_id, messages)

    def close(self) -> None:
        """Discards all deferred messages."""
        for peer_id in list(self._timers):
            self._take(peer_id)
