"""`ExtensionContext.access`: authentication, permissions, users' quotas and the audit log."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING

from kvstore.errors import EtcdError, detach
from kvstore.frontends.grpc.authentication import LoginNotAppliedError
from kvstore.frontends.grpc.in_process import CallerInfo, InProcessCalls
from kvstore.frontends.grpc.sessions import Sessions
from kvstore.frontends.grpc.user_limits import UserLimits
from kvstore.frontends.http.authentication import HttpAuthenticator, LoginCache
from kvstore.registry import authorization
from kvstore.store.statemachine.auth.changes import AuthChange

if TYPE_CHECKING:
    from kvstore.base.audit_events import AuditSink
    from kvstore.frontends.grpc.authentication import CredentialSource
    from kvstore.frontends.grpc.call import Call
    from kvstore.frontends.grpc.services.method_table import GrpcApi
    from kvstore.frontends.grpc.services.secrets import EncryptedStore
    from kvstore.frontends.http.request import Request
    from kvstore.security.secret_encryption import SecretCipher
    from kvstore.store.member.member import Member
    from kvstore.store.statemachine.auth.permissions import UserPermissions
    from kvstore.store.statemachine.auth.principal import Principal
    from kvstore.store.statemachine.auth.state import AuthState


class AccessApi:
    """Identifies clients, and decides what they may do according to this member's state.

    A `Principal` is an identified client, and None is an anonymous one. The *current client* is the
    principal in `PRINCIPAL`, which the authentication of an HTTP request sets for its task.
    """

    def __init__(
        self,
        member: Member,
        api: GrpcApi,
        trusted_cas: tuple[str, ...] = (),
        http_writes: bool = False,
    ) -> None:
        self._member = member
        self._users = member.users
        self._api = api
        self._authenticator = api.authenticator
        self._http = HttpAuthenticator(api.authenticator)
        self._logins = LoginCache(self._http, InProcessCalls(api.table))
        self._sessions = Sessions(member, api.authenticator)
        self.trusted_cas = trusted_cas
        """The CA files against which the member verifies clients and peers."""
        self.http_writes = http_writes
        """The value of --http-writes."""

    # ---- users -----------------------------------------------------------------------------

    @property
    def enabled(self) -> bool:
        """Whether authentication is enabled."""
        return self._authenticator.auth.enabled

    @property
    def state(self) -> AuthState:
        """The users, roles and tokens. The object is immutable: every change replaces it."""
        return self._member.machine.auth

    def subscribe(self, callback: Callable[[], None]) -> None:
        """Calls `callback` when `state` is replaced, before any client sees a later change."""
        self._authenticator.subscribers.append(callback)

    @property
    def staleness_error(self) -> EtcdError | None:
        """The error for all credentials while this member is too far out of date to know whether
        they have been revoked, or None. The authentication of a request checks this itself."""
        return self._member.maintenance.staleness.credential_error

    def is_outdated(self, state: AuthState, denial: Exception | None = None) -> Awaitable[bool]:
        """Returns whether the cluster has replaced a `state` that has denied a request. The caller
        then tries once more, because the permission may be new. Pass the `denial` of a request that
        may have renewed a lease, because that can come from the leader."""
        return self._users.is_outdated(state, denial)

    def try_catch_up(self) -> Awaitable[bool]:
        """Waits for the cluster's `state`, but gives up soon and raises nothing."""
        return self._users.try_catch_up()

    def change_acl(self, payload: bytes, principal: Principal | None) -> Awaitable[object]:
        """Replicates changes to Consul's ACL records, which are part of `state`."""
        return self._users.change(AuthChange.ACL, payload, principal)

    def keep_protected(self, tree_prefix: bytes) -> Awaitable[None]:
        """Withdraws ZooKeeper's prefix from the other APIs, once the cluster has a user."""
        return self._users.keep_protected(tree_prefix)

    # ---- authenticating HTTP requests ------------------------------------------------------

    def authenticate(
        self, request: Request, token: str, *, acl: bool = False
    ) -> Awaitable[UserPermissions | None]:
        """Makes the holder of a token, or else of the request's certificate, the current client.
        Returns its permissions. With `acl`, Consul's ACL tokens are accepted too.

        `AuthenticatedApi` calls this. Call it again after a wait, in which the token may expire.
        """
        return self._http.authenticate(request, token, acl=acl)

    def authenticate_user(self, request: Request, fallback_token: str) -> Awaitable[str]:
        """Like `authenticate`, by the Authorization header, and rejects anonymous clients. Returns
        the token that identifies the client, or "" if it needs none."""
        return self._logins.token(request, fallback_token)

    def caller_of(self, request: Request, token: str) -> CallerInfo:
        """Returns the identity with which `ServeApi.rpc_client` acts for an HTTP client."""
        return self._http.caller(request, token)

    def log_in(self, name: str, password: str, caller: CallerInfo) -> Awaitable[str]:
        """Returns a new token for a user. Raises AUTH_FAILED for a wrong password."""
        return self._logins.log_in(name, password, caller)

    def holder_of(self, token: str) -> Principal | None:
        """Returns the principal of a long-lived token, or None if it is unknown or has expired."""
        return self._authenticator.holder_of(token)

    def start_session(self, secret: str, holder: Principal) -> Awaitable[str]:
        """Exchanges a long-lived token for a login token, which `end_session` can end."""
        return self._sessions.exchange(secret, holder)

    def end_session(self, token: str) -> Awaitable[Principal | None]:
        """Makes every member reject a login token. Returns its holder, or None if the token is
        long-lived or already invalid."""
        return self._sessions.end(token)

    # ---- authenticating RPCs ---------------------------------------------------------------

    def authenticate_call(self, source: CredentialSource) -> Awaitable[Principal | None]:
        """Returns the principal of a stream or a `CallerInfo`. Raises for an invalid token. A call
        needs no such step, because it has `Call.principal`."""
        return self._authenticator.wait(source)

    def identify(self, source: CredentialSource) -> Principal | None:
        """Like `authenticate_call`, for logs: never waits, and returns None instead of raising."""
        try:
            return self._authenticator.find(source)
        except LoginNotAppliedError:
            return None
        except EtcdError as error:
            detach(error)
            return None

    # ---- authorizing -----------------------------------------------------------------------

    def permissions(self, principal: Principal | None) -> UserPermissions | None:
        """Returns a client's permissions, or None if it is unrestricted. Raises if its credential
        is no longer valid. Call it after the last wait, because permissions can change."""
        return self._users.permissions(principal)

    def current_permissions(self) -> UserPermissions | None:
        """Like `permissions`, for the current client."""
        return self._http.permissions()

    def readable(self, principal: Principal | None, keys: Iterable[bytes]) -> list[bytes]:
        """Returns those of `keys` that a client may read."""
        return self._users.readable(principal, keys)

    def permit_read(self, principal: Principal | None, key: bytes, range_end: bytes = b"") -> None:
        """Raises unless a client may read a key or a range."""
        self._users.permit_range(principal, key, range_end)

    def permit_write(self, principal: Principal | None, key: bytes, range_end: bytes = b"") -> None:
        """Raises unless a client may write a key or a range."""
        self._users.permit_writing(principal, key, range_end)

    def permit_change(self, key: bytes) -> None:
        """Like `permit_write` for the current client, and adds the key to its audit event."""
        authorization.permit_key(self._member, key)

    def permit_admin(self, call: Call) -> None:
        """Raises unless the caller is an administrator. A long RPC calls this before it responds,
        because authentication may have been enabled since its `AccessRule` was checked."""
        self._users.permit_admin(self._api.interceptors.principal_of(call))

    def require_user(self, principal: Principal | None) -> None:
        """Raises if authentication is enabled and a client is anonymous or has logged out."""
        self._api.interceptors.require_user(principal)

    # ---- quotas ----------------------------------------------------------------------------

    def limits_of(self, principal: Principal | None) -> UserLimits:
        """Returns the limits on a client's request rate and watches. `AuthenticatedApi` and RPCs
        count their requests themselves."""
        return UserLimits(self._member.accounts, self._member.work, principal)

    # ---- secrets ---------------------------------------------------------------------------

    @property
    def cipher(self) -> SecretCipher | None:
        """The keys of --secrets-key-file, or None without that flag."""
        return self._api.secrets.cipher

    def add_encrypted_store(self, store: EncryptedStore) -> None:
        """Has the rotation of `cipher`'s keys encrypt an extension's data again too."""
        self._api.secrets.others.append(store)

    # ---- the audit log ---------------------------------------------------------------------

    @property
    def audit_log(self) -> AuditSink | None:
        """The log for the events of a protocol other than HTTP and gRPC, whose requests are
        recorded anyway. It is None if auditing is off, and before the components have started."""
        return self._authenticator.audit_log

    def attach_audit_log(self, log: AuditSink) -> None:
        """Sets `audit_log`. The server closes it last."""
        self._authenticator.audit_log = log
