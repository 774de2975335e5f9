"""Lightweight fake learners that acknowledge everything and store only the last index.

One process can simulate hundreds, so their cost to the leader can be measured on a small host. Like
real learners, those behind a relay report the relay's progress to the leader. `python -m
tests.support.fake_learners ENDPOINT COUNT` adds them, prints `ready`, and runs until stdin is
closed.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence
from typing import Any

import msgpack

from kvstore.base.metrics import Metrics
from kvstore.base.supervisor import Supervisor
from kvstore.errors import Code
from kvstore.store.member.peer_rpc import FEATURES
from kvstore.store.member.replication.learner_relay import source_of
from kvstore.store.peers.connection import FramedConnection
from kvstore.store.peers.dialer import Dialer
from kvstore.store.peers.limits import FRAME_BYTES_MAX
from kvstore.store.peers.link import Link
from kvstore.store.peers.window import Acknowledger
from kvstore.store.peers.wire import FrameKind, MessageFrames, Purpose, frame, read_hello
from kvstore.store.statemachine.features import BASELINE
from raft.messages import AppendReply, HeartbeatReply, Message
from tests.support.joining import change_members

__all__ = ("QuickLearner",)

_REPORT_S = 0.5
"""Interval at which a relayed learner reports its progress: half an election timeout."""
_APPEND, _HEARTBEAT = 5, 7
"""Wire type numbers of these messages (`raft.messages`)."""


class QuickLearner:
    """A fake learner with a listening port and a link to each member that has connected."""

    def __init__(self) -> None:
        self.member_id = 0
        self.last = 0
        """The highest index received."""
        self.commit = 0
        self.appends = 0
        self.leader = (0, 0)
        """The leader and its term, as of the last message."""
        self.got_entries = asyncio.Event()
        """Set when the first entries arrive."""
        self.url = ""
        self._links: dict[int, Link] = {}
        self._inbound: set[_InboundConnection] = set()
        self._server: asyncio.Server | None = None

    async def listen(self) -> None:
        """Binds a port. The member can be added to the cluster afterward."""
        loop = asyncio.get_running_loop()
        self._server = await loop.create_server(lambda: _InboundConnection(self), "127.0.0.1", 0)
        self.url = f"http://127.0.0.1:{self._server.sockets[0].getsockname()[1]}"

    async def close(self) -> None:
        """Aborts all connections, as if the host were powered off."""
        assert self._server is not None
        self._server.close()
        for inbound in list(self._inbound):
            inbound.abort("switched off")
        await asyncio.gather(*(link.close() for link in self._links.values()))

    def on_connect(
        self, inbound: _InboundConnection, cluster_id: int, sender: int, urls: Sequence[str]
    ) -> None:
        """Registers a member's connection and opens a link for replies."""
        self._inbound.add(inbound)
        if sender not in self._links:
            dialer = Dialer(cluster_id, self.member_id, (self.url,), None, lambda: None, _FRAMES)
            self._links[sender] = Link(
                sender,
                urls,
                dialer=dialer,
                metrics=_METRICS,
                supervisor=Supervisor(_METRICS.task_failures),
                random=lambda: 0.5,
                on_connected=lambda _link: None,
                on_unreachable=lambda _peer: None,
            )

    def on_disconnect(self, inbound: _InboundConnection) -> None:
        """Unregisters a closed connection."""
        self._inbound.discard(inbound)

    def take(self, packed: Sequence[Any]) -> None:
        """Replies to a message, decoding only the fields that the reply needs."""
        kind, sender, own, term = packed[:4]
        self.leader = sender, term
        reply: Message
        if kind == _APPEND:
            prev_index, _, commit, entries = packed[4:]
            index = prev_index + len(entries)
            self.appends += 1
            self.got_entries.set()
            self.last = max(self.last, index)
            self.commit = max(self.commit, min(commit, index))
            reply = AppendReply(own, sender, term, index, False, 0, 0)
        elif kind == _HEARTBEAT:
            reply = HeartbeatReply(own, sender, term, packed[5], self.commit)
        else:
            return
        self._links[sender].send([reply])

    def follow(self, source: QuickLearner) -> None:
        """Copies another learner's progress and reports it to the leader."""
        leader, term = self.leader
        if leader and source.last > self.last:
            self.last = source.last
            reply = AppendReply(self.member_id, leader, term, self.last, False, 0, 0)
            self._links[leader].send([reply])


class _InboundConnection(FramedConnection):
    """A connection from a member."""

    def __init__(self, learner: QuickLearner) -> None:
        super().__init__()
        self._learner = learner
        self._reports: Acknowledger | None = None

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        if self._reports is not None:
            self._reports.on_received(len(data))

    def received(self, kind: int, fields: Sequence[Any]) -> None:
        learner = self._learner
        if kind == FrameKind.MESSAGES:
            for packed in fields[0]:
                learner.take(packed)
        elif kind == FrameKind.PING:
            self.write(frame(FrameKind.PONG, fields[0]))
        elif kind == FrameKind.CALL and fields[1] == FEATURES:
            self.write(frame(FrameKind.REPLY, fields[0], msgpack.packb([True, list(BASELINE)])))
        elif kind == FrameKind.CALL:
            self.write(frame(FrameKind.FAILURE, fields[0], int(Code.UNIMPLEMENTED), ""))
        elif kind == FrameKind.HELLO:
            hello = read_hello(fields)
            self.set_frame_limit(FRAME_BYTES_MAX)
            learner.member_id = hello.target
            learner.on_connect(self, hello.cluster_id, hello.sender, hello.peer_urls)
            if hello.purpose == Purpose.BULK:
                self._reports = Acknowledger(self.write)
            self.write(frame(FrameKind.WELCOME, hello.cluster_id, hello.target))

    def ended(self, reason: str) -> None:
        self._learner.on_disconnect(self)


_METRICS = Metrics()
_FRAMES = MessageFrames()


def _add(endpoint: str, url: str) -> None:
    change_members(endpoint, "MemberAdd", peerURLs=[url], isLearner=True)


async def _follow(learners: Sequence[QuickLearner]) -> None:
    """Simulates `kvstore.store.member.replication.learner_relay` for all learners."""
    by_id = {learner.member_id: learner for learner in learners}
    ids = sorted(by_id)
    while True:
        await asyncio.sleep(_REPORT_S)
        for learner in learners:
            source = source_of(learner.member_id, ids)
            if source:
                learner.follow(by_id[source])


async def _main(endpoint: str, count: int) -> None:
    learners = [QuickLearner() for _ in range(count)]
    for learner in learners:
        await learner.listen()
        await asyncio.to_thread(_add, endpoint, learner.url)
    for learner in learners:
        await learner.got_entries.wait()
    following = asyncio.create_task(_follow(learners))
    print("ready", flush=True)
    await asyncio.to_thread(sys.stdin.read)
    following.cancel()
    print(*(f"{learner.last} {learner.appends}" for learner in learners), sep="\n", flush=True)


if __name__ == "__main__":
    asyncio.run(_main(sys.argv[1], int(sys.argv[2])))
