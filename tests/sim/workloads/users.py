"""Simulated users, and an administrator that keeps changing their permissions.

All users access the same few keys, which root writes continuously, so there is always new data that
some user may not read. Each user authenticates with a certificate, a login or a long-lived token,
and reuses it until it is rejected.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from typing import Any, Final

from kvstore import errors
from kvstore.pb import auth_pb2, registry_pb2, rpc_pb2, tokens_pb2, v3lock_pb2
from tests.linear.history import (
    Compare,
    Delete,
    Operation,
    Outcome,
    Put,
    Range,
    Request,
    Response,
    Txn,
    WatchRecord,
    WatchResponse,
)
from tests.sim.networking.client_network import CallResult, CallStatus
from tests.sim.prng import Prng
from tests.sim.process import Process
from tests.sim.workloads.clients import Clients, Rpc, Script, Sleep, Wait, run_script
from tests.sim.workloads.credentials import AccessRecord, Credentials, RequiredAccess
from tests.sim.workloads.registrants import NAMESPACE, REGISTRY, service_of
from tests.sim.workloads.watchers import Watcher
from tests.sim.world import MS, SECOND

__all__ = ("STEPS", "Administrator", "start_users")

_AUTH: Final = "/etcdserverpb.Auth/"
_TOKENS: Final = "/kvstore.auth.v1.Tokens/"
_LEASE: Final = "/etcdserverpb.Lease/"
_LOCKING: Final = "/v3lockpb.Lock/"
LOCK: Final = b"a-lock"
"""The name of the contended lock. Its keys sort before all keys that other clients watch."""
_FIRST_CLIENT: Final = 600
_FIRST_WATCHER: Final = 700
_FIRST_LEASE: Final = 7_000_000
_ALL: Final = (b"u", b"v")
"""The range of all user keys."""
_SERVICES: Final = (b"/kvstore/services/", b"/kvstore/services0")
_ALREADY_EXISTS: Final = (errors.USER_EXISTS, errors.ROLE_EXISTS, errors.TOKEN_EXISTS)
STEPS: Final = (
    (12, "permission given"),
    (8, "permission taken"),
    (8, "role given"),
    (4, "role taken"),
    (3, "password changed"),
    (3, "token made"),
    (2, "token revoked"),
    (2, "turned off"),
    (2, "turned on"),
    (1, "user deleted"),
    (3, "user made"),
)
"""The administrator's actions and their weights."""
_REVOCATIONS: Final = frozenset(
    (
        *("permission taken", "role taken", "password changed", "token revoked"),
        *("turned on", "user deleted"),
    )
)
_KINDS: Final = (
    auth_pb2.Permission.READ,
    auth_pb2.Permission.WRITE,
    auth_pb2.Permission.READWRITE,
    auth_pb2.Permission.READWRITE,
)


def user_key(number: int) -> bytes:
    """Returns one of the contended keys."""
    return b"u%d" % number


