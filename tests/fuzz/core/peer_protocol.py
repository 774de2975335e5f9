"""Fuzz targets for peer traffic: incoming connections and responses from other members."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import google_crc32c
import msgpack

from kvstore.base.metrics import Metrics
from kvstore.base.supervisor import Supervisor
from kvstore.errors import EtcdError
from kvstore.store.member import peer_rpc
from kvstore.store.member.config import MemberConfig
from kvstore.store.member.transport import Cluster, LocalMember
from kvstore.store.member.worker import ThreadWorker
from kvstore.store.peers import wire
from kvstore.store.peers.address import Address, AddressError
from kvstore.store.peers.channel import Channel
from kvstore.store.peers.limits import HANDSHAKE_BYTES_MAX
from kvstore.store.peers.network import Peers, TcpNetwork
from kvstore.store.peers.server import InboundConnection, PeerServer
from kvstore.store.peers.snapshot_transfer import SnapshotSink
from kvstore.store.peers.window import Window
from kvstore.store.peers.wire import FrameError, FrameKind, FrameReader, Hello, Purpose
from kvstore.store.statemachine import MemberRecord
from kvstore.store.storage.disk import OsDisk
from kvstore.store.storage.snapshot import SnapshotHeader, SnapshotWriter
from kvstore.store.storage.store import EngineInfo
from raft import messages
from raft.errors import WireError
from raft.messages import from_wire, to_wire
from raft.types import ConfState, Entry, EntryKind, SnapshotMeta
from tests.fuzz.core.on_disk import MSGPACK_WORDS
from tests.fuzz.registry import Feed, RejectedError, Target, stateless
from tests.fuzz.sockets import FakeSocket, settle
from tests.support.event_loops import SimulatedLoop

__all__ = ("TARGETS",)

_CLUSTER, _OWN, _PEER = 0xC1, 1, 2
_META = SnapshotMeta(9, 2, ConfState((1, 2), (3,)))
_ENTRIES = [Entry(5, 2, EntryKind.NORMAL, b"data"), Entry(6, 3, EntryKind.CONF_CHANGE, b"")]
MESSAGES: tuple[messages.Message, ...] = (
    messages.RequestPreVote(_PEER, _OWN, 4, 8, 3),
    messages.PreVoteReply(_PEER, _OWN, 4, True),
    messages.RequestVote(_PEER, _OWN, 4, 8, 3, False),
    messages.VoteReply(_PEER, _OWN, 4, True),
    messages.Append(_PEER, _OWN, 4, 4, 2, 4, _ENTRIES),
    messages.AppendReply(_PEER, _OWN, 4, 6, True, 3, 2),
    messages.CommitNotice(_PEER, _OWN, 4, 3),
    messages.Heartbeat(_PEER, _OWN, 4, 3, 17),
    messages.HeartbeatReply(_PEER, _OWN, 4, 17, 3),
    messages.InstallSnapshot(_PEER, _OWN, 4, _META),
    messages.ForwardProposal(_PEER, _OWN, 4, 7, 8, [b"one", b"two"]),
    messages.ForwardConfChange(_PEER, _OWN, 4, 7, 8, b"change"),
    messages.ForwardRead(_PEER, _OWN, 4, [1, 2**64 - 1]),
    messages.ReadReply(_PEER, _OWN, 4, 6, [1, 2]),
    messages.TimeoutNow(_PEER, _OWN, 4),
)
"""One message of each type."""


def _unpacked(data: bytes) -> Any:
    """Decodes msgpack. Raises `RejectedError` on invalid input, because msgpack is not under
    test."""
    try:
        return msgpack.unpackb(data)
    except (ValueError, TypeError) as error:
        raise RejectedError("not msgpack") from error


def _repair_list(data: bytes) -> bytes:
    """Re-encodes the valid msgpack prefix as a list, so that the input reaches field validation."""
    unpacker = msgpack.Unpacker(strict_map_key=False, max_buffer_size=1 << 20)
    unpacker.feed(data)
    fields: list[Any] = []
    try:
        for _ in range(min(unpacker.read_array_header(), 20)):
            fields.append(unpacker.unpack())  # noqa: PERF401 - what came before an error counts
    except ValueError, TypeError, msgpack.OutOfData:
        pass
    try:
        packed: bytes = msgpack.packb(fields)
    except ValueError, TypeError, OverflowError:
        return data
    return packed


def _feed_raft_message(data: bytes) -> None:
    message = from_wire(_unpacked(data))
    packed = msgpack.packb(to_wire(message))
    assert from_wire(msgpack.unpackb(packed)) == message


def _feed_frames(data: bytes) -> None:
    """Checks that the frames or the error do not depend on how the input is fragmented."""
    whole = _frames_of([data])
    step = len(data) // 2000 + 1
    assert _frames_of([data[at : at + step] for at in range(0, len(data), step)]) == whole
    if isinstance(whole[-1], str):
        raise FrameError(whole[-1])


def _frames_of(chunks: Sequence[bytes]) -> list[object]:
    reader, found = FrameReader(HANDSHAKE_BYTES_MAX), list[object]()
    try:
        for chunk in chunks:
            for packed in reader.feed(chunk):
                found.append(wire.unpack(packed))
    except FrameError as error:
        return [*found, str(error)]
    return [*found, None]


def _body(framed: bytes) -> bytes:
    """Returns the payload of a frame."""
    (packed,) = wire.FrameReader(len(framed)).feed(framed)
    return packed


def _feed_hello(data: bytes) -> None:
    kind, fields = wire.unpack(data)
    if kind == FrameKind.HELLO:
        hello = wire.read_hello(fields)
        if hello.version == wire.VERSION:
            assert wire.read_hello(wire.unpack(_body(wire.hello_frame(hello)))[1]) == hello
    elif kind == FrameKind.CLUSTER:
        cluster = wire.read_cluster(fields)
        assert wire.read_cluster(wire.unpack(_body(wire.cluster_frame(cluster)))[1]) == cluster
    else:
        raise RejectedError("another kind")


def _hello(purpose: int = Purpose.PEER) -> bytes:
    urls = ("http://127.0.0.1:1",)
    return wire.hello_frame(Hello(wire.VERSION, purpose, _CLUSTER, _PEER, _OWN, urls))


def _cluster() -> bytes:
    member = MemberRecord(_OWN, "one", ("http://a:2380",), ("http://a:2379",), False)
    return wire.cluster_frame(Cluster(_CLUSTER, (member,)))


# ---- Peer port ----


async def _echo(payload: bytes) -> bytes:
    return payload


def _local_member(directory: Path) -> LocalMember:
    config = MemberConfig(
        name="one",
        data_dir=directory,
        listen_peer_urls=("http://127.0.0.1:0",),
        advertise_peer_urls=("http://127.0.0.1:1",),
        advertise_client_urls=(),
        initial_cluster={},
        unsafe_no_fsync=True,
    )
    return LocalMember(
        cluster_id=_CLUSTER,
        member_id=_OWN,
        config=config,
        metrics=(metrics := Metrics()),
        supervisor=Supervisor(metrics.task_failures),
        snapshot_dir=directory / "snap",
        received_store=directory / "next.received",
        on_messages=lambda _messages: None,
        on_unreachable=lambda _peer: None,
        on_snapshot=lambda _message, path: path.unlink(),
        rpc_handlers={"echo": _echo},
        cluster=lambda: Cluster(_CLUSTER, ()),
        removed=lambda _member: False,
    )


class _NoDialer:
    """A dialer that always fails. Only inbound connections are under test."""

    cluster_id = 0

    async def dial(self, *_arguments: object) -> None:
        raise ConnectionRefusedError("peer is unreachable")


class _Port:
    """A listener under test, which receives each input on a new connection."""

    is_deterministic = True
    """Whether the outcome must be independent of fragmentation."""

    def __init__(self, _directory: Path) -> None:
        """Runs on the event loop."""

    def connect(self) -> Any:
        return _OutgoingChannel()

    async def wait_idle(self) -> None:
        """Waits for the work that the input started."""
        await settle()

    def rejection_reason(self, sock: FakeSocket) -> str:
        """Returns the reason why the input was rejected, or an empty string if it was accepted."""
        return "cut" if sock.aborted else ""

    async def close(self) -> None:
        """Releases resources at the end of the campaign."""


class _PeerPort(_Port):
    def __init__(self, directory: Path) -> None:
        snapshots = directory / "snap"
        snapshots.mkdir()
        local = _local_member(directory)
        self._peers = peers = Peers(local, TcpNetwork())
        peers._dialer = _NoDialer()  # type: ignore[assignment]
        peers.update([MemberRecord(_PEER, "two", ("http://127.0.0.1:1",), (), False)])
        self._worker = ThreadWorker("fuzz-snapshots")
        peers._sink = SnapshotSink(
            _CLUSTER,
            _OWN,
            snapshots,
            local.received_store,
            OsDisk(sync=False),
            self._worker,
            ThreadWorker("fuzz-extraction"),
            local.on_snapshot,
        )
        self._server = PeerServer(peers)
        self._directory = snapshots

    def connect(self) -> Any:
        return InboundConnection(self._server, self._peers)

    async def wait_idle(self) -> None:
        reception = self._peers._reception
        if reception is not None:
            if reception._message is None or reception.missing_bytes:
                reception.lost()
            with contextlib.suppress(asyncio.CancelledError):
                await reception.task
            # The worker runs jobs in order, so cleanup is complete when this one returns.
            await self._worker.run(lambda: None)
            left = [each.name for each in self._directory.iterdir()]
            assert not left, f"these temporary files were not removed: {left}"
        await settle()

    async def close(self) -> None:
        await self._peers.stop()


class _SnapshotPort(_PeerPort):
    is_deterministic = False  # data after the file races with the worker thread

    def rejection_reason(self, sock: FakeSocket) -> str:
        return (
            "" if sock.written.endswith(wire.frame(FrameKind.RECEIVED, True, "")) else "not taken"
        )


@contextmanager
def _on_loop(make: Callable[[Path], _Port]) -> Iterator[Feed]:
    """Feeds each input twice on separate connections: in one chunk, then fragmented."""
    with TemporaryDirectory() as directory, asyncio.Runner(loop_factory=SimulatedLoop) as runner:

        async def start() -> _Port:
            return make(Path(directory))

        port = runner.run(start())

        async def once(chunks: list[bytes]) -> str:
            sock = FakeSocket(port.connect())
            for chunk in chunks:
                sock.feed(chunk)
                await asyncio.sleep(0)
            await port.wait_idle()
            rejection = port.rejection_reason(sock)
            sock.lose()
            await settle()
            return rejection

        def feed(data: bytes) -> None:
            rejection = runner.run(once([data]))
            step = len(data) // 500 + 1
            fragments = [data[at : at + step] for at in range(0, len(data), step)]
            again = runner.run(once(fragments))
            assert again == rejection or not port.is_deterministic
            if rejection:
                raise RejectedError(rejection)

        try:
            yield feed
        finally:
            runner.run(port.close())


class _ChannelOwner:
    """A stub owner for an outgoing peer connection."""

    def __init__(self) -> None:
        self.sent_bytes = Metrics().peer_sent_bytes.labels("2")

    def flush(self) -> None: ...

    def on_response(self, number: int, payload: bytes, error: EtcdError | None) -> None: ...

    def measured(self, round_trip_s: float) -> None: ...


class _OutgoingChannel(Channel):
    """The dialing side of a peer connection."""

    def __init__(self) -> None:
        super().__init__(_ChannelOwner(), Window())
        self._ping = 0.0

    def ended(self, reason: str) -> None:
        super().ended(reason)
        if self.welcome.done() and not self.welcome.cancelled():
            self.welcome.exception()


def _calls() -> list[bytes]:
    messages_frame = wire.frame(FrameKind.MESSAGES, [to_wire(each) for each in MESSAGES])
    return [
        _hello(),
        _hello() + messages_frame,
        _hello(Purpose.BULK) + messages_frame,
        _hello() + wire.frame(FrameKind.CALL, 1, "echo", b"x") + wire.frame(FrameKind.PING, 7),
        _hello() + wire.frame(FrameKind.CALL, 1, "none", b"x"),
        wire.frame(FrameKind.CLUSTER_REQUEST, wire.MAGIC, wire.VERSION),
    ]


# ---- Snapshot transfer ----


def _transfer() -> bytes:
    """Returns all bytes that the sender of a snapshot writes."""
    with TemporaryDirectory() as directory:
        header = SnapshotHeader(
            _META.index, _META.term, _META.conf, _CLUSTER, EngineInfo("lmdb", "0.9", 4096)
        )
        with SnapshotWriter(OsDisk(sync=False), Path(directory), header) as writer:
            writer.write(bytes(1000))
            content = writer.finish().read_bytes()
    chunks = [content[at : at + 400] for at in range(0, len(content), 400)]
    announced = to_wire(messages.InstallSnapshot(_PEER, _OWN, 4, _META))
    return b"".join(
        (
            _hello(Purpose.CHUNKS),
            wire.frame(FrameKind.SNAPSHOT, announced, len(content)),
            *(wire.frame(FrameKind.CHUNK, google_crc32c.value(each), each) for each in chunks),
        )
    )


# ---- RPCs to the leader ----


async def _renew(request: Any) -> Any:
    return peer_rpc.integers_of(request)


async def _times(request: Any) -> Any:
    return list(peer_rpc.integer_and_flag_of(request))


async def _hash(request: Any) -> Any:
    return peer_rpc.integer_of(request)


def _feed_request(data: bytes) -> None:
    """Passes a peer request to three handlers that parse different argument types, as the node
    does."""
    errors = []
    for handler in (_renew, _times, _hash):
        response = _run(peer_rpc.serve_call(handler, data))
        try:
            peer_rpc.decode_response(response)
        except EtcdError as error:
            errors.append(error)
    if len(errors) == 3:
        raise errors[0]


def _feed_response(data: bytes) -> None:
    peer_rpc.decode_response(data)


def _run(coroutine: Any) -> Any:
    """Runs a coroutine that must not suspend."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("it waits")


