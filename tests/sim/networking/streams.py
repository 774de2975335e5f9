"""Snapshot transfers, which run the product's code on both ends of a virtual byte stream.

A stream delivers bytes in order or not at all. It closes when either side closes it, a process
dies, or the network resets it. A partitioned stream stalls, which the transfer's timeouts must
detect. Chunks are occasionally corrupted, which their checksums must detect.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from kvstore.store.member.transport import SnapshotContent
from kvstore.store.peers.address import SnapshotRejectedError
from kvstore.store.peers.connection import FramedConnection
from kvstore.store.peers.dialer import OutboundConnection
from kvstore.store.peers.limits import (
    CHUNK_BYTES,
    DIAL_TIMEOUT_S,
    FRAME_BYTES_MAX,
    HANDSHAKE_BYTES_MAX,
)
from kvstore.store.peers.snapshot_transfer import (
    SnapshotReception,
    SnapshotSink,
    send_snapshot,
)
from kvstore.store.peers.wire import VERSION, Hello, Purpose
from raft.messages import InstallSnapshot
from tests.sim.host import SimWorker

if TYPE_CHECKING:
    from tests.sim.networking.link import Link
    from tests.sim.networking.network import SimNetwork, SimTransport
    from tests.sim.process import Process

__all__ = ("Transfers",)


class _StreamEnd:
    """One end of a stream, implementing the subset of `asyncio.Transport` that the product uses."""

    def __init__(self, network: SimNetwork, process: Process, protocol: FramedConnection) -> None:
        self.process = process
        self.protocol = protocol
        self.other: _StreamEnd
        self._network = network
        self._incarnation = process.incarnation
        self._closing = False
        self._partitioned = False
        self._reading = True
        self._unread: list[bytes] = []
        self._last_ns = 0

    # asyncio.Transport

    def write(self, data: bytes) -> None:
        network = self._network
        if self._closing or self._partitioned or not self.process.alive:
            return
        if not network.calm:
            params, rng = network.params, network.rng
            if params.reset_rate and rng.below(10_000) < params.reset_rate:
                network.world.fire("transfer reset")
                self.abort()
                return
            if params.damage_rate and rng.below(10_000) < params.damage_rate:
                network.world.fire("transfer damaged")
                at = rng.below(len(data))
                data = data[:at] + bytes([data[at] ^ 1 << rng.below(8)]) + data[at + 1 :]
        self._carry(self.other.arrived, data)

    def writelines(self, parts: Sequence[bytes | memoryview]) -> None:
        for part in parts:
            self.write(bytes(part))

    def close(self) -> None:
        if not self._closing:
            self._closing = True
            self._carry(self.other.lost)
            self.process.loop.call_soon(self.protocol.connection_lost, None)

    def abort(self) -> None:
        self.close()

    def is_closing(self) -> bool:
        return self._closing

    def is_reading(self) -> bool:
        return self._reading

    def pause_reading(self) -> None:
        self._reading = False

    def resume_reading(self) -> None:
        self._reading = True
        unread, self._unread = self._unread, []
        for data in unread:
            self.process.loop.call_soon(self.protocol.data_received, data)

    def get_write_buffer_size(self) -> int:
        return 0

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Does nothing, because writes are never buffered."""

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return default

    # network side

    def _carry(self, event: Any, *args: Any) -> None:
        network, own, target = self._network, self.process.name, self.other.process.name
        if network.is_cut(own, target):
            self._partitioned = True
            network.world.fire("transfer cut off")
            return
        size_bytes = sum(len(each) for each in args if isinstance(each, bytes))
        narrow = network.throttle_of(own, target)
        left_ns = network.world.now_ns if narrow is None else narrow.passed_ns(size_bytes)
        arrival_ns = max(left_ns + network.delay_ns(), self._last_ns + 1)
        self._last_ns = arrival_ns
        network.world.at(arrival_ns, event, *args)

    def _gone(self) -> bool:
        return not self.process.alive or self.process.incarnation != self._incarnation

    def arrived(self, data: bytes) -> None:
        if self._gone() or self._closing:
            return
        if self._reading:
            self.process.loop.call_soon(self.protocol.data_received, data)
        else:
            self._unread.append(data)

    def lost(self) -> None:
        """Handles the loss of the other end."""
        if not self._gone() and not self._closing:
            self._closing = True
            self.process.loop.call_soon(
                self.protocol.connection_lost, ConnectionResetError("the other side is gone")
            )


class _Incoming(FramedConnection):
    """The receiver's connection, after the handshake."""

    def __init__(self) -> None:
        super().__init__()
        self.set_frame_limit(CHUNK_BYTES + HANDSHAKE_BYTES_MAX)
        self.reception: SnapshotReception | None = None

    def data_received(self, data: bytes) -> None:
        if self.reception is not None and self.reception.is_unframed:
            self.reception.take(data)
            self.reception.on_data()
        else:
            super().data_received(data)

    def received(self, kind: int, fields: Sequence[Any]) -> None:
        assert self.reception is not None, "a frame before the handshake"
        self.reception.received(kind, fields)

    def ended(self, reason: str) -> None:
        if self.reception is not None:
            self.reception.lost()


