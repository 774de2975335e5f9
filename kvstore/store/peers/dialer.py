"""Dials peers and performs the client side of the handshake."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from kvstore.store.peers.address import REMOVED, Address, DialTls, PeerRejectedError
from kvstore.store.peers.connection import FramedConnection
from kvstore.store.peers.limits import DIAL_TIMEOUT_S, FRAME_BYTES_MAX
from kvstore.store.peers.wire import (
    VERSION,
    FrameError,
    FrameKind,
    Hello,
    MessageFrames,
    Purpose,
    Welcome,
    check_types,
    hello_frame,
    read_welcome,
)
from kvstore.store.statemachine.incarnation import RestoreIdentity


@dataclass(frozen=True, slots=True)
class Dialer:
    """The settings that all outgoing connections of a member share."""

    cluster_id: int
    member_id: int
    peer_urls: tuple[str, ...]
    tls: DialTls | None
    on_removed: Callable[[], None]
    """Called when a peer rejects this member because it was removed."""
    frames: MessageFrames
    """Encodes messages, reusing the encoding of entries that go to several peers."""
    registered_urls: Callable[[], tuple[str, ...]] = tuple
    """Returns this member's URLs in the member list, which `member update` may have changed."""
    restore_identity: Callable[[], RestoreIdentity] = RestoreIdentity
    other_restore_rejection: Callable[[int, RestoreIdentity], str] = lambda _peer_id, _restore: ""
    """Returns the reason to reject a peer whose data comes from another restore, or ""."""

    async def dial(
        self, url: str, target: int, purpose: Purpose, connection: OutboundConnection
    ) -> None:
        """Connects and performs the handshake. Raises OSError, PeerRejectedError or
        TimeoutError."""
        address = Address.of(url)
        try:
            async with asyncio.timeout(DIAL_TIMEOUT_S):
                await address.connect(connection, self.tls)
                connection.write(
                    hello_frame(
                        Hello(
                            VERSION,
                            purpose,
                            self.cluster_id,
                            self.member_id,
                            target,
                            tuple(dict.fromkeys((*self.peer_urls, *self.registered_urls()))),
                            self.restore_identity(),
                        )
                    )
                )
                welcome = await connection.welcome
        except BaseException as error:
            connection.welcome.cancel()
            connection.abort("handshake aborted")
            if isinstance(error, TimeoutError):
                raise TimeoutError(f"timed out waiting for a response from {url}") from error
            if isinstance(error, PeerRejectedError) and str(error).endswith(REMOVED):
                self.on_removed()
            raise
        if (welcome.cluster_id, welcome.member_id) != (self.cluster_id, target):
            connection.abort("connected to the wrong member")
            raise PeerRejectedError(
                f"expected member {target:x} of cluster {self.cluster_id:x} at {url}, but found "
                f"member {welcome.member_id:x} of cluster {welcome.cluster_id:x}"
            )
        # A peer that was just restored accepts everyone, because it knows no incarnation yet.
        if rejection := self.other_restore_rejection(target, welcome.restore):
            connection.abort("connected to a member of another restore")
            raise PeerRejectedError(rejection)


class OutboundConnection(FramedConnection):
    """An outgoing connection. The first frame that it receives is the reply to HELLO."""

    def __init__(self) -> None:
        super().__init__()
        loop = asyncio.get_running_loop()
        self.welcome: asyncio.Future[Welcome] = loop.create_future()
        self.closed_reason: asyncio.Future[str] = loop.create_future()
        """Resolves to the reason when the connection closes."""

    def on_reply(self, kind: int, fields: Sequence[Any]) -> None:
        """Handles a frame received after the handshake."""
        raise FrameError(f"unexpected frame kind {kind}")

    def received(self, kind: int, fields: Sequence[Any]) -> None:
        if self.welcome.done():
            self.on_reply(kind, fields)
        elif kind == FrameKind.WELCOME:
            welcome = read_welcome(fields)
            self.set_frame_limit(FRAME_BYTES_MAX)
            self.welcome.set_result(welcome)
        elif kind == FrameKind.REFUSED:
            check_types(fields, str)
            self.welcome.set_exception(PeerRejectedError(fields[0]))
            self.close("refused")
        else:
            raise FrameError(f"expected WELCOME, got frame kind {kind}")

    def ended(self, reason: str) -> None:
        if not self.welcome.done():
            self.welcome.set_exception(ConnectionError(reason))
        if not self.closed_reason.done():
            self.closed_reason.set_result(reason)
