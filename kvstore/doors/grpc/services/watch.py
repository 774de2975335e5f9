"""The Watch service: passes requests to the watch hub and its encoded responses to the client.

With authentication enabled, a watch is authorized when it is created and again whenever users or
roles change, and is canceled if it loses permission. Expiry of the client's token alone does not
cancel it.
"""

from __future__ import annotations

import asyncio
from typing import Final

from kvstore.doors.grpc import validation
from kvstore.doors.grpc.call import MethodTable, Outlet
from kvstore.doors.grpc.guard import Guard
from kvstore.doors.grpc.identities import Ahead, Identities, carries_token
from kvstore.errors import PERMISSION_DENIED, USER_EMPTY, EtcdError, detach
from kvstore.pb import rpc_pb2
from kvstore.store.node.node import Node
from kvstore.store.node.users import Asker, Rights

__all__ = ("WatchService",)

_FIRST_KEY: Final = b"\x00"
"""The key that an empty key is treated as."""


def _long_form(error: EtcdError) -> str:
    """Formats an error as grpc-go does, because clients match on that text."""
    code = error.code.name.title().replace("_", "")
    return f"rpc error: code = {code} desc = {error.message}"


class WatchService:
    """Implements etcdserverpb.Watch."""

    def __init__(self, node: Node, guard: Guard) -> None:
        self._node = node
        self._guard = guard
        self._sessions: dict[_WatchSession, None] = {}
        guard.identities.followers.append(self._check_again)

    def register(self, table: MethodTable) -> None:
        """Registers the service's method in `table`."""
        self._guard.session(table, "/etcdserverpb.Watch/Watch", self.watch)

    def watch(self, outlet: Outlet) -> _WatchSession:
        """Opens a watch stream, which can carry any number of watchers."""
        session = _WatchSession(self._node, self._guard.identities, outlet, self._sessions)
        self._sessions[session] = None
        return session

    def _check_again(self) -> None:
        if self._guard.identities.auth.enabled:
            for session in list(self._sessions):
                session.check_again()


class _WatchSession:
    """A Watch stream. It keeps sending after a half-close, until the client disconnects."""

    def __init__(
        self,
        node: Node,
        identities: Identities,
        outlet: Outlet,
        sessions: dict[_WatchSession, None],
    ) -> None:
        self._users = node.users
        self._identities = identities
        self._outlet = outlet
        self._sessions = sessions
        self._named = carries_token(outlet.metadata)
        self._asker: Asker | None = None
        self._rights: Rights | None = None
        """The permissions that all watches were last checked against, or None if some may be
        unchecked."""
        self._entering: asyncio.Task[None] | None = None
        """The task that waits for the client's login to be applied on this member."""
        self._stream = node.watches.open(outlet.wake)
        self.take = self._stream.take

    @property
    def accepting(self) -> bool:
        return self._entering is None and self._stream.accepts_requests

    def received(self, payload: bytes) -> None:
        request = validation.parse_streamed(rpc_pb2.WatchRequest, payload)
        self._rights = None
        if (self._named or self._identities.auth.enabled) and request.HasField("create_request"):
            self._enter(request)
        else:
            self._stream.request(request)

    def _enter(self, request: rpc_pb2.WatchRequest) -> None:
        """Authenticates the caller and creates the watch if it is permitted."""
        try:
            self._asker = self._identities.find(self._outlet)
        except Ahead:
            self._entering = asyncio.get_running_loop().create_task(self._wait(request))
        except EtcdError as error:
            self._refuse(error)
        else:
            self._begin(request)

    async def _wait(self, request: rpc_pb2.WatchRequest) -> None:
        try:
            self._asker = await self._identities.wait(self._outlet)
            self._begin(request)
        except EtcdError as error:
            self._refuse(error)
        self._entering = None
        self._outlet.wake()

    def _begin(self, request: rpc_pb2.WatchRequest) -> None:
        create = request.create_request
        try:
            if create.start_revision >= 0:  # a negative revision is rejected with its own error
                key = create.key or _FIRST_KEY
                self._users.permit_range(self._asker, key, create.range_end)
        except EtcdError as error:
            self._refuse(error)
        else:
            self._stream.request(request)

    def _refuse(self, error: EtcdError) -> None:
        detach(error)
        self._stream.refuse_create(_long_form(error))

    def check_again(self) -> None:
        """Re-authorizes all watches after a change to users or roles."""
        if not self._stream.watchers:
            return
        if self._asker is None:
            # The stream was opened while authentication was disabled.
            try:
                self._asker = self._identities.find(self._outlet)
            except (Ahead, EtcdError):
                self._asker = None
        rights = self._identities.auth.rights_to_watch(self._asker)
        if rights is not None and rights is not self._rights:
            self._rights = rights
            refusal = USER_EMPTY if self._asker is None else PERMISSION_DENIED
            self._stream.end_unless(rights.reading.covers, _long_form(refusal))

    def half_closed(self) -> None:
        pass

    def closed(self) -> None:
        self._sessions.pop(self, None)
        if self._entering is not None:
            self._entering.cancel()
        self._stream.close()