class Administrator:
    """Creates the users, then continuously changes their credentials and permissions."""

    def __init__(self, clients: Clients) -> None:
        self.names = [f"user{number}" for number in range(clients.cluster.params.users)]
        self.passwords: dict[str, str] = {}
        """The last requested password of each user, which may not have taken effect."""
        self.secrets: dict[str, Credentials] = {}
        """The last long-lived token of each user, even if it was revoked."""
        self.victims: dict[str, User] = {}
        """Clients that try a revoked access immediately, before all members have applied the
        revocation."""
        self._clients = clients
        self._params = clients.cluster.params
        self._world = clients.cluster.world
        self._granted: dict[str, list[tuple[bytes, bytes]]] = {name: [] for name in self.names}
        self._serial = 0

    def script(self, rng: Prng) -> Script:
        """Sets up authentication, then makes random changes until the clients stop."""
        yield Sleep(rng.below(SECOND))
        for method, request in self._setup_requests():
            while not self._clients.stopped:
                result = yield from self._call(rng, _AUTH + method, request)
                if result.status is CallStatus.OK or result.error in _ALREADY_EXISTS:
                    break
                yield Sleep(rng.between(20, 200) * MS)
        while not self._clients.stopped:
            yield Sleep(rng.below(2 * self._params.administrator_think_ns))
            if self._clients.stopped:
                return
            action, name, path, request = self._draw(rng)
            result = yield from self._call(rng, path, request)
            if result.status is CallStatus.OK:
                self._world.fire(f"users: {action}")
                if action in _REVOCATIONS:
                    # Read only user keys, because other keys have leases that are not in the
                    # history.
                    taken = action == "permission taken" and request.key.startswith(b"u")
                    keys = (request.key, request.range_end) if taken else _ALL
                    yield from self.victims[name].read_revoked(*keys)
            if action == "turned off":
                yield Sleep(rng.below(SECOND))
                yield from self._call(rng, _AUTH + "AuthEnable", rpc_pb2.AuthEnableRequest())
                yield from self.victims[name].read_revoked(*_ALL)

    def _call(self, rng: Prng, path: str, request: Any) -> Generator[Any, Any, CallResult]:
        process = self._clients.random_process(rng)
        timeout_ns = self._params.client_timeout_ns
        result: CallResult = yield Rpc(process, path, request.SerializeToString(), timeout_ns)
        method = path.rpartition("/")[2]
        self._world.log(f"administrator {method} at {process.name} {result.text}")
        if method == "Create" and result.status is CallStatus.OK:
            secret = tokens_pb2.CreateTokenResponse.FromString(result.body).secret
            self.secrets[request.user] = Credentials(request.user, secret)
        return result

    def _setup_requests(self) -> Iterator[tuple[str, Any]]:
        no_password = auth_pb2.UserAddOptions(no_password=True)
        yield "UserAdd", rpc_pb2.AuthUserAddRequest(name="root", options=no_password)
        yield "UserGrantRole", rpc_pb2.AuthUserGrantRoleRequest(user="root", role="root")
        for name in self.names:
            yield "RoleAdd", rpc_pb2.AuthRoleAddRequest(name=name)
            yield "UserAdd", self._new_user(name)
            yield "UserGrantRole", rpc_pb2.AuthUserGrantRoleRequest(user=name, role=name)
            yield "RoleGrantPermission", self._grant(name, _ALL, auth_pb2.Permission.READWRITE)
            below = (LOCK + b"/", LOCK + b"0")
            yield "RoleGrantPermission", self._grant(name, below, auth_pb2.Permission.READWRITE)
            # the first user can look up services only while authentication is off
            if name != self.names[0]:
                yield "RoleGrantPermission", self._grant(name, _SERVICES, auth_pb2.Permission.READ)
        yield "AuthEnable", rpc_pb2.AuthEnableRequest()

    def _new_password(self, name: str) -> str:
        self._serial += 1
        self.passwords[name] = f"{name} {self._serial}"
        return self.passwords[name]

    def _new_user(self, name: str) -> Any:
        return rpc_pb2.AuthUserAddRequest(name=name, password=self._new_password(name))

    def _grant(self, role: str, keys: tuple[bytes, bytes], kind: int) -> Any:
        if keys not in self._granted[role]:
            self._granted[role].append(keys)
        permission: Any = auth_pb2.Permission(key=keys[0], range_end=keys[1])
        permission.permType = kind
        return rpc_pb2.AuthRoleGrantPermissionRequest(name=role, perm=permission)

    def _draw(self, rng: Prng) -> tuple[str, str, str, Any]:
        """Returns the next action as (description, user, method path, request)."""
        name, role = rng.pick(self.names), rng.pick(self.names)
        action = rng.weighted(STEPS)
        request: Any
        if action == "permission given":
            first = user_key(rng.below(self._params.user_keys))
            ranges = (
                (first, b""),
                (first, b"v"),
                _ALL,
                _ALL,
                _ALL,
                (first, b"\0"),
                (LOCK, b"b"),
                _SERVICES,
            )
            keys = rng.pick(ranges)
            method, request = "RoleGrantPermission", self._grant(role, keys, rng.pick(_KINDS))
        elif action == "permission taken":
            name = role
            key, end = rng.pick(self._granted[role])
            method = "RoleRevokePermission"
            request = rpc_pb2.AuthRoleRevokePermissionRequest(role=role, key=key, range_end=end)
        elif action == "role given":
            method = "UserGrantRole"
            request = rpc_pb2.AuthUserGrantRoleRequest(user=name, role=rng.pick((name, role)))
        elif action == "role taken":
            method = "UserRevokeRole"
            request = rpc_pb2.AuthUserRevokeRoleRequest(name=name, role=rng.pick((name, role)))
        elif action == "password changed":
            method, password = "UserChangePassword", self._new_password(name)
            request = rpc_pb2.AuthUserChangePasswordRequest(name=name, password=password)
        elif action == "token made":
            token = tokens_pb2.CreateTokenRequest(name=f"of {name}", user=name)
            return action, name, _TOKENS + "Create", token
        elif action == "token revoked":
            revoke = tokens_pb2.RevokeTokenRequest(name=f"of {name}")
            return action, name, _TOKENS + "Revoke", revoke
        elif action == "turned off":
            method, request = "AuthDisable", rpc_pb2.AuthDisableRequest()
        elif action == "turned on":
            method, request = "AuthEnable", rpc_pb2.AuthEnableRequest()
        elif action == "user deleted":
            method, request = "UserDelete", rpc_pb2.AuthUserDeleteRequest(name=name)
        else:
            method, request = "UserAdd", self._new_user(name)
        return action, name, _AUTH + method, request


