"""Test helpers that run peer transports on real loopback sockets, without members."""

from __future__ import annotations

import asyncio
import math
import os
import socket
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from kvstore.base.metrics import Metrics
from kvstore.base.supervisor import Supervisor
from kvstore.errors import LEASE_NOT_FOUND
from kvstore.store.member.config import MemberConfig
from kvstore.store.member.transport import Cluster, LocalMember
from kvstore.store.peers import wire
from kvstore.store.peers.network import Peers, TcpNetwork
from kvstore.store.peers.wire import Hello
from kvstore.store.statemachine import MemberRecord
from kvstore.store.storage.disk import OsDisk
from kvstore.store.storage.snapshot import SnapshotHeader, SnapshotWriter
from kvstore.store.storage.store import EngineInfo
from raft.messages import Append, Heartbeat, InstallSnapshot, Message
from raft.types import ConfState, Entry, EntryKind, SnapshotMeta
from tests.support.ports import free_ports
from tests.support.time_limits import until_async

CLUSTER = 0xC1
CONF = ConfState((1, 2))


class SlowLink:
    """A proxy on the test's loop. All bytes that dialers send share one queue of limited rate."""

    def __init__(self) -> None:
        self.bytes_per_s = math.inf
        self.is_dead = False
        """Whether the link drops all bytes in both directions."""
        self._free_at = 0.0
        self._tasks: list[asyncio.Task[None]] = []

    def add(self, port: int) -> int:
        """Returns a port that forwards to `port`."""
        listener = socket.create_server(("127.0.0.1", 0))

        async def connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with closing(writer), suppress(OSError, asyncio.CancelledError):
                from_target, to_target = await asyncio.open_connection("127.0.0.1", port)
                await asyncio.gather(
                    self._forward(reader, to_target, is_limited=True),
                    self._forward(from_target, writer, is_limited=False),
                )

        async def serve() -> None:
            with closing(await asyncio.start_server(connect, sock=listener)):
                await asyncio.Event().wait()

        self._tasks.append(asyncio.create_task(serve()))
        return listener.getsockname()[1]

    async def _forward(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, is_limited: bool
    ) -> None:
        loop = asyncio.get_running_loop()

        def deliver(data: bytes) -> None:
            if not self.is_dead and not writer.is_closing():
                writer.write(data)

        with closing(writer):
            while data := await reader.read(64 * 1024):
                if is_limited and self.bytes_per_s < math.inf:
                    self._free_at = max(self._free_at, loop.time()) + len(data) / self.bytes_per_s
                    loop.call_at(self._free_at, deliver, data)
                else:
                    deliver(data)


class PeerHarness:
    """One member's transport, with a record of everything it received."""

    def __init__(
        self,
        number: int,
        directory: Path,
        *,
        cluster_id: int = CLUSTER,
        scheme: str = "http",
        proxy: SlowLink | None = None,
        **settings: Any,
    ) -> None:
        """If `proxy` is given, other transports connect through it."""
        self.number = number
        self.batches: list[list[Message]] = []
        self.unreachable: list[int] = []
        self.snapshots: list[tuple[InstallSnapshot, Path]] = []
        self.requests: list[bytes] = []
        self.other_members: Sequence[MemberRecord] = ()
        """The other members that it includes in its member list."""
        self.removed: set[int] = set()
        self.removal_notices = 0
        self.gate = asyncio.Event()
        self.directory = directory / f"member-{number}"
        self.port = free_ports(1)[0]
        self.url = f"{scheme}://127.0.0.1:{self.port}"
        if scheme == "unix":
            self.url = f"unix://{directory}/{number}.sock"
        listened = self.url
        if proxy is not None:
            self.url = f"{scheme}://127.0.0.1:{proxy.add(self.port)}"
        config = MemberConfig(
            name=f"m{number}",
            data_dir=directory,
            listen_peer_urls=(listened,),
            advertise_peer_urls=(self.url,),
            advertise_client_urls=(),
            initial_cluster={},
            unsafe_no_fsync=True,
        )
        self.local = LocalMember(
            cluster_id=cluster_id,
            member_id=number,
            config=config,
            metrics=(metrics := Metrics()),
            supervisor=Supervisor(metrics.task_failures),
            snapshot_dir=self.directory,
            received_store=self.directory.with_suffix(".mdb"),
            on_messages=lambda messages: self.batches.append(list(messages)),
            on_unreachable=self.unreachable.append,
            on_snapshot=lambda message, path: self.snapshots.append((message, path)),
            rpc_handlers={
                "echo": self._echo,
                "refuse": self._refuse,
                "break": self._break,
                "wait": self._wait,
            },
            cluster=lambda: Cluster(cluster_id, (self.member(), *self.other_members)),
            removed=lambda member_id: member_id in self.removed,
            on_removed=self._on_removed,
        )
        self.network = TcpNetwork(**settings)
        self.peers = Peers(self.local, self.network)

    def member(self) -> MemberRecord:
        return MemberRecord(
            self.number, f"m{self.number}", (self.url,), ("http://client:1",), False
        )

    def _on_removed(self) -> None:
        self.removal_notices += 1

    def messages(self) -> list[Message]:
        return [message for batch in self.batches for message in batch]

    def metric(self, name: str, **labels: str) -> float:
        return self.local.metrics.registry.get_sample_value(name, labels) or 0.0

    async def _echo(self, payload: bytes) -> bytes:
        self.requests.append(payload)
        return payload * 2

    async def _refuse(self, payload: bytes) -> bytes:
        raise LEASE_NOT_FOUND

    async def _break(self, payload: bytes) -> bytes:
        raise ZeroDivisionError

    async def _wait(self, payload: bytes) -> bytes:
        self.requests.append(payload)
        await self.gate.wait()
        return b"done"


