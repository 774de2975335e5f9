"""A simulated TCP connection between a ZooKeeper client and a member's session state machine."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from kvstore.extensions.zookeeper import jute
from tests.sim.networking.client_network import ClientNetwork
from tests.support.zookeeper.decoding import decode_request

if TYPE_CHECKING:
    from kvstore.extensions.zookeeper.session import Session
    from tests.sim.process import Process

__all__ = ("Connection",)


class Connection:
    """Delivers frames in order. After a lost frame, nothing more arrives in that direction."""

    def __init__(
        self,
        network: ClientNetwork,
        process: Process,
        received: Callable[[bytes], None],
        ended: Callable[[], None],
    ) -> None:
        self._network, self.process = network, process
        self._received, self._ended = received, ended
        self._closed = False
        self._session: Session | None = None
        self._ticket = self._incarnation = 0
        self._due_ns = {"member": 0, "client": 0}
        self._transmit("member", self._accept)

    def send(self, frame: bytes) -> None:
        self._transmit("member", self._at_member, self._handle, frame[4:])

    def close(self) -> None:
        self._closed = True
        self._transmit("member", self._at_member, self._lost)

    def _transmit(self, to: str, event: Callable[..., None], *args: Any) -> None:
        network = self._network
        if self._due_ns[to] < 0 or network.lost():
            self._due_ns[to] = -1
            return
        self._due_ns[to] = max(self._due_ns[to] + 1, network.world.now_ns + network.delay_ns())
        network.world.at(self._due_ns[to], event, *args)

    # ---- the client's side

    def to_client(self, frame: bytes | None = None) -> None:
        """Sends a frame from the member, or closes its end."""
        if self.process.alive or frame is None:
            self._transmit("client", self._deliver, frame)

    def _deliver(self, frame: bytes | None) -> None:
        if self._closed:
            return
        if frame is None:
            self._ended()
        else:
            self._received(frame[4:])

    # ---- the member's side

    def _accept(self) -> None:
        if self.process.accepts:
            self._incarnation = self.process.incarnation
            self._ticket = self.process.admit(self.to_client)
        else:
            self.to_client()

    def _at_member(self, event: Callable[..., None], *args: Any) -> None:
        if self.process.alive and self.process.incarnation == self._incarnation:
            self.process.loop.call_soon(event, *args)

    def _handle(self, frame: bytes) -> None:
        server = self.process.zookeeper
        if server is None:
            self.to_client()
        elif self._session is None:
            self._session = server.connection(_Client(self))
            self._session.connect(jute.decode_connect(frame))
        else:
            self._session.request(*decode_request(frame), len(frame))
            self._session.process()

    def _lost(self) -> None:
        self.process.connections.pop(self._ticket, None)
        if self._session is not None:
            self._session.connection_lost()


class _Client:
    """The session's view of its connection, with authentication disabled."""

    address = "127.0.0.1"
    certificate_name = principal = audit = None
    may_read = may_write = True
    slow_s = float("inf")

    def __init__(self, connection: Connection) -> None:
        self.send = self.send_now = self.close = connection.to_client

    def flush(self) -> None:
        """Nothing is buffered."""