def start_users(clients: Clients, administrator: Administrator) -> list[Watcher]:
    """Starts the administrator and users if the seed has any, and returns their watchers."""
    params, world = clients.cluster.params, clients.cluster.world
    if not params.users:
        return []
    rng = world.prng.fork("users")
    run_script(world, clients.client_network, administrator.script(rng.fork("administrator")))
    for number, name in enumerate(("root", *administrator.names)):
        client = _FIRST_CLIENT + 2 * number
        user = User(clients, administrator, name, client, rng.fork(name))
        run_script(world, clients.client_network, user.script())
        victim = User(clients, administrator, name, client + 1, rng.fork(f"victim {name}"))
        administrator.victims[name] = victim
    return [
        UserWatcher(clients, administrator, name, _FIRST_WATCHER + number, rng.fork(f"w{name}"))
        for number, name in enumerate(administrator.names)
    ]


def needs_of(request: Request) -> Iterator[RequiredAccess]:
    """Yields the permissions that a request requires."""
    if isinstance(request, Put | Delete):
        yield RequiredAccess(True, request.key, getattr(request, "end", None) or b"")
    elif isinstance(request, Range):
        yield RequiredAccess(False, request.key, request.end or b"")
    elif isinstance(request, Txn):
        for compare in request.compares:
            yield RequiredAccess(False, compare.key)
        for part in (*request.success, *request.failure):
            yield from needs_of(part)


