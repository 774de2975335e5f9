"""ZooKeeper servers on in-process members, and a client without a socket."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from kvstore.extensions.zookeeper.jute import decode_connect
from kvstore.extensions.zookeeper.server import ZooKeeperServer
from kvstore.extensions.zookeeper.tree import Tree
from kvstore.store.member.member import Member
from tests.support.in_process.apis import context_of
from tests.support.time_limits import until_async
from tests.support.zookeeper import frames as zk
from tests.support.zookeeper.decoding import decode_request
from tests.unit.store.member.nodes import Nodes, running

PREFIX = b"/zookeeper/"


class FakeClient:
    """The transport of a session, which collects what the server sends."""

    address = "127.0.0.1"
    certificate_name = principal = audit = None
    may_read = may_write = True
    slow_s = float("inf")
    connected: zk.Connected

    def __init__(self, server: ZooKeeperServer) -> None:
        self.frames: list[bytes] = []
        self.warnings: list[str] = []
        self.closed = self.paused = False
        self.session = server.connection(self)
        self._xid = 0

    def sasl_finished(self, user: str, accepted: bool) -> None:
        raise AssertionError("SASL is tested on a real connection")

    def log_slow(self, *_: object) -> None:
        raise AssertionError("slow requests are tested on a real connection")

    def warn(self, message: str) -> None:
        self.warnings.append(message)

    def log_denial(self) -> None:
        """The log is tested on a real connection."""

    def send(self, data: bytes) -> None:
        assert not self.closed
        self.frames.append(data[4:])

    def send_now(self, data: bytes) -> None:
        self.send(data)

    def flush(self) -> None:
        """Nothing is buffered."""

    def close(self) -> None:
        self.closed = True

    def pause_reading(self) -> None:
        self.paused = True

    def resume_reading(self) -> None:
        self.paused = False

    async def connect(
        self, timeout_ms: int = 10_000, resume: zk.Connected | None = None, last_zxid: int = 0
    ) -> FakeClient:
        session = (resume.session, resume.password) if resume else (0, bytes(16))
        self.session.connect(decode_connect(zk.connect(timeout_ms, *session, last_zxid)[4:]))
        await until_async(lambda: self.frames or self.closed)
        if self.frames:
            self.connected = zk.Connected.parse(self.frames.pop())
        return self

    def pipeline(self, *requests: bytes) -> None:
        for request in requests:
            self._xid += 1
            self.session.request(*decode_request(zk.frame(request, self._xid)[4:]), len(request))
        self.session.process()

    async def receive(self, count: int) -> list[zk.Reply]:
        await until_async(lambda: len(self.frames) >= count, timeout_s=30)
        frames, self.frames = self.frames[:count], self.frames[count:]
        return [zk.Reply(frame) for frame in frames]

    async def call(self, request: bytes) -> zk.Reply:
        self.pipeline(request)
        (reply,) = await self.receive(1)
        assert reply.xid == self._xid
        return reply


def node_of(tree: Tree) -> Member:
    """Returns the member behind a tree."""
    return tree._store._member


def event_of(reply: zk.Reply) -> tuple[int, str]:
    assert reply.xid == zk.EVENT_XID
    kind, _state = reply.integer(), reply.integer()
    return kind, reply.text()


@asynccontextmanager
async def serving(
    directory: Path, *names: str
) -> AsyncIterator[tuple[Nodes, list[ZooKeeperServer]]]:
    """Yields the members and their servers, the leader's first."""
    async with running(directory, *names) as nodes:
        await nodes.leader_of_all()
        members = sorted(nodes.by_name.values(), key=lambda node: not node.is_leader)
        servers = [ZooKeeperServer(context_of(node), PREFIX) for node in members]
        for server in servers:
            server.start()
        try:
            await until_async(lambda: all(server.serving for server in servers))
            yield nodes, servers
        finally:
            await asyncio.gather(*[server.stop() for server in servers])