def _feed_peer_url(data: bytes) -> None:
    Address.of(data.decode("utf-8", "replace"))


_FRAME_WORDS = (
    *MSGPACK_WORDS,
    *(wire.frame(kind) for kind in FrameKind),
    b"\xacecho",
    b"\xffff\xff",
    wire.MAGIC.encode(),
)

TARGETS = (
    Target(
        "raft message",
        stateless(_feed_raft_message),
        (WireError, RejectedError),
        lambda: [msgpack.packb(to_wire(each)) for each in MESSAGES],
        MSGPACK_WORDS,
        memory_mib=8,
        repair=_repair_list,
    ),
    Target(
        "peer frames",
        stateless(_feed_frames),
        (FrameError,),
        lambda: [*_calls(), _cluster()],
        _FRAME_WORDS,
        memory_mib=8,
        cost=4,
    ),
    Target(
        "peer hello",
        stateless(_feed_hello),
        (FrameError, RejectedError),
        lambda: [_body(_hello()), _body(_cluster())],
        MSGPACK_WORDS,
        repair=_repair_list,
    ),
    Target(
        "peer port",
        lambda: _on_loop(_PeerPort),
        (RejectedError,),
        _calls,
        _FRAME_WORDS,
        cost=20,
    ),
    Target(
        "peer answers",
        lambda: _on_loop(_Port),
        (RejectedError,),
        lambda: [
            wire.frame(FrameKind.WELCOME, _CLUSTER, _OWN) + wire.frame(FrameKind.PONG, 0),
            wire.frame(FrameKind.WELCOME, _CLUSTER, _OWN) + wire.frame(FrameKind.TAKEN, 70_000),
            wire.frame(FrameKind.WELCOME, _CLUSTER, _OWN) + wire.frame(FrameKind.REPLY, 5, b"x"),
            wire.frame(FrameKind.WELCOME, _CLUSTER, _OWN)
            + wire.frame(FrameKind.FAILURE, 5, 9, "no"),
            wire.frame(FrameKind.REFUSED, "no"),
        ],
        _FRAME_WORDS,
        cost=10,
    ),
    Target(
        "snapshot transfer",
        lambda: _on_loop(_SnapshotPort),
        (RejectedError,),
        lambda: [_transfer()],
        _FRAME_WORDS,
        cost=40,
    ),
    Target(
        "peer request",
        stateless(_feed_request),
        (EtcdError,),
        lambda: [msgpack.packb(each) for each in ([1, 2**63 - 1], [], [7, True], [7, False])],
        MSGPACK_WORDS,
        repair=_repair_list,
    ),
    Target(
        "peer response",
        stateless(_feed_response),
        (EtcdError,),
        lambda: [msgpack.packb(each) for each in ([True, [1, 2]], [True, None], [False, 14, "no"])],
        MSGPACK_WORDS,
        label=lambda error: error.code.name if isinstance(error, EtcdError) else "?",
        repair=_repair_list,
    ),
    Target(
        "peer URL",
        stateless(_feed_peer_url),
        (AddressError,),
        lambda: [b"http://10.0.0.1:2380", b"https://[::1]:1", b"http://host"],
        (b"http://", b":", b"[", b"]", b"@", b"/", b"%25", "é".encode(), b"65536", b"\0"),
    ),
)
