"""While writes or reads follow each other closely, only a majority hears of each of them at once.

A write or a read waits for the leader and for the quickest followers. For the others it is a
message, a wake-up and perhaps a sync that nobody waits for, and for the leader a message each way.
So their messages wait for THRIFT_PAUSE_S: appends then leave as one, and of the heartbeats that
confirm reads only the last one leaves. Raft does not know of this, for any message may be late or
lost. Nothing is committed or confirmed without a majority.

Rules:
1. The followers that were last among the first to answer get everything at once. If one of them
   stalls, a client waits for one pause, and then another follower has its place.
2. So does a follower through which somebody writes or reads, because that client waits for it.
3. Appends for one follower leave in the order in which Raft made them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from kvstore.store.node.commit_notices import ASKING, Notices
from kvstore.store.node.limits import THRIFT_BYTES, THRIFT_PAUSE_S
from raft.messages import Append, AppendReply, Heartbeat, HeartbeatReply, Message
from raft.types import Entry

__all__ = ("Thrift",)


class _Gathered:
    """Appends of one entry each that follow each other without a gap, and have not left yet."""

    def __init__(self, first: Append) -> None:
        self._first = first
        self._entries: list[Entry] = []
        self._commit = first.commit
        self._size_bytes = 0

    def takes(self, append: Append) -> bool:
        first = self._first
        follows = append.prev_index == first.prev_index + len(self._entries)
        return follows and append.term == first.term and self._size_bytes < THRIFT_BYTES

    def add(self, append: Append) -> None:
        self._entries += append.entries
        self._commit = append.commit
        self._size_bytes += len(append.entries[0].data)

    def as_one(self) -> Append:
        return self._first._replace(commit=self._commit, entries=self._entries)


class _Ranking:
    """Finds the followers that no majority has needed lately, in one term and among the same
    voters."""

    def __init__(self, term: int, voters: Sequence[int]) -> None:
        self.term = term
        self.voters = voters
        self.indexes: dict[int, int] = {}
        self.rounds: dict[int, int] = {}
        """The last index, and the last round of reads, that each follower has answered."""
        self.spared: Sequence[int] = ()
        self._by_speed: list[int] = []

    def answered(self, peer_id: int, number: int, numbers: dict[int, int]) -> None:
        """Notes an answer in one of the two tables. If a majority needed it, its sender comes
        first from now on."""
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
        self.spared = by_speed[needed:]


class Thrift:
    """Sends a member's messages, but lets those of a leader wait that no client waits for."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        send: Callable[[int, list[Message]], None],
        notices: Notices,
    ) -> None:
        self._loop = loop
        self._send = send
        self._notices = notices
        self._ranking = _Ranking(0, ())
        self._appends: dict[int, _Gathered] = {}
        self._heartbeats: dict[int, Heartbeat] = {}
        self._round_at: dict[int, float] = {}
        """When the last heartbeat for a round of reads was made for each follower."""
        self._timer: asyncio.TimerHandle | None = None

    def received(self, messages: Sequence[Message], term: int, voters: Sequence[int]) -> None:
        """Leader: looks at the messages of a peer, to see how quick it is, and whether it asks for
        a client."""
        ranking = self._ranking
        if ranking.term != term or ranking.voters != voters:
            ranking = self._ranking = _Ranking(term, voters)
        for message in messages:
            if message.term != term or message.sender not in voters:
                continue
            if type(message) is AppendReply and not message.rejected:
                ranking.answered(message.sender, message.index, ranking.indexes)
            elif type(message) is HeartbeatReply:
                ranking.answered(message.sender, message.read_id, ranking.rounds)
            elif type(message) in ASKING:
                self._release(message.sender)

    def send(self, peer_id: int, messages: list[Message]) -> None:
        """Sends the messages of one turn to a peer, now or after the pause."""
        if peer_id in self._ranking.spared and len(messages) == 1 and self._keeps(messages[0]):
            if self._timer is None:
                self._timer = self._loop.call_later(THRIFT_PAUSE_S, self._release_all)
            return
        if peer_id in self._appends and Append in map(type, messages):
            messages = [self._appends.pop(peer_id).as_one(), *messages]
        self._send(peer_id, messages)

    def _keeps(self, message: Message) -> bool:
        """Keeps a message back if it may wait. Returns whether it did."""
        peer_id = message.to
        if message.term != self._ranking.term or self._notices.has_clients(peer_id):
            return False
        if type(message) is Append and len(message.entries) == 1:
            return self._notices.writes_follow(peer_id) and self._gather(message)
        if type(message) is Heartbeat and message.read_id:
            before, now = self._round_at.get(peer_id), self._loop.time()
            self._round_at[peer_id] = now
            if before is not None and now - before <= THRIFT_PAUSE_S:
                self._heartbeats[peer_id] = message
                return True
        return False

    def _gather(self, append: Append) -> bool:
        gathered = self._appends.get(append.to)
        if gathered is None:
            gathered = self._appends[append.to] = _Gathered(append)
        elif not gathered.takes(append):
            return False
        gathered.add(append)
        return True

    def _release(self, peer_id: int) -> None:
        messages: list[Message] = []
        if peer_id in self._appends:
            messages.append(self._appends.pop(peer_id).as_one())
        if peer_id in self._heartbeats:
            messages.append(self._heartbeats.pop(peer_id))
        if messages:
            self._send(peer_id, messages)

    def _release_all(self) -> None:
        self._timer = None
        for peer_id in [*self._appends, *self._heartbeats]:
            self._release(peer_id)

    def close(self) -> None:
        """Sends nothing of what waits."""
        self._appends.clear()
        self._heartbeats.clear()
        if self._timer is not None:
            self._timer.cancel()