class User:
    """A client that sends both permitted and forbidden requests."""

    def __init__(
        self, clients: Clients, administrator: Administrator, name: str, client: int, rng: Prng
    ) -> None:
        self._clients = clients
        self._administrator = administrator
        self._params = clients.cluster.params
        self._world = clients.cluster.world
        self._name = name
        self._client = client
        self._rng = rng
        self._credentials: Credentials | None = None
        self._leases = 0

    def script(self) -> Script:
        """Sends requests until the clients stop."""
        clients, rng = self._clients, self._rng
        yield Sleep(rng.below(2 * SECOND))
        while not clients.stopped:
            yield Sleep(rng.below(2 * self._params.user_think_ns))
            if clients.stopped:
                return
            if rng.chance(1, 20):
                self._credentials = None
            yield from self.act()
            if self._credentials is not None and rng.chance(1, 40):
                yield from self._lock(clients.random_process(rng), self._credentials)

    def read_revoked(self, key: bytes, end: bytes) -> Script:
        """Reads keys whose permission was just revoked, from members that may be lagging."""
        clients, rng = self._clients, self._rng
        for _ in range(2):
            credentials = self._credentials or Credentials(self._name)
            request = Range(key, end or None)
            process = clients.random_process(rng)
            done = yield from clients.request(self._client, process, request, credentials)
            self._note(done, credentials)
            yield from self._look_up(clients.random_process(rng), credentials)
        yield from self.act()

    def act(self) -> Script:
        """Sends one request, obtaining credentials first if needed."""
        clients, rng = self._clients, self._rng
        process = clients.random_process(rng)
        if self._credentials is None:
            yield from self._authenticate(process)
        credentials = self._credentials
        if credentials is None:
            return
        if rng.chance(1, 8):
            yield from self._look_up(process, credentials)
            return
        request = self._draw()
        done = yield from clients.request(self._client, process, request, credentials)
        self._note(done, credentials)

    def _authenticate(self, process: Process) -> Script:
        """Obtains credentials of a random type."""
        rng, administrator = self._rng, self._administrator
        how = (
            "certificate"
            if self._name == "root"
            else rng.pick(("certificate", "login", "login", "token"))
        )
        if how == "certificate":
            self._credentials = Credentials(self._name)
        elif how == "token":
            self._credentials = administrator.secrets.get(self._name)
        else:
            password = administrator.passwords.get(self._name, "")
            request = rpc_pb2.AuthenticateRequest(name=self._name, password=password)
            result = yield Rpc(
                process,
                _AUTH + "Authenticate",
                request.SerializeToString(),
                self._params.client_timeout_ns,
            )
            self._world.log(f"{self._name} logs in at {process.name} {result.text}")
            self._credentials = None
            if result.status is CallStatus.OK:
                self._world.fire("users: logged in")
                token = rpc_pb2.AuthenticateResponse.FromString(result.body).token
                self._credentials = Credentials(self._name, token)

    def _draw(self) -> Request:
        rng, clients = self._rng, self._clients
        key, other = (user_key(rng.below(self._params.user_keys)) for _ in range(2))
        put = Put(key, clients.value(self._client))
        kinds = [(6, "put"), (4, "get"), (3, "range"), (2, "txn"), (2, "read txn")]
        kind = rng.weighted([*kinds, (2, "serializable"), (1, "delete")])
        if self._name == "root" or kind == "put":
            return put
        if kind == "get":
            return Range(key)
        if kind == "range":
            return Range(*_ALL, serializable=rng.chance(1, 4))
        if kind == "serializable":
            return Range(key, serializable=True)
        if kind == "delete":
            return Delete(key)
        if kind == "read txn":
            return Txn((), (Range(key), Range(other)), ())
        return Txn((Compare(other, "create", ">", 0),), (put,), (Range(key),))

    def _note(self, done: Operation, credentials: Credentials) -> None:
        """Reports a successful access to the invariants, or handles a rejection."""
        if done.outcome is Outcome.OK:
            lags = isinstance(done.request, Range) and done.request.serializable
            newest = _newest(done.response) if lags else 0
            use = AccessRecord(credentials, tuple(needs_of(done.request)), done.call, lags, newest)
            self._world.notify("used", use)
        elif done.outcome is Outcome.REFUSED:
            self._on_rejected(done.error)

    def _on_rejected(self, message: str) -> None:
        if message == errors.PERMISSION_DENIED.message:
            self._world.fire("users: permission denied")
        elif message == errors.INVALID_AUTH_TOKEN.message:
            self._world.fire("users: token refused")
            self._credentials = None

    def _lock(self, process: Process, credentials: Credentials) -> Script:
        """Acquires the lock, renews its lease a few times, and releases it."""
        rng, world, params = self._rng, self._world, self._params
        self._leases += 1
        lease = _FIRST_LEASE + self._client * 10_000 + self._leases
        ttl_s = -(-15 * params.heartbeat_ms // 1000) + rng.below(3)
        grant = rpc_pb2.LeaseGrantRequest(ID=lease, TTL=ttl_s)
        result = yield from self._call(process, _LEASE + "LeaseGrant", grant, credentials)
        if result.status is not CallStatus.OK:
            return
        key = RequiredAccess(True, b"%s/%x" % (LOCK, lease))
        queue = RequiredAccess(False, LOCK + b"/", LOCK + b"0")
        lock_request = v3lock_pb2.LockRequest(name=LOCK, lease=lease)
        began_ns = world.now_ns
        result = yield from self._call(process, _LOCKING + "Lock", lock_request, credentials)
        if result.status is not CallStatus.OK:
            return
        world.fire("users: lock taken")
        world.notify("used", AccessRecord(credentials, (key, queue), began_ns))
        for _ in range(rng.below(3)):
            yield Sleep(ttl_s * SECOND * rng.between(10, 50) // 100)
            at, began_ns = self._clients.random_process(rng), world.now_ns
            renewed = yield Wait(
                lambda resume, at=at: self._clients.renew(at, lease, resume, credentials)
            )
            if renewed:
                world.notify("used", AccessRecord(credentials, (key,), began_ns))
            began_ns = world.now_ns
            ttl_request = rpc_pb2.LeaseTimeToLiveRequest(ID=lease, keys=True)
            result = yield from self._call(at, _LEASE + "LeaseTimeToLive", ttl_request, credentials)
            if result.status is CallStatus.OK:
                response = rpc_pb2.LeaseTimeToLiveResponse.FromString(result.body)
                world.notify(
                    "used",
                    AccessRecord(
                        credentials,
                        tuple(RequiredAccess(False, k) for k in response.keys),
                        began_ns,
                    ),
                )
        began_ns = world.now_ns
        unlock = v3lock_pb2.UnlockRequest(key=key.key)
        result = yield from self._call(
            self._clients.random_process(rng), _LOCKING + "Unlock", unlock, credentials
        )
        if result.status is CallStatus.OK:
            world.notify("used", AccessRecord(credentials, (key,), began_ns))

    def _look_up(self, process: Process, credentials: Credentials) -> Script:
        """Looks up a service in the registry."""
        service = service_of(0)
        began_ns = self._world.now_ns
        request = registry_pb2.GetInstancesRequest(
            service=registry_pb2.ServiceName(namespace=NAMESPACE, service=service),
            linearizable=True,
        )
        result = yield from self._call(process, REGISTRY + "GetInstances", request, credentials)
        if result.status is CallStatus.OK:
            below = b"%s%s/%s" % (_SERVICES[0], NAMESPACE.encode(), service.encode())
            self._world.notify(
                "used",
                AccessRecord(
                    credentials, (RequiredAccess(False, below + b"/", below + b"0"),), began_ns
                ),
            )

    def _call(
        self, process: Process, path: str, request: Any, credentials: Credentials
    ) -> Generator[Any, Any, CallResult]:
        result: CallResult = yield Rpc(
            process, path, request.SerializeToString(), self._params.client_timeout_ns, credentials
        )
        self._world.log(f"{credentials} {path} at {process.name} {result.text}")
        if result.error is not None:
            self._on_rejected(result.error.message)
        return result


def _newest(response: Response) -> int:
    return max((kv.mod for kv in response.kvs), default=0)


class UserWatcher(Watcher):
    """A watcher whose user may lose read permission."""

    def __init__(
        self, clients: Clients, administrator: Administrator, name: str, client: int, rng: Prng
    ) -> None:
        super().__init__(clients, client - 300, rng)
        self._administrator = administrator
        self._name = name
        self._credentials = Credentials(name)

    def _draw(self) -> dict[str, Any]:
        rng = self._rng
        secret = self._administrator.secrets.get(self._name)
        self._credentials = secret if secret and rng.chance(1, 2) else Credentials(self._name)
        drawn = super()._draw()
        first = user_key(rng.below(self._clients.cluster.params.user_keys))
        drawn["key"], drawn["end"] = rng.pick(((first, None), _ALL))
        return drawn

    def _update_resume_revision(self, record: WatchRecord, response: WatchResponse) -> None:
        super()._update_resume_revision(record, response)
        if response.events:
            need = RequiredAccess(False, record.key, record.end or b"")
            newest = max(event.kv.mod for event in response.events)
            use = AccessRecord(
                self._credentials, (need,), 0, lags=True, revision=newest, watching=True
            )
            self._world.notify("used", use)
