"""User management and permission checks for the API front ends.

A follower applies a change some time after another member has acknowledged it. Before it rejects an
unknown token or denies a request, it therefore catches up with a linearizable read. Requests that
succeed never wait. All waiting requests share one read at a time, so a flood of invalid credentials
costs no more than one reader and cannot fill the read queue.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Final

import msgpack

from kvstore.base.tasks import shielded
from kvstore.errors import LEADER_CHANGED, USER_EMPTY, USER_NOT_FOUND, Code, EtcdError, detach
from kvstore.store.member.callbacks import Done
from kvstore.store.member.core import MemberCore
from kvstore.store.member.roles import WritingMember
from kvstore.store.statemachine import (
    MEMBER,
    AuthMethod,
    AuthState,
    Job,
    Login,
    Principal,
    StateView,
    UserPermissions,
)
from kvstore.store.statemachine.auth.acl import ANONYMOUS_ALIAS, ANONYMOUS_SECRET, alias_of
from kvstore.store.statemachine.auth.changes import (
    TEAM_CHANGES,
    AuthChange,
    apply_change,
    change_payload,
    normalize_hash,
)
from kvstore.store.statemachine.auth.state import (
    ROOT,
    Permission,
    Token,
    TokenSecret,
    User,
    listed_permissions,
)
from kvstore.store.statemachine.command import CommandKind, login_payload
from kvstore.store.statemachine.features import ACL_TOKENS, AUTH, PRIVATE_DATA, SESSIONS, TEAMS
from kvstore.store.statemachine.limits import SLICE_VALUES
from kvstore.store.statemachine.namespaces import DATA_ROOT

__all__ = (
    "ANONYMOUS_ALIAS",
    "ANONYMOUS_SECRET",
    "DATA_ROOT",
    "MEMBER",
    "ROOT",
    "AuthChange",
    "AuthMethod",
    "AuthState",
    "Login",
    "Permission",
    "Principal",
    "Token",
    "TokenSecret",
    "User",
    "UserPermissions",
    "Users",
    "alias_of",
    "is_denied",
    "listed_permissions",
    "normalize_hash",
)

_LOG = logging.getLogger(__name__)

type _Renewals = Sequence[tuple[Principal | None, int]]
"""Lease IDs, each with the principal that wants to renew it."""
_READ_ATTEMPTS: Final = 3
"""A leader change fails the read in flight."""
_TRY_CATCH_UP_S: Final = 2.0
"""Well below etcdctl's default timeout."""
_CHECK_KEY_BYTES: Final = 64
_PROTECT_RETRY_S: Final = 2.0


def is_denied(error: EtcdError) -> bool:
    """Returns whether an error means that the caller lacks a user or a permission."""
    return error.code is Code.PERMISSION_DENIED or error in (USER_EMPTY, USER_NOT_FOUND)


def _check_leases(
    principal: Principal | None, lease_ids: Sequence[int], writing: bool, view: StateView
) -> Job[None]:
    if view.auth.enabled:
        yield from view.permit_leases(principal, lease_ids, writing=writing)


def _denials(renewals: _Renewals, view: StateView) -> Job[list[EtcdError | None]]:
    denials: list[EtcdError | None] = [None] * len(renewals)
    for at, (principal, lease_id) in enumerate(renewals if view.auth.enabled else ()):
        try:
            yield from view.permit_leases(principal, (lease_id,), writing=True)
        except EtcdError as error:
            detach(error)
            denials[at] = error
        if (at + 1) % SLICE_VALUES == 0:
            yield
    return denials


