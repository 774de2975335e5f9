"""The peer port: accepts connections, performs the handshake, and dispatches messages and RPCs."""

from __future__ import annotations

import asyncio
import errno
import logging
import ssl
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Protocol

from kvstore.base import faults
from kvstore.base.entrances import Entrance
from kvstore.base.metrics import Tally
from kvstore.base.sockets import bind_name, bind_unix
from kvstore.errors import TOO_MANY_REQUESTS, Code, EtcdError, detach
from kvstore.security.settings import Doorkeeper
from kvstore.store.machine import Member
from kvstore.store.node.transport import ANYBODY, WHO_LEADS, Cluster, LocalMember
from kvstore.store.peers.address import NO_SUCH_PURPOSE, NOT_BEGUN, Address
from kvstore.store.peers.connection import Framed
from kvstore.store.peers.limits import (
    ANSWERS_UNREAD_BYTES_MAX,
    CALLS_SERVED_MAX,
    CHUNK_BYTES,
    DIAL_TIMEOUT_S,
    FORMER_PEERS_LOCAL_WAIT_S,
    FORMER_PEERS_WAIT_S,
    FRAME_BYTES_MAX,
    HANDSHAKE_BYTES_MAX,
    INBOUND_CONNECTIONS_MAX,
    REFUSALS_REMEMBERED_MAX,
)
from kvstore.store.peers.window import Reports
from kvstore.store.peers.wire import (
    VERSION,
    FrameError,
    Hello,
    Kind,
    Purpose,
    check_types,
    cluster_frame,
    frame,
    read_asker,
    read_hello,
)
from raft.messages import Message, from_wire

if TYPE_CHECKING:
    from kvstore.store.peers.snapshot_transfer import Reception

__all__ = ("Early", "Inbound", "PeerServer")

_LOG = logging.getLogger(__name__)

_ANSWERED: Final = "answered"

Handler = Callable[[bytes], Awaitable[bytes]]
Answer = Callable[[int], Cluster]


class _Transport(Protocol):
    """The part of `Peers` that inbound connections use."""

    local: LocalMember

    @property
    def others(self) -> int: ...

    def cluster(self) -> Cluster: ...

    def refusal(self, hello: Hello) -> str: ...

    def connected(self, inbound: Inbound, hello: Hello) -> None: ...

    def disconnected(self, inbound: Inbound, hello: Hello) -> None: ...

    def receive_snapshot(self, inbound: Inbound, hello: Hello) -> Reception: ...


