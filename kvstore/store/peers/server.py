"""The peer port: accepts connections, performs the handshake, and dispatches messages and RPCs."""

from __future__ import annotations

import asyncio
import errno
import logging
import ssl
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Protocol

from kvstore.base import faults
from kvstore.base.metrics import FastCounter
from kvstore.base.network.listeners import ConnectionListener
from kvstore.base.network.sockets import bind_name, bind_unix
from kvstore.base.tasks import TaskSet, wait_event
from kvstore.errors import TOO_MANY_REQUESTS, Code, EtcdError, detach
from kvstore.security.settings import TlsWrapper
from kvstore.store.member.transport import LEADER_QUERY, MEMBERS_QUERY, Cluster, LocalMember
from kvstore.store.peers.address import NOT_BOOTSTRAPPED, Address
from kvstore.store.peers.connection import FramedConnection
from kvstore.store.peers.limits import (
    CALLS_SERVED_MAX,
    CHUNK_BYTES,
    DIAL_TIMEOUT_S,
    FORMER_PEERS_LOCAL_WAIT_S,
    FORMER_PEERS_WAIT_S,
    FRAME_BYTES_MAX,
    HANDSHAKE_BYTES_MAX,
    INBOUND_CONNECTIONS_MAX,
    REJECTIONS_REMEMBERED_MAX,
    RESPONSES_UNREAD_BYTES_MAX,
)
from kvstore.store.peers.window import Acknowledger
from kvstore.store.peers.wire import (
    TRANSFERS,
    UNKNOWN_PURPOSE,
    VERSION,
    FrameError,
    FrameKind,
    Hello,
    Purpose,
    Welcome,
    check_types,
    cluster_frame,
    frame,
    read_hello,
    read_requester_id,
    welcome_frame,
)
from kvstore.store.statemachine import MemberRecord
from raft.messages import Message, from_wire

if TYPE_CHECKING:
    from kvstore.store.peers.snapshot_transfer import SnapshotReception


_LOG = logging.getLogger(__name__)

_QUERY_SERVED: Final = "answered"
_CONNECTIONS_PER_PEER: Final = 3
"""One for small messages, one for large ones, and one for a snapshot."""

Handler = Callable[[bytes], Awaitable[bytes]]
ClusterQueryHandler = Callable[[int], Cluster]


class _Transport(Protocol):
    """The part of `Peers` that inbound connections use."""

    local: LocalMember

    @property
    def others(self) -> int: ...

    def rejection_reason(self, hello: Hello) -> str: ...

    def connected(self, inbound: InboundConnection, hello: Hello) -> None: ...

    def disconnected(self, inbound: InboundConnection, hello: Hello) -> None: ...

    def receive_snapshot(self, inbound: InboundConnection, hello: Hello) -> SnapshotReception: ...