class _Receiver:
    """A member's snapshot receiver, which accepts one transfer at a time."""

    def __init__(self, transport: SimTransport) -> None:
        process, local = transport.process, transport.local
        self.transport = transport
        self.reception: SnapshotReception | None = None
        self.depot = SnapshotSink(
            local.cluster_id,
            local.member_id,
            local.snapshot_dir,
            local.received_store,
            process.session,
            SimWorker(process, "peer-snapshots"),
            SimWorker(process, "peer-extraction"),
            local.on_snapshot,
            local.prepare_snapshot,
        )

    def accept(self, sender: SimTransport, dialer: _Dialer, outgoing: OutboundConnection) -> None:
        """Accepts or rejects a sender's connection. Runs on the receiver's loop."""
        network = dialer.network
        before = self.reception
        if before is not None and not before.missing_bytes:
            dialer.respond(self.transport, outgoing, None)
            return
        if before is not None:
            before.abort("replaced by a newer transfer")
        incoming = _Incoming()
        near = _StreamEnd(network, self.transport.process, incoming)
        far = _StreamEnd(network, sender.process, outgoing)
        near.other, far.other = far, near
        network.transfers.ends += [near, far]
        incoming.connection_made(near)  # type: ignore[arg-type]
        local = sender.local
        hello = Hello(
            VERSION,
            Purpose.SNAPSHOT,
            local.cluster_id,
            local.member_id,
            self.transport.member_id,
            tuple(local.config.advertise_peer_urls),
        )
        reception = SnapshotReception(incoming, hello, self.depot, before)
        incoming.reception = self.reception = reception
        reception.task.add_done_callback(lambda _task: self._ended(reception))
        dialer.respond(self.transport, outgoing, far)

    def _ended(self, reception: SnapshotReception) -> None:
        if self.reception is reception:
            self.reception = None

    async def close(self) -> None:
        """Aborts the transfer in progress."""
        if self.reception is not None:
            self.reception.task.cancel()
            await asyncio.wait((self.reception.task,))


class _Dialer:
    """The dialer passed to `send_snapshot`."""

    def __init__(self, network: SimNetwork, sender: SimTransport, target: str) -> None:
        self.network = network
        self._sender = sender
        self._target = target
        self._welcome: asyncio.Future[_StreamEnd | None] = sender.process.loop.create_future()

    async def dial(
        self, url: str, target: int, purpose: Purpose, connection: OutboundConnection
    ) -> None:
        """Connects to the receiver. Raises OSError or TimeoutError."""
        network, own = self.network, self._sender.process.name
        network.deliver(own, self._target, self._on_dial, target, connection)
        async with asyncio.timeout(DIAL_TIMEOUT_S):
            end = await self._welcome
        if end is None:
            raise ConnectionRefusedError("the other side takes no snapshot now")
        connection.connection_made(end)  # type: ignore[arg-type]
        connection.set_frame_limit(FRAME_BYTES_MAX)
        if not connection.welcome.done():
            connection.welcome.set_result((self._sender.local.cluster_id, target))
        await connection.welcome  # Raises ConnectionError if the connection already closed.

    def _on_dial(self, target_id: int, connection: OutboundConnection) -> None:
        listener = self.network.listening.get(self._target)
        receiver = self.network.transfers.receivers.get(self._target)
        if listener is None or receiver is None or receiver.transport is not listener:
            return
        if listener.refuses(self._sender, target_id):
            self.respond(listener, connection, None)
            return
        listener.process.loop.call_soon(receiver.accept, self._sender, self, connection)

    def respond(
        self, listener: SimTransport, connection: OutboundConnection, end: _StreamEnd | None
    ) -> None:
        """Sends the handshake result to the sender."""
        self.network.deliver(
            listener.process.name, self._sender.process.name, self._on_handshake, end
        )

    def _on_handshake(self, end: _StreamEnd | None) -> None:
        process = self._sender.process
        if process.alive:
            process.loop.call_soon(self._take, end)

    def _take(self, end: _StreamEnd | None) -> None:
        if not self._welcome.done():
            self._welcome.set_result(end)
        elif end is not None:
            end.abort()


class Transfers:
    """All snapshot transfers of the network."""

    def __init__(self, network: SimNetwork) -> None:
        self.receivers: dict[str, _Receiver] = {}
        self.ends: list[_StreamEnd] = []
        self._network = network

    def listen(self, transport: SimTransport) -> None:
        """Starts accepting snapshots for a member."""
        self.receivers[transport.process.name] = _Receiver(transport)

    async def close(self, transport: SimTransport) -> None:
        """Stops a member's receiver gracefully."""
        receiver = self.receivers.get(transport.process.name)
        if receiver is not None and receiver.transport is transport:
            del self.receivers[transport.process.name]
            await receiver.close()

    def died(self, process: Process) -> None:
        """Closes the streams of a dead process."""
        self.receivers.pop(process.name, None)
        gone = [end for end in self.ends if end.process is process]
        self.ends = [end for end in self.ends if not (end._closing and end.other._closing)]
        for end in gone:
            if end.other.process.alive and not self._network.is_cut(
                process.name, end.other.process.name
            ):
                self._network.world.after(self._network.delay_ns(), end.other.lost)

    async def send(
        self,
        transport: SimTransport,
        link: Link,
        message: InstallSnapshot,
        content: SnapshotContent,
    ) -> bool:
        """Sends a snapshot file. Returns True if the peer received all of it."""
        receiver = self.receivers.get(transport.process.name)
        if receiver is None:
            raise ConnectionError("this member is stopping")
        dialer: Any = _Dialer(self._network, transport, link.target_name)
        url = link.urls[0]
        try:
            await send_snapshot(dialer, url, message, content)
        except SnapshotRejectedError:
            return False
        return True