class PeerServer:
    """Listens for connections from other members."""

    def __init__(self, peers: _Transport | None, answer: Answer | None = None) -> None:
        """Before bootstrap, `peers` is None and `answer` serves cluster queries."""
        self._answer = answer
        self._peers = peers
        self._servers: list[Entrance] = []
        self._paths: list[Path] = []
        self._open: dict[Framed, None] = {}
        self._logged: set[tuple[object, ...]] = set()
        self._is_local = False
        self.on_early_hello: Callable[[Hello], None] = lambda _hello: None
        """Called when a peer dials a member that has not bootstrapped yet."""

    async def listen_at(self, urls: Sequence[str], tls: ssl.SSLContext | Doorkeeper | None) -> None:
        """Listens on all --listen-peer-urls. Raises OSError if one cannot be bound."""
        addresses = [Address.of(url) for url in urls]
        self._is_local = all(address.is_local for address in addresses)
        secure = {str(address) for address in addresses if address.tls}
        plain = {str(address) for address in addresses if not address.tls}
        for address in addresses:
            before = tls if address.tls else None
            address.check(before)
            if address.tls or str(address) not in secure:
                await self.start(address, before, also_plain=str(address) in plain)

    async def start(
        self,
        address: Address,
        tls: ssl.SSLContext | Doorkeeper | None = None,
        also_plain: bool = False,
    ) -> None:
        """Listens exclusively on one address. Raises OSError.

        With `also_plain`, a TLS listener also accepts plaintext connections.
        """
        make: Callable[[], asyncio.Protocol] = self._meet
        if tls is not None and not isinstance(tls, ssl.SSLContext):
            make = tls.before(make, also_plain)
            tls = None
        try:
            server = await self._listen(address, make, tls)
        except OSError as error:
            reason = (
                "the address is in use by another process"
                if error.errno == errno.EADDRINUSE
                else str(error)
            )
            raise OSError(error.errno, f"cannot listen for peers on {address}: {reason}") from error
        self._servers.append(server)

    def _meet(self) -> Framed:
        if self._answer is not None:
            return Early(self, self._answer)
        assert self._peers is not None, "the server has no transport"
        return Inbound(self, self._peers)

    async def _listen(
        self,
        address: Address,
        make: Callable[[], asyncio.Protocol],
        tls: ssl.SSLContext | None,
    ) -> Entrance:
        if address.path:
            listeners = [bind_unix(address.path)]
            self._paths.append(Path(address.path))
        else:
            listeners = await bind_name(address.host, address.port)
        return Entrance("peers", make, listeners, assured=INBOUND_CONNECTIONS_MAX, tls=tls)

    @property
    def ports(self) -> list[int]:
        """The bound ports."""
        names = [each.getsockname() for server in self._servers for each in server.sockets]
        return [name[1] for name in names if isinstance(name, tuple)]

    async def wait_for_peer(self, cluster_id: int, member_id: int) -> Member | None:
        """Waits for a peer that dials this member of this cluster. See `transport.WaitingPort`."""
        peers: list[Member] = []
        dialed = asyncio.Event()

        def note(hello: Hello) -> None:
            if (hello.cluster_id, hello.target) == (cluster_id, member_id) and not peers:
                peers.append(Member(hello.sender, peer_urls=hello.peer_urls))
                dialed.set()

        self.on_early_hello = note
        wait_s = FORMER_PEERS_LOCAL_WAIT_S if self._is_local else FORMER_PEERS_WAIT_S
        with suppress(TimeoutError):
            await asyncio.wait_for(dialed.wait(), wait_s)
        return peers[0] if peers else None

    async def stop(self) -> None:
        """Closes the ports and every connection."""
        for server in self._servers:
            server.close()
        for path in self._paths:
            path.unlink(missing_ok=True)
        for inbound in list(self._open):
            inbound.abort("this member is stopping")
        # Give the transports one loop iteration to report their closure.
        await asyncio.sleep(0)

    def took(self, inbound: Framed) -> bool:
        """Registers a new connection. Returns False if the connection limit has been reached."""
        others = 0 if self._peers is None else self._peers.others
        if len(self._open) >= INBOUND_CONNECTIONS_MAX + len(Purpose) * others:
            return False
        self._open[inbound] = None
        return True

    def lost(self, inbound: Framed) -> None:
        """Unregisters a closed connection."""
        self._open.pop(inbound, None)

    def log_once(self, key: tuple[object, ...], text: str, *values: object) -> None:
        """Logs a warning once per `key`, so that a retrying peer does not flood the log."""
        if key in self._logged:
            return
        if len(self._logged) >= REFUSALS_REMEMBERED_MAX:
            self._logged.clear()
        self._logged.add(key)
        _LOG.warning(text, *values)