class PeerServer:
    """Listens for connections from other members."""

    def __init__(
        self, peers: _Transport | None, respond: ClusterQueryHandler | None = None
    ) -> None:
        """Before bootstrap, `peers` is None and `respond` serves cluster queries."""
        self._respond = respond
        self._peers = peers
        self._servers: list[ConnectionListener] = []
        self._paths: list[Path] = []
        self._open: dict[FramedConnection, None] = {}
        self._logged: set[tuple[object, ...]] = set()
        self._is_local = False
        self._awaited_ids: tuple[int, int] | None = None
        """The cluster and member IDs that `wait_for_peer` expects a peer to dial."""
        self._former_peer: MemberRecord | None = None
        self._dialed = asyncio.Event()

    async def listen_at(self, urls: Sequence[str], tls: ssl.SSLContext | TlsWrapper | None) -> None:
        """Listens on all --listen-peer-urls. Raises OSError if one cannot be bound."""
        addresses = [Address.of(url) for url in urls]
        self._is_local = all(address.is_local for address in addresses)
        secure = {str(address) for address in addresses if address.tls}
        plaintext = {str(address) for address in addresses if not address.tls}
        for address in addresses:
            before = tls if address.tls else None
            address.check(before)
            if address.tls or str(address) not in secure:
                await self.start(address, before, allows_plaintext=str(address) in plaintext)

    async def start(
        self,
        address: Address,
        tls: ssl.SSLContext | TlsWrapper | None = None,
        allows_plaintext: bool = False,
    ) -> None:
        """Listens exclusively on one address. Raises OSError.

        With `allows_plaintext`, a TLS listener also accepts plaintext connections.
        """
        make: Callable[[], asyncio.Protocol] = self._create_connection
        if tls is not None and not isinstance(tls, ssl.SSLContext):
            make = tls.wrap(make, allows_plaintext)
            tls = None
        try:
            server = await self._listen(address, make, tls)
        except OSError as error:
            reason = (
                "the address is in use by another process"
                if error.errno == errno.EADDRINUSE
                else error.strerror or str(error)
            )
            message = f"cannot listen for peers on {address}: {reason}; check --listen-peer-urls"
            raise OSError(error.errno, message) from error
        self._servers.append(server)

    def _create_connection(self) -> FramedConnection:
        if self._respond is not None:
            return BootstrapConnection(self, self._respond)
        assert self._peers is not None, "the server has no transport"
        return InboundConnection(self, self._peers)

    async def _listen(
        self,
        address: Address,
        make: Callable[[], asyncio.Protocol],
        tls: ssl.SSLContext | None,
    ) -> ConnectionListener:
        if address.path:
            listeners = [bind_unix(address.path)]
            self._paths.append(Path(address.path))
        else:
            listeners = await bind_name(address.host, address.port)
        return ConnectionListener(
            "peers", make, listeners, guaranteed=INBOUND_CONNECTIONS_MAX, tls=tls
        )

    async def wait_for_peer(self, cluster_id: int, member_id: int) -> MemberRecord | None:
        """Waits for a peer that dials this member of this cluster. See `transport.WaitingPort`."""
        self._awaited_ids = (cluster_id, member_id)
        wait_s = FORMER_PEERS_LOCAL_WAIT_S if self._is_local else FORMER_PEERS_WAIT_S
        await wait_event(self._dialed, wait_s)
        return self._former_peer

    def received_early_hello(self, hello: Hello) -> None:
        """Records a peer that dials this member before it has bootstrapped."""
        if (hello.cluster_id, hello.target) == self._awaited_ids and self._former_peer is None:
            self._former_peer = MemberRecord(hello.sender, peer_urls=hello.peer_urls)
            self._dialed.set()

    async def stop(self) -> None:
        """Closes the ports and every connection."""
        for server in self._servers:
            server.close()
        for path in self._paths:
            path.unlink(missing_ok=True)
        self.disconnect_all("this member is stopping")
        # Give the transports one loop iteration to report their closure.
        await asyncio.sleep(0)

    def disconnect_all(self, reason: str) -> None:
        """Closes every connection."""
        for inbound in list(self._open):
            inbound.abort(reason)

    def register(self, inbound: FramedConnection) -> bool:
        """Registers a new connection. Returns False if the connection limit has been reached."""
        others = 0 if self._peers is None else self._peers.others
        if len(self._open) >= INBOUND_CONNECTIONS_MAX + _CONNECTIONS_PER_PEER * others:
            return False
        self._open[inbound] = None
        return True

    def lost(self, inbound: FramedConnection) -> None:
        """Unregisters a closed connection."""
        self._open.pop(inbound, None)

    def log_once(self, key: tuple[object, ...], text: str, *values: object) -> None:
        """Logs a warning once per `key`, so that a retrying peer does not flood the log."""
        if key in self._logged:
            return
        if len(self._logged) >= REJECTIONS_REMEMBERED_MAX:
            self._logged.clear()
        self._logged.add(key)
        _LOG.warning(text, *values)