class Users:
    """One member's view of users, roles and permissions."""

    def __init__(
        self,
        member: WritingMember,
        core: MemberCore,
        enable_feature: Callable[[str], Awaitable[None]],
        check_ports: Callable[[], Awaitable[None]],
    ) -> None:
        self._enable_feature = enable_feature
        self._check_ports = check_ports
        self._member, self._core = member, core
        self._round: asyncio.Task[bool] | None = None
        """The latest round of catching up."""
        self._round_started = True
        """Whether that round has started its read, and so cannot serve further requests."""
        self._changed = asyncio.Event()
        """Set and replaced by each change and login."""
        self._protection_failed = False
        """Whether `protect` has failed, after which requests do not wait for another attempt."""

    @property
    def state(self) -> AuthState:
        """The locally applied authentication state. Every change replaces this object."""
        return self._member.machine.auth

    @property
    def applied_index(self) -> int:
        """The index of the last locally applied entry."""
        return self._core.applier.applied_index

    @property
    def last_index(self) -> int:
        """The index of the last entry in the local log."""
        return self._core.raft.last_index

    @property
    def has_sessions(self) -> bool:
        """Whether the feature `SESSIONS` is enabled."""
        return SESSIONS in self._member.machine.features

    def subscribe(self, callback: Callable[[AuthState, Sequence[Login]], None]) -> None:
        """Calls `callback` for each change and login, before any client gets a response."""

        def on_auth(auth: AuthState, logins: Sequence[Login]) -> None:
            callback(auth, logins)
            self._changed.set()
            self._changed = asyncio.Event()

        self._core.observers.subscribe_to_auth(on_auth)

    async def change(self, change: AuthChange, request: bytes, principal: Principal | None) -> int:
        """Applies an authentication change, and returns the store revision, which is unaffected.

        The first change requires all members to support authentication, and otherwise raises
        FAILED_PRECONDITION. So does enabling it while a member has an unprotected port.
        """
        member = self._member
        payload = change_payload(change, request)
        if AUTH not in member.machine.features:
            # The first user may have just been added through another member.
            await member.linearize()
        if AUTH not in member.machine.features:
            if apply_change(self.state, payload) is self.state:
                return member.revision
            await self._enable_feature(AUTH)
        if change is AuthChange.ENABLE:
            await self._check_ports()
        if change in TEAM_CHANGES:
            await self._enable_feature(TEAMS)
        if change is AuthChange.ACL:
            await self._enable_feature(ACL_TOKENS)
        result = await member.write_async(CommandKind.AUTH_CHANGE, payload, principal)
        if change is AuthChange.ENABLE:
            try:
                await self._enable_feature(TEAMS)  # The first user's leases need an owner too.
                await self._enable_feature(SESSIONS)
            except EtcdError as error:
                detach(error)  # A member is old or down, and `TeamUpkeep` tries again.
        return result.revision

    async def protect(self, tree_prefix: bytes = b"") -> None:
        """Withdraws ZooKeeper's prefix, if given, from other APIs, and creates the key for the
        secrets of checks. Raises EtcdError, for example until all members support that."""
        auth = self.state
        if not auth.check_key or (tree_prefix and tree_prefix not in auth.tree_prefixes):
            request = msgpack.packb([tree_prefix, secrets.token_bytes(_CHECK_KEY_BYTES)])
            try:
                await self._enable_feature(PRIVATE_DATA)
                await self.change(AuthChange.PROTECT, request, MEMBER)
            except EtcdError:
                self._protection_failed = True
                raise

    async def check_key(self) -> bytes:
        """Returns the key for the secrets of checks, which it creates if necessary. Returns b"" if
        the cluster has no users, or cannot enable the feature, as during an upgrade."""
        if self.state.users and not self._protection_failed:
            try:
                await self.protect()
            except EtcdError as error:
                detach(error)  # `keep_protected` reports it
        return self.state.check_key

    async def keep_protected(self, tree_prefix: bytes = b"") -> None:
        """Waits for the first user, which precedes authentication, and then retries `protect` until
        it succeeds. A cluster without users does not need the feature."""
        while not self.state.users:
            await self._changed.wait()
        reported = ""
        while True:
            try:
                return await self.protect(tree_prefix)
            except EtcdError as error:
                detach(error)
                if error.message != reported:
                    reported = error.message
                    what = "ZooKeeper's keys" if tree_prefix else "the secrets of checks"
                    _LOG.warning("cannot protect %s yet: %s; retrying", what, error)
            await asyncio.sleep(_PROTECT_RETRY_S)

    async def log_in(self, user: str, digest: bytes, at: int) -> int:
        """Records a login whose password was verified at revision `at`. Returns the entry's index.

        Raises AUTH_OLD_REVISION if the password has changed since.
        """
        result = await self._member.write_async(CommandKind.LOGIN, login_payload(user, digest, at))
        return int.from_bytes(result.body)

    async def log_in_with_token(self, holder: Principal, digest: bytes) -> int:
        """Like `log_in`, for the holder of a long-lived token. Requires the feature `SESSIONS`."""
        payload = login_payload(holder.user, digest, holder.at)
        result = await self._member.write_async(CommandKind.TOKEN_LOGIN, payload)
        return int.from_bytes(result.body)

    async def log_out(self, session: str, user: str, expires_ms: int, now_ms: int) -> None:
        """Records a logout. Raises FAILED_PRECONDITION until all members support that."""
        await self._enable_feature(SESSIONS)
        request = msgpack.packb([session, user, expires_ms, now_ms])
        await self.change(AuthChange.LOG_OUT, request, MEMBER)

    def permissions(
        self, principal: Principal | None, *, for_keys: bool = True
    ) -> UserPermissions | None:
        """Returns the client's permissions in the local state, or None if it is unrestricted.

        Raises EtcdError if the credential is no longer valid, because a list that is filtered by
        its permissions would be empty. As in etcd, requests that are not `for_keys` accept an
        outdated JWT and an unknown user.
        """
        auth = self.state
        permissions = auth.permissions(principal) if auth.enabled else None
        if for_keys and permissions is not None and not permissions.valid:
            raise permissions.error
        return permissions

    def permit_range(self, principal: Principal | None, key: bytes, range_end: bytes) -> None:
        """Raises EtcdError unless the local state allows the client to read a range."""
        if (permissions := self.permissions(principal)) is not None:
            permissions.read(key, range_end)

    def permit_writing(
        self, principal: Principal | None, key: bytes, range_end: bytes = b""
    ) -> None:
        """Like `permit_range`, for writing. The write is checked again when it is applied."""
        if (permissions := self.permissions(principal)) is not None:
            permissions.write(key, range_end)

    def permit_admin(self, principal: Principal | None) -> None:
        """Raises EtcdError unless the local state makes the client an administrator."""
        if (permissions := self.permissions(principal, for_keys=False)) is not None:
            permissions.require_admin()

    def permit_watch(self, principal: Principal | None, key: bytes, range_end: bytes) -> None:
        """Raises EtcdError unless the local state allows the client to watch a range.

        Only the user's permissions are checked, so an expired token does not cancel a watch.
        """
        auth = self.state
        if auth.enabled and (permissions := auth.watch_permissions(principal)) is not None:
            permissions.read(key, range_end)

    def readable(self, principal: Principal | None, keys: Iterable[bytes]) -> list[bytes]:
        """Returns those of `keys` that the local state allows the client to read."""
        permissions = self.permissions(principal)
        return [key for key in keys if permissions is None or permissions.readable.covers(key, b"")]

    async def permit_keys(self, principal: Principal | None, keys: Sequence[bytes]) -> None:
        """Raises EtcdError unless the client may read all of these keys."""
        for start in range(0, len(keys), SLICE_VALUES):
            if start:
                await asyncio.sleep(0)
            for key in keys[start : start + SLICE_VALUES]:
                self.permit_range(principal, key, b"")

    async def permit_leases(
        self, principal: Principal | None, lease_ids: Sequence[int], *, writing: bool
    ) -> None:
        """Raises EtcdError unless the client may read (or write) all keys attached to the
        leases."""
        check = partial(_check_leases, principal, lease_ids, writing)
        await self._member.kv.read_async(check, linearizable=True)

    def check_renewals(self, renewals: _Renewals, done: Done[list[EtcdError | None]]) -> None:
        """Passes the reason for denying each renewal, or None, to `done`. Linearizable.

        The caller may append to `renewals` until the next round starts (`ReadRounds.started`).
        """
        self._member.kv.read(partial(_denials, renewals), done, linearizable=True, short=True)

    async def renewable(self, principal: Principal | None, lease_ids: Sequence[int]) -> list[int]:
        """Returns the leases for which the client may write all attached keys. Linearizable."""
        renewals = [(principal, lease_id) for lease_id in lease_ids]
        denials = await self._member.kv.read_async(partial(_denials, renewals), linearizable=True)
        return [each for each, denial in zip(lease_ids, denials, strict=True) if denial is None]

    # ---- catching up -----------------------------------------------------------------------

    def next_round(self) -> asyncio.Task[bool]:
        """Returns a shared task that applies all changes that were acknowledged before this call.

        Its result is False if there is no quorum. It must not be canceled.
        """
        if self._round is None or self._round_started:
            self._round_started = False
            self._round = asyncio.get_running_loop().create_task(self._run_round(self._round))
        return self._round

    async def catch_up(self) -> bool:
        """Waits for `next_round` and returns its result."""
        return await shielded(self.next_round())

    async def try_catch_up(self, timeout_s: float = _TRY_CATCH_UP_S) -> bool:
        """Like `catch_up`, but gives up soon, for requests that a stalled member must serve."""
        done, _ = await asyncio.wait((self.next_round(),), timeout=timeout_s)
        return any(each.result() for each in done)

    async def is_outdated(self, auth: AuthState, denial: Exception | None = None) -> bool:
        """Returns whether the cluster has replaced `auth`, under which a request was denied.

        Without a leader, the denial stands.
        """
        if auth is self.state and self._member.leader_id:
            if auth.enabled:
                await self.catch_up()
            elif denial == USER_EMPTY:
                # The leader has denied a renewal that this member saw no reason to check.
                await self.try_catch_up()
        return auth is not self.state

    async def retry_denied[T](self, attempt: Callable[[], Awaitable[T]]) -> T:
        """Runs `attempt`, and runs it once more if it was denied by an outdated state."""
        auth = self.state
        try:
            return await attempt()
        except EtcdError as error:
            if not is_denied(error) or not await self.is_outdated(auth, error):
                raise
            detach(error)
        return await attempt()

    async def _run_round(self, previous: asyncio.Task[bool] | None) -> bool:
        had_quorum = previous is None or await previous
        self._round_started = True
        if not (had_quorum or self._member.leader_id):
            return False
        # Wait for an election, but not for the request timeout.
        read = asyncio.create_task(self._linearize())
        while not read.done():
            await asyncio.wait((read,), timeout=self._member.config.election_ms / 1000)
            if not self._member.leader_id and read.cancel():
                return False
        return read.result()

    async def _linearize(self) -> bool:
        for _ in range(_READ_ATTEMPTS):
            try:
                await self._member.linearize()
            except EtcdError as error:
                detach(error)
                if error != LEADER_CHANGED:
                    break
            else:
                return True
        return False