class Inbound(Framed):
    """A connection accepted from another member."""

    def __init__(self, server: PeerServer, peers: _Transport) -> None:
        super().__init__()
        self._server = server
        self._peers = peers
        self._local = peers.local
        self._member_id = peers.local.member_id
        self.hello: Hello | None = None
        """The peer's handshake, or None before it has been received."""
        self._reception: Reception | None = None
        self._calls: set[asyncio.Task[None]] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._received_bytes: Tally | None = None
        self._reports: Reports | None = None

    # ---- the connection --------------------------------------------------------------------

    def opened(self) -> None:
        if not self._server.took(self):
            self.abort("too many connections")
            return
        self._timer = asyncio.get_running_loop().call_later(
            DIAL_TIMEOUT_S, self.abort, "handshake timed out"
        )

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        if self._received_bytes is not None:
            self._received_bytes.value += len(data)
        if self._reports is not None:
            self._reports.took(len(data))
        if self._reception is not None:
            self._reception.heard()

    def received(self, kind: int, fields: Sequence[Any]) -> None:
        if self.hello is None:
            self._shake_hands(kind, fields)
        elif self._reception is not None:
            self._reception.received(kind, fields)
        elif kind == Kind.MESSAGES:
            self._messages(self.hello, fields)
        elif kind == Kind.CALL:
            check_types(fields, int, str, bytes)
            self._call(*fields)
        elif kind == Kind.PING:
            check_types(fields, int)
            self._answer(frame(Kind.PONG, fields[0]))
        else:
            raise FrameError(f"unexpected frame kind {kind}")

    def ended(self, reason: str) -> None:
        self._stop_timer()
        self._server.lost(self)
        for task in self._calls:
            task.cancel()
        if self._reception is not None:
            self._reception.lost()
        host = self.remote.rpartition(":")[0]
        if self.hello is None and reason == _ANSWERED:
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

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    # ---- the handshake ---------------------------------------------------------------------

    def _shake_hands(self, kind: int, fields: Sequence[Any]) -> None:
        if kind == Kind.ASK_CLUSTER:
            asker = read_asker(fields)
            if asker == ANYBODY:
                self._tell(self._peers.cluster())
            else:
                task = asyncio.get_running_loop().create_task(self._tell_place(asker))
                self._calls.add(task)
                task.add_done_callback(self._calls.discard)
            return
        if kind != Kind.HELLO:
            raise FrameError(f"expected HELLO, got frame kind {kind}")
        hello = read_hello(fields)
        refusal = self._refusal(hello)
        if refusal:
            self._server.log_once(
                # Omit the purpose from the key, because a rejected member tries every kind of
                # connection.
                (hello._replace(purpose=0), refusal),
                "rejected member %x of cluster %x at %s: %s",
                hello.sender,
                hello.cluster_id,
                self.remote,
                refusal,
            )
            self.write(frame(Kind.REFUSED, refusal))
            self.close("refused")
            return
        self._stop_timer()
        self.hello = hello
        self._received_bytes = self._local.metrics.peer_received_bytes.labels(f"{hello.sender:x}")
        if hello.purpose != Purpose.PEER:
            self._reports = Reports(self.write)
        if hello.purpose == Purpose.SNAPSHOT:
            self.trust(CHUNK_BYTES + HANDSHAKE_BYTES_MAX)
            self._reception = self._peers.receive_snapshot(self, hello)
        else:
            self.trust(FRAME_BYTES_MAX)
            self._peers.connected(self, hello)
        self.write(frame(Kind.WELCOME, self._local.cluster_id, self._member_id))

    async def _tell_place(self, asker: int) -> None:
        place = await self._local.place(asker)
        self._tell(replace(self._peers.cluster(), place=place))

    def _tell(self, cluster: Cluster) -> None:
        self.write(cluster_frame(cluster))
        self._stop_timer()
        self.close(_ANSWERED)

    def _refusal(self, hello: Hello) -> str:
        """Returns the reason to reject a handshake, or "" to accept it."""
        if hello.version != VERSION:
            return f"unsupported peer protocol version {hello.version}; expected {VERSION}"
        if hello.purpose not in tuple(Purpose):
            return f"{NO_SUCH_PURPOSE} {hello.purpose}"
        return self._peers.refusal(hello)

    # ---- messages and RPCs -----------------------------------------------------------------

    def _messages(self, hello: Hello, fields: Sequence[Any]) -> None:
        check_types(fields, list)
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
        handler = self._local.answers.get(method)
        if handler is None:
            self._fail(number, EtcdError(Code.UNIMPLEMENTED, f"unknown peer method {method!r}"))
        elif len(self._calls) >= CALLS_SERVED_MAX:
            self._fail(number, TOO_MANY_REQUESTS)
        else:
            task = asyncio.get_running_loop().create_task(self._serve(number, handler, payload))
            self._calls.add(task)
            task.add_done_callback(self._calls.discard)

    async def _serve(self, number: int, handler: Handler, payload: bytes) -> None:
        try:
            self._answer(frame(Kind.ANSWER, number, await handler(payload)))
        except EtcdError as error:
            detach(error)
            self._fail(number, error)
        except Exception:
            _LOG.exception("peer RPC handler failed")
            self._fail(number, EtcdError(Code.INTERNAL, "etcdserver: internal error"))

    def _fail(self, number: int, error: EtcdError) -> None:
        self._answer(frame(Kind.FAILURE, number, int(error.code), error.message))

    def _answer(self, data: bytes) -> None:
        if self.unsent_bytes() > ANSWERS_UNREAD_BYTES_MAX:
            self.abort("the peer is not reading its responses")
        else:
            self.write(data)


class Early(Framed):
    """A connection accepted before this member has bootstrapped.

    Only queries from other members with no data get a response. All others must retry.
    """

    def __init__(self, server: PeerServer, answer: Answer) -> None:
        super().__init__()
        self._server = server
        self._answer = answer
        self._timer: asyncio.TimerHandle | None = None

    def opened(self) -> None:
        if not self._server.took(self):
            self.abort("too many connections")
            return
        self._timer = asyncio.get_running_loop().call_later(
            DIAL_TIMEOUT_S, self.abort, "handshake timed out"
        )

    def received(self, kind: int, fields: Sequence[Any]) -> None:
        if kind == Kind.ASK_CLUSTER:
            asker = read_asker(fields)
            if asker not in (ANYBODY, WHO_LEADS):
                self.write(cluster_frame(self._answer(asker)))
        elif kind == Kind.HELLO:
            self._server.on_early_hello(read_hello(fields))
            self.write(frame(Kind.REFUSED, NOT_BEGUN))
        self.close("response sent")

    def ended(self, reason: str) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._server.lost(self)