class _AcceptedConnection(FramedConnection):
    """An accepted connection, which is registered with its server and has a handshake timeout."""

    def __init__(self, server: PeerServer) -> None:
        super().__init__()
        self._server = server
        self._timer: asyncio.TimerHandle | None = None

    def opened(self) -> None:
        if not self._server.register(self):
            self.abort("too many connections")
            return
        self._timer = asyncio.get_running_loop().call_later(
            DIAL_TIMEOUT_S, self.abort, "handshake timed out"
        )

    def ended(self, reason: str) -> None:
        self._stop_timer()
        self._server.lost(self)

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class InboundConnection(_AcceptedConnection):
    """A connection accepted from another member."""

    def __init__(self, server: PeerServer, peers: _Transport) -> None:
        super().__init__(server)
        self._peers = peers
        self._local = peers.local
        self._member_id = peers.local.member_id
        self.hello: Hello | None = None
        """The peer's handshake, or None before it has been received."""
        self._reception: SnapshotReception | None = None
        self._calls = TaskSet()
        self._received_bytes: FastCounter | None = None
        self._acknowledger: Acknowledger | None = None

    # ---- the connection --------------------------------------------------------------------

    def data_received(self, data: bytes) -> None:
        if self._reception is not None and self._reception.is_unframed:
            self._reception.take(data)
        else:
            super().data_received(data)
        if self._received_bytes is not None:
            self._received_bytes.value += len(data)
        if self._acknowledger is not None:
            self._acknowledger.on_received(len(data))
        if self._reception is not None:
            self._reception.on_data()

    def received(self, kind: int, fields: Sequence[Any]) -> None:
        """Handles one frame: the handshake, snapshot data, Raft messages, an RPC or a ping."""
        if self.hello is None:
            self._handshake(kind, fields)
        elif self._reception is not None:
            self._reception.received(kind, fields)
        elif kind == FrameKind.MESSAGES:
            self._messages(self.hello, fields)
        elif kind == FrameKind.CALL:
            check_types(fields, int, str, bytes)
            self._call(*fields)
        elif kind == FrameKind.PING:
            check_types(fields, int)
            self._send_response(frame(FrameKind.PONG, fields[0]))
        else:
            raise FrameError(f"unexpected frame kind {kind}")

    def ended(self, reason: str) -> None:
        super().ended(reason)
        self._acknowledger = None  # breaks a reference cycle
        for task in self._calls:
            task.cancel()
        if self._reception is not None:
            self._reception.lost()
        host = self.remote.rpartition(":")[0]
        if self.hello is None and reason == _QUERY_SERVED:
            return
        if self.hello is None:
            self._server.log_once(
                # Omit the details from the key, because malformed input differs every time.
                (host, reason.partition(":")[0]),
                "closed a connection from %s: %s",
                self.remote,
                reason,
            )
            return
        self._peers.disconnected(self, self.hello)
        if reason.startswith("malformed"):
            sender = self.hello.sender
            self._local.metrics.peer_received_failures.labels(f"{sender:x}").inc()
            _LOG.warning("closed the connection from member %x: %s", sender, reason)
        else:
            _LOG.debug("the connection from member %x closed: %s", self.hello.sender, reason)

    # ---- the handshake ---------------------------------------------------------------------

    def _handshake(self, kind: int, fields: Sequence[Any]) -> None:
        if kind == FrameKind.CLUSTER_REQUEST:
            requester_id = read_requester_id(fields)
            if requester_id == MEMBERS_QUERY:
                self._send_cluster(self._local.cluster())
            else:
                self._calls.spawn(self._send_join_status(requester_id))
            return
        if kind != FrameKind.HELLO:
            raise FrameError(f"expected HELLO, got frame kind {kind}")
        hello = read_hello(fields)
        rejection = self._rejection_reason(hello)
        if rejection:
            self._server.log_once(
                # Omit the purpose from the key, because a rejected member tries every kind of
                # connection.
                (hello._replace(purpose=0), rejection),
                "rejected member %x of cluster %x at %s: %s",
                hello.sender,
                hello.cluster_id,
                self.remote,
                rejection,
            )
            self.write(frame(FrameKind.REFUSED, rejection))
            self.close("refused")
            return
        self._stop_timer()
        self.hello = hello
        self._received_bytes = self._local.metrics.peer_received_bytes.labels(f"{hello.sender:x}")
        if hello.purpose != Purpose.PEER:
            self._acknowledger = Acknowledger(self.write)
        if hello.purpose in TRANSFERS:
            self.set_frame_limit(CHUNK_BYTES + HANDSHAKE_BYTES_MAX)
            self._reception = self._peers.receive_snapshot(self, hello)
        else:
            self.set_frame_limit(FRAME_BYTES_MAX)
            self._peers.connected(self, hello)
        local = self._local
        welcome = Welcome(local.cluster_id, self._member_id, local.restore_identity())
        self.write(welcome_frame(welcome))

    async def _send_join_status(self, requester_id: int) -> None:
        status = await self._local.join_status(requester_id)
        self._send_cluster(replace(self._local.cluster(), join_status=status))

    def _send_cluster(self, cluster: Cluster) -> None:
        self.write(cluster_frame(cluster))
        self._stop_timer()
        self.close(_QUERY_SERVED)

    def _rejection_reason(self, hello: Hello) -> str:
        """Returns the reason to reject a handshake, or "" to accept it."""
        if hello.version != VERSION:
            return f"unsupported peer protocol version {hello.version}; expected {VERSION}"
        if hello.purpose not in tuple(Purpose):
            return f"{UNKNOWN_PURPOSE} {hello.purpose}"
        return self._peers.rejection_reason(hello)

    # ---- messages and RPCs -----------------------------------------------------------------

    def _messages(self, hello: Hello, fields: Sequence[Any]) -> None:
        if len(fields) != 1 or type(fields[0]) is not list:
            check_types(fields, list)  # This raises, and is too slow for every frame.
        messages: list[Message] = []
        for packed in fields[0]:
            message = from_wire(packed)
            if message.sender != hello.sender or message.to != self._member_id:
                raise FrameError(
                    f"message from {message.sender:x} to {message.to:x} on the connection of "
                    f"member {hello.sender:x}"
                )
            messages.append(message)
        if messages:
            faults.point("peer.received")
            self._local.on_messages(messages)

    def _call(self, number: int, method: str, payload: bytes) -> None:
        handler = self._local.rpc_handlers.get(method)
        if handler is None:
            self._fail(number, EtcdError(Code.UNIMPLEMENTED, f"unknown peer method {method!r}"))
        elif len(self._calls) >= CALLS_SERVED_MAX:
            self._fail(number, TOO_MANY_REQUESTS)
        else:
            self._calls.spawn(self._serve(number, handler, payload))

    async def _serve(self, number: int, handler: Handler, payload: bytes) -> None:
        try:
            self._send_response(frame(FrameKind.REPLY, number, await handler(payload)))
        except EtcdError as error:
            detach(error)
            self._fail(number, error)
        except Exception:
            _LOG.exception("peer RPC handler failed")
            self._fail(number, EtcdError(Code.INTERNAL, "etcdserver: internal error"))

    def _fail(self, number: int, error: EtcdError) -> None:
        self._send_response(frame(FrameKind.FAILURE, number, int(error.code), error.message))

    def _send_response(self, data: bytes) -> None:
        if self.unsent_bytes() > RESPONSES_UNREAD_BYTES_MAX:
            self.abort("the peer is not reading its responses")
        else:
            self.write(data)


class BootstrapConnection(_AcceptedConnection):
    """A connection accepted before this member has bootstrapped.

    Only queries from other members with no data get a response. All others must retry.
    """

    def __init__(self, server: PeerServer, respond: ClusterQueryHandler) -> None:
        super().__init__(server)
        self._respond = respond

    def received(self, kind: int, fields: Sequence[Any]) -> None:
        if kind == FrameKind.CLUSTER_REQUEST:
            requester_id = read_requester_id(fields)
            if requester_id not in (MEMBERS_QUERY, LEADER_QUERY):
                self.write(cluster_frame(self._respond(requester_id)))
        elif kind == FrameKind.HELLO:
            self._server.received_early_hello(read_hello(fields))
            self.write(frame(FrameKind.REFUSED, NOT_BOOTSTRAPPED))
        self.close("response sent")
