"""The Watch service: passes requests to the watch hub and its encoded responses to the client.

With authentication enabled, a watch is authorized when it is created and again whenever users or
roles change, and is canceled if it loses permission. Expiry of the client's token alone does not
cancel it.
"""

from __future__ import annotations

import asyncio
from typing import Final

from kvstore.errors import INVALID_AUTH_TOKEN, PERMISSION_DENIED, USER_EMPTY, EtcdError, detach
from kvstore.frontends.grpc import validation
from kvstore.frontends.grpc.authentication import Authenticator, LoginNotAppliedError, carries_token
from kvstore.frontends.grpc.call import MethodTable, StreamWriter, report_denial
from kvstore.frontends.grpc.interceptors import Interceptors
from kvstore.pb import rpc_pb2
from kvstore.store.member.member import Member
from kvstore.store.member.users import Principal, UserPermissions

_FIRST_KEY: Final = b"\x00"
"""The key that an empty key is treated as."""


def _go_error_text(error: EtcdError) -> str:
    """Formats an error as grpc-go does, because clients match on that text."""
    code = error.code.name.title().replace("_", "")
    return f"rpc error: code = {code} desc = {error.message}"


class WatchService:
    """Implements etcdserverpb.Watch."""

    def __init__(self, member: Member, interceptors: Interceptors) -> None:
        self._member = member
        self._interceptors = interceptors
        self._sessions: dict[_WatchSession, None] = {}
        interceptors.authenticator.subscribers.append(self._reauthorize_all)

    def register(self, table: MethodTable) -> None:
        """Registers the service's method in `table`."""
        self._interceptors.session(table, "/etcdserverpb.Watch/Watch", self.watch)

    def watch(self, writer: StreamWriter) -> _WatchSession:
        """Opens a watch stream, which can carry any number of watchers."""
        session = _WatchSession(
            self._member, self._interceptors.authenticator, writer, self._sessions
        )
        self._sessions[session] = None
        return session

    def _reauthorize_all(self) -> None:
        if self._interceptors.authenticator.auth.enabled:
            for session in list(self._sessions):
                session.reauthorize()


class _WatchSession:
    """A Watch stream. It keeps sending after a half-close, until the client disconnects."""

    def __init__(
        self,
        member: Member,
        authenticator: Authenticator,
        writer: StreamWriter,
        sessions: dict[_WatchSession, None],
    ) -> None:
        self._users = member.users
        self._accounts = member.accounts
        self._authenticator = authenticator
        self._writer = writer
        self._sessions = sessions
        self._has_token = carries_token(writer.metadata)
        self._principal: Principal | None = None
        self._permissions: UserPermissions | None = None
        """The permissions that all watches were last checked against, or None if some may be
        unchecked."""
        self._auth_task: asyncio.Task[None] | None = None
        """The task that waits for a rate limit, or catches up before a watch is rejected."""
        self._stream = member.kv.watches.open(writer.wake, writer.peer)
        self.take = self._stream.take

    @property
    def accepting(self) -> bool:
        return self._auth_task is None and self._stream.accepts_requests

    def received(self, payload: bytes) -> None:
        request = validation.parse_streamed(rpc_pb2.WatchRequest, payload)
        self._permissions = None
        if (self._has_token or self._authenticator.auth.enabled) and request.HasField(
            "create_request"
        ):
            self._authenticate(request)
        else:
            if not self._writer.is_counted:
                self._accounts.of(self._principal).count()
            self._execute(request, None)

    def _try_admit(self) -> bool:
        return self._writer.is_counted or self._accounts.of(self._principal).try_admit()

    def _execute(self, request: rpc_pb2.WatchRequest, principal: Principal | None) -> None:
        account = None if self._writer.is_counted else self._accounts.of(principal)
        self._stream.request(request, account)

    def _authenticate(self, request: rpc_pb2.WatchRequest) -> None:
        """Authenticates the caller and creates the watch if it is permitted."""
        try:
            self._permit(request, self._authenticator.find(self._writer))
        except (LoginNotAppliedError, EtcdError) as error:
            if isinstance(error, EtcdError):
                detach(error)
        else:
            if self._try_admit():
                self._execute(request, self._principal)
                return
        self._auth_task = asyncio.get_running_loop().create_task(self._wait(request))

    async def _wait(self, request: rpc_pb2.WatchRequest) -> None:
        async def authorize() -> None:
            self._permit(request, await self._authenticator.wait(self._writer))

        try:
            await self._users.retry_denied(authorize)
            if not self._try_admit():
                await self._accounts.of(self._principal).admit()
                await authorize()  # The permission may have been revoked meanwhile.
            self._execute(request, self._principal)
        except EtcdError as error:
            self._reject(request, error)
        self._auth_task = None
        self._writer.wake()

    def _permit(self, request: rpc_pb2.WatchRequest, principal: Principal | None) -> None:
        self._principal = principal
        self._permissions = None
        create = request.create_request
        if create.start_revision >= 0:  # a negative revision is rejected with its own error
            self._users.permit_range(principal, create.key or _FIRST_KEY, create.range_end)

    def _reject(self, request: rpc_pb2.WatchRequest, error: EtcdError) -> None:
        detach(error)
        self._report(error, request.create_request.key, request.create_request.range_end)
        self._stream.reject_create(_go_error_text(error))

    def _report(self, error: EtcdError, key: bytes, range_end: bytes) -> None:
        fields = {"key": key, "range_end": range_end} if range_end else {"key": key}
        report_denial(self._writer, error, fields)

    def reauthorize(self) -> None:
        """Re-authorizes all watches after a change to users or roles."""
        if not self._stream.watchers:
            return
        if self._principal is None:
            # The stream was opened while authentication was disabled.
            try:
                self._principal = self._authenticator.find(self._writer)
            except LoginNotAppliedError, EtcdError:
                self._principal = None
        permissions = self._authenticator.auth.watch_permissions(self._principal)
        if permissions is not None and permissions.error == INVALID_AUTH_TOKEN:
            # Unlike a canceled watch, a closed stream is resumed by a client that has a new token.
            self._writer.finish(INVALID_AUTH_TOKEN)
        elif permissions is not None and permissions is not self._permissions:
            self._permissions = permissions
            error = USER_EMPTY if self._principal is None else PERMISSION_DENIED

            def permitted(key: bytes, range_end: bytes) -> bool:
                covered = permissions.readable.covers(key, range_end)
                if not covered:
                    self._report(error, key, range_end)
                return covered

            self._stream.cancel_unless(permitted, _go_error_text(error))

    def half_closed(self) -> None:
        pass

    def closed(self) -> None:
        self._sessions.pop(self, None)
        if self._auth_task is not None:
            self._auth_task.cancel()
        self._stream.close()
