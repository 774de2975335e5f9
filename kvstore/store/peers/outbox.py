"""The bounded FIFO queue of Raft messages for one connection.

This module does no I/O. The caller passes the time, in seconds of any clock.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import Final

from kvstore.store.peers.limits import (
    FORWARDS_WAIT_S,
    MESSAGES_QUEUED_BYTES_MAX,
    MESSAGES_QUEUED_MAX,
)
from raft.messages import Append, ForwardConfChange, ForwardProposal, Message

LARGE: Final = frozenset((Append, ForwardProposal, ForwardConfChange))
"""The message types that carry client writes and must stay in order. All others are small, need no
ordering, and are latency-critical for elections and reads."""

_MESSAGE_BYTES: Final = 64
"""The approximate overhead of a message or entry in addition to its payload."""


class Outbox:
    """A queue of messages to one peer."""

    __slots__ = ("_queue", "size_bytes")

    def __init__(self) -> None:
        self._queue: deque[tuple[Message, int, float]] = deque()
        """Each message with its size and the time at which it was queued."""
        self.size_bytes = 0

    @property
    def is_empty(self) -> bool:
        return not self._queue

    def add(self, messages: Sequence[Message], now: float) -> int:
        """Queues as many messages as fit, and returns the number that were dropped."""
        queue = self._queue
        for position, message in enumerate(messages):
            size_bytes = _wire_size(message)
            if queue:
                if _supersedes(message, queue[-1][0]):
                    self.size_bytes -= queue.pop()[1]
                elif (
                    len(queue) >= MESSAGES_QUEUED_MAX
                    or self.size_bytes + size_bytes > MESSAGES_QUEUED_BYTES_MAX
                ):
                    # Drop the following messages too, even smaller ones, because they would leave a
                    # gap in the peer's log.
                    return len(messages) - position
            queue.append((message, size_bytes, now))
            self.size_bytes += size_bytes
        return 0

    def take(self, now: float, frame_bytes: int) -> list[Message]:
        """Dequeues about `frame_bytes` of messages, or an empty list if there are none."""
        queue, size_bytes = self._queue, 0
        messages = []
        while queue and size_bytes < frame_bytes:
            message, weight, since = queue.popleft()
            self.size_bytes -= weight
            # Drop old forwarded writes: their clients would time out, and they delay the others.
            if now - since <= FORWARDS_WAIT_S or type(message) is not ForwardProposal:
                messages.append(message)
                size_bytes += weight
        return messages

    def clear(self) -> int:
        """Drops all messages and returns their number."""
        dropped, self.size_bytes = len(self._queue), 0
        self._queue.clear()
        return dropped


def _supersedes(message: Message, last: Message) -> bool:
    """Returns whether `message` supersedes `last`.

    Each heartbeat reply makes the leader probe the follower again, so on a slow link probes pile up
    before the first reply arrives.
    """
    return (
        type(message) is Append
        and type(last) is Append
        and message.prev_index == last.prev_index
        and message.term == last.term
        and len(message.entries) >= len(last.entries)
    )


def _wire_size(message: Message) -> int:
    """Returns the approximate wire size of a message."""
    if type(message) is Append:
        entries = message.entries
        return _MESSAGE_BYTES * (1 + len(entries)) + sum(len(entry.data) for entry in entries)
    if type(message) is ForwardProposal:
        return _MESSAGE_BYTES + sum(len(data) + 8 for data in message.datas)
    return _MESSAGE_BYTES