class PeerGroup:
    """An async context manager for a group of interconnected transports."""

    def __init__(self, directory: Path, *numbers: int, **settings: Any) -> None:
        self.harnesses = [PeerHarness(number, directory, **settings) for number in numbers]

    async def __aenter__(self) -> list[PeerHarness]:
        for harness in self.harnesses:
            await harness.peers.start()
        for harness in self.harnesses:
            add_peers(harness, *self.harnesses)
        for harness in self.harnesses:
            for other in self.harnesses:
                if other is not harness:
                    await until_async(lambda s=harness, o=other: s.peers.active_since(o.number))
        return self.harnesses

    async def __aexit__(self, *failure: object) -> None:
        for harness in self.harnesses:
            await harness.peers.stop()


def use_loop_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes ping timeouts and send windows, which use `perf_counter`, follow simulated time."""
    monkeypatch.setattr(time, "perf_counter", asyncio.get_running_loop().time)


def add_peers(harness: PeerHarness, *others: PeerHarness) -> None:
    harness.peers.update([other.member() for other in others if other is not harness])


def heartbeat(sender: int, to: int, commit: int = 0) -> Heartbeat:
    return Heartbeat(sender, to, 1, commit, 0)


def append(sender: int, to: int, size_bytes: int, index: int = 1) -> Append:
    entry = Entry(index, 1, EntryKind.NORMAL, os.urandom(8) + bytes(size_bytes - 8))
    return Append(sender, to, 1, index - 1, 1 if index > 1 else 0, 0, [entry])


def lines(caplog: pytest.LogCaptureFixture, text: str) -> list[str]:
    return [record.getMessage() for record in caplog.records if text in record.getMessage()]


async def raw(harness: PeerHarness, *data: bytes) -> tuple[bytes, asyncio.StreamWriter]:
    """Sends bytes to a peer port and returns everything received until the connection closes."""
    reader, writer = await asyncio.open_connection("127.0.0.1", harness.port)
    for piece in data:
        writer.write(piece)
    return await reader.read(), writer


def hello(sender: int = 2, target: int = 1, **changes: Any) -> bytes:
    fields = Hello(wire.VERSION, 1, CLUSTER, sender, target, ("http://127.0.0.1:1",))
    return wire.hello_frame(fields._replace(**changes))


def snapshot_file(directory: Path, size_bytes: int, cluster_id: int = CLUSTER) -> Path:
    header = SnapshotHeader(50, 3, CONF, cluster_id, EngineInfo("test", "1", 4096))
    with SnapshotWriter(OsDisk(sync=False), directory, header) as writer:
        for _ in range(0, size_bytes, 65536):
            writer.write(os.urandom(65536))
        return writer.finish()


def announcement(sender: int = 1, to: int = 2) -> InstallSnapshot:
    return InstallSnapshot(sender, to, 3, SnapshotMeta(50, 3, CONF))
