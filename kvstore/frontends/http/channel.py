"""What a handler can know about the connection or stream of a request."""

from __future__ import annotations

import asyncio
from contextvars import Context

from kvstore.base.memory import CLIENT
from kvstore.frontends.grpc.http2.client_socket import peer_name
from kvstore.frontends.http.flow_control import FlowControl
from kvstore.security.settings import certificate_user


class Channel:
    """The connection or stream on which a request has arrived."""

    def __init__(self, transport: FlowControl, port: str) -> None:
        self.transport = transport
        self.port = port
        """The listener type, such as `http` or `consul`."""
        self.secure = transport.get_extra_info("sslcontext") is not None
        self.user = certificate_user(transport.as_transport())
        self.peer = transport.get_extra_info("peername")
        self.client = peer_name(transport.as_transport())
        """The client's address in gRPC's format."""
        local = transport.get_extra_info("sockname")
        self.local_address = str(local[0]) if isinstance(local, tuple) else ""
        """The IP address at which the client has reached the member, or "" for a Unix socket."""
        self.writable: asyncio.Event | None = None
        """Exists while the client is not reading."""
        self.owes_continue = False
        """Whether the client waits for `100 Continue` before it sends the current body."""
        self._context = Context()
        self._context.run(CLIENT.set, self.client)

    def new_context(self) -> Context:
        """Returns the context for a handler's task, in which only `CLIENT` is set. The current one
        may be that of another request, with its principal."""
        return self._context.copy()

    def pause_writing(self) -> None:
        """Makes a handler wait after its next write."""
        self.writable = asyncio.Event()

    def resume_writing(self) -> None:
        """Wakes a handler that waits for the client to read."""
        writable, self.writable = self.writable, None
        if writable is not None:
            writable.set()
