"""I50 (reliability): the memory buffered for a stalled client is bounded."""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvstore.store.watch import limits
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.internals import streams_of

if TYPE_CHECKING:
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("StalledClientsAreBounded",)

_EVERY = 32
"""The sampling interval in steps. A stream over its limit stays there while the client is
stalled."""


class StalledClientsAreBounded(Invariant):
    """Checks the messages, bytes and watchers of each watch stream.

    A response is admitted while any capacity remains, so the limits may be exceeded by one response
    and its fragments. Responses without events are limited only by count.
    """

    number = "I50"
    title = "Memory of every per-client structure is bounded while the client stalls."
    source = "reliability"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._steps = 0

    def stepped(self, p: Process) -> None:
        self._steps += 1
        if self._steps % _EVERY:
            return
        one_response = int(p.config.max_request_bytes) + 1024**2
        for messages, size_bytes, watchers in streams_of(p):
            if messages > limits.MESSAGES_QUEUED_MAX + limits.BUFFERED_RESPONSES_MAX:
                raise self.violated(f"{p.name} buffers {messages} messages for one watch stream")
            if size_bytes > limits.BUFFERED_BYTES_MAX + one_response:
                raise self.violated(f"{p.name} buffers {size_bytes} bytes for one watch stream")
            if watchers > limits.WATCHERS_PER_STREAM_MAX:
                raise self.violated(f"{p.name} has {watchers} watchers on one stream")
