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
from tests.sim.badges import Badge, Need, Use
from tests.sim.clients import Ask, Clients, Script, Sleep, Wait, run_script
from tests.sim.frontdoor import Answer, Told
from tests.sim.prng import Prng
from tests.sim.process import Process
from tests.sim.registrants import NAMESPACE, REGISTRY, service_of
from tests.sim.watchers import Watcher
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
_THERE_ALREADY: Final = (errors.USER_EXISTS, errors.ROLE_EXISTS, errors.TOKEN_EXISTS)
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
_TAKING: Final = frozenset(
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
        self.secrets: dict[str, Badge] = {}
        """The last long-lived token of each user, even if it was revoked."""
        self.victims: dict[str, User] = {}
        """Clients that try a revoked access immediately, before all members have applied the
        revocation."""
        self._clients = clients
        self._params = clients.cluster.params
        self._world = clients.cluster.world
        self._granted: dict[str, list[tuple[bytes, bytes]]] = {name: [] for name in self.names}
        self._serial = 0

    def script(self, chance: Prng) -> Script:
        """Sets up authentication, then makes random changes until the clients stop."""
        yield Sleep(chance.below(SECOND))
        for method, request in self._beginnings():
            while not self._clients.stopped:
                answer = yield from self._ask(chance, _AUTH + method, request)
                if answer.told is Told.OK or answer.error in _THERE_ALREADY:
                    break
                yield Sleep(chance.between(20, 200) * MS)
        while not self._clients.stopped:
            yield Sleep(chance.below(2 * self._params.administrator_think_ns))
            if self._clients.stopped:
                return
            what, name, path, request = self._draw(chance)
            answer = yield from self._ask(chance, path, request)
            if answer.told is Told.OK:
                self._world.fire(f"users: {what}")
                if what in _TAKING:
                    # Read only user keys, because other keys have leases that are not in the
                    # history.
                    taken = what == "permission taken" and request.key.startswith(b"u")
                    keys = (request.key, request.range_end) if taken else _ALL
                    yield from self.victims[name].grab(*keys)
            if what == "turned off":
                yield Sleep(chance.below(SECOND))
                yield from self._ask(chance, _AUTH + "AuthEnable", rpc_pb2.AuthEnableRequest())
                yield from self.victims[name].grab(*_ALL)

    def _ask(self, chance: Prng, path: str, request: Any) -> Generator[Any, Any, Answer]:
        process = self._clients.some_process(chance)
        timeout_ns = self._params.client_timeout_ns
        answer: Answer = yield Ask(process, path, request.SerializeToString(), timeout_ns)
        method = path.rpartition("/")[2]
        self._world.log(f"administrator {method} at {process.name} {answer.text}")
        if method == "Create" and answer.told is Told.OK:
            secret = tokens_pb2.CreateTokenResponse.FromString(answer.body).secret
            self.secrets[request.user] = Badge(request.user, secret)
        return answer

    def _beginnings(self) -> Iterator[tuple[str, Any]]:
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

    def _draw(self, chance: Prng) -> tuple[str, str, str, Any]:
        """Returns the next action as (description, user, method path, request)."""
        name, role = chance.pick(self.names), chance.pick(self.names)
        what = chance.weighted(STEPS)
        request: Any
        if what == "permission given":
            first = user_key(chance.below(self._params.user_keys))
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
            keys = chance.pick(ranges)
            method, request = "RoleGrantPermission", self._grant(role, keys, chance.pick(_KINDS))
        elif what == "permission taken":
            name = role
            key, end = chance.pick(self._granted[role])
            method = "RoleRevokePermission"
            request = rpc_pb2.AuthRoleRevokePermissionRequest(role=role, key=key, range_end=end)
        elif what == "role given":
            method = "UserGrantRole"
            request = rpc_pb2.AuthUserGrantRoleRequest(user=name, role=chance.pick((name, role)))
        elif what == "role taken":
            method = "UserRevokeRole"
            request = rpc_pb2.AuthUserRevokeRoleRequest(name=name, role=chance.pick((name, role)))
        elif what == "password changed":
            method, password = "UserChangePassword", self._new_password(name)
            request = rpc_pb2.AuthUserChangePasswordRequest(name=name, password=password)
        elif what == "token made":
            token = tokens_pb2.CreateTokenRequest(name=f"of {name}", user=name)
            return what, name, _TOKENS + "Create", token
        elif what == "token revoked":
            revoke = tokens_pb2.RevokeTokenRequest(name=f"of {name}")
            return what, name, _TOKENS + "Revoke", revoke
        elif what == "turned off":
            method, request = "AuthDisable", rpc_pb2.AuthDisableRequest()
        elif what == "turned on":
            method, request = "AuthEnable", rpc_pb2.AuthEnableRequest()
        elif what == "user deleted":
            method, request = "UserDelete", rpc_pb2.AuthUserDeleteRequest(name=name)
        else:
            method, request = "UserAdd", self._new_user(name)
        return what, name, _AUTH + method, request


def start_users(clients: Clients, administrator: Administrator) -> list[Watcher]:
    """Starts the administrator and users if the seed has any, and returns their watchers."""
    params, world = clients.cluster.params, clients.cluster.world
    if not params.users:
        return []
    chance = world.prng.fork("users")
    run_script(world, clients.door, administrator.script(chance.fork("administrator")))
    for number, name in enumerate(("root", *administrator.names)):
        client = _FIRST_CLIENT + 2 * number
        user = User(clients, administrator, name, client, chance.fork(name))
        run_script(world, clients.door, user.script())
        victim = User(clients, administrator, name, client + 1, chance.fork(f"victim {name}"))
        administrator.victims[name] = victim
    return [
        UserWatcher(clients, administrator, name, _FIRST_WATCHER + number, chance.fork(f"w{name}"))
        for number, name in enumerate(administrator.names)
    ]


def needs_of(request: Request) -> Iterator[Need]:
    """Yields the permissions that a request requires."""
    if isinstance(request, Put | Delete):
        yield Need(True, request.key, getattr(request, "end", None) or b"")
    elif isinstance(request, Range):
        yield Need(False, request.key, request.end or b"")
    elif isinstance(request, Txn):
        for compare in request.compares:
            yield Need(False, compare.key)
        for part in (*request.success, *request.failure):
            yield from needs_of(part)


class User:
    """A client that sends both permitted and forbidden requests."""

    def __init__(
        self, clients: Clients, administrator: Administrator, name: str, client: int, chance: Prng
    ) -> None:
        self._clients = clients
        self._administrator = administrator
        self._params = clients.cluster.params
        self._world = clients.cluster.world
        self._name = name
        self._client = client
        self._chance = chance
        self._badge: Badge | None = None
        self._leases = 0

    def script(self) -> Script:
        """Sends requests until the clients stop."""
        clients, chance = self._clients, self._chance
        yield Sleep(chance.below(2 * SECOND))
        while not clients.stopped:
            yield Sleep(chance.below(2 * self._params.user_think_ns))
            if clients.stopped:
                return
            if chance.chance(1, 20):
                self._badge = None
            yield from self.act()
            if self._badge is not None and chance.chance(1, 40):
                yield from self._lock(clients.some_process(chance), self._badge)

    def grab(self, key: bytes, end: bytes) -> Script:
        """Reads keys whose permission was just revoked, from members that may be lagging."""
        clients, chance = self._clients, self._chance
        for _ in range(2):
            badge = self._badge or Badge(self._name)
            request = Range(key, end or None)
            process = clients.some_process(chance)
            done = yield from clients.request(self._client, process, request, badge)
            self._note(done, badge)
            yield from self._look_up(clients.some_process(chance), badge)
        yield from self.act()

    def act(self) -> Script:
        """Sends one request, obtaining credentials first if needed."""
        clients, chance = self._clients, self._chance
        process = clients.some_process(chance)
        if self._badge is None:
            yield from self._prove(process)
        badge = self._badge
        if badge is None:
            return
        if chance.chance(1, 8):
            yield from self._look_up(process, badge)
            return
        request = self._draw()
        done = yield from clients.request(self._client, process, request, badge)
        self._note(done, badge)

    def _prove(self, process: Process) -> Script:
        """Obtains credentials of a random type."""
        chance, administrator = self._chance, self._administrator
        how = (
            "certificate"
            if self._name == "root"
            else chance.pick(("certificate", "login", "login", "token"))
        )
        if how == "certificate":
            self._badge = Badge(self._name)
        elif how == "token":
            self._badge = administrator.secrets.get(self._name)
        else:
            password = administrator.passwords.get(self._name, "")
            request = rpc_pb2.AuthenticateRequest(name=self._name, password=password)
            answer = yield Ask(
                process,
                _AUTH + "Authenticate",
                request.SerializeToString(),
                self._params.client_timeout_ns,
            )
            self._world.log(f"{self._name} logs in at {process.name} {answer.text}")
            self._badge = None
            if answer.told is Told.OK:
                self._world.fire("users: logged in")
                token = rpc_pb2.AuthenticateResponse.FromString(answer.body).token
                self._badge = Badge(self._name, token)

    def _draw(self) -> Request:
        chance, clients = self._chance, self._clients
        key, other = (user_key(chance.below(self._params.user_keys)) for _ in range(2))
        put = Put(key, clients.value(self._client))
        kinds = [(6, "put"), (4, "get"), (3, "range"), (2, "txn"), (2, "read txn")]
        kind = chance.weighted([*kinds, (2, "serializable"), (1, "delete")])
        if self._name == "root" or kind == "put":
            return put
        if kind == "get":
            return Range(key)
        if kind == "range":
            return Range(*_ALL, serializable=chance.chance(1, 4))
        if kind == "serializable":
            return Range(key, serializable=True)
        if kind == "delete":
            return Delete(key)
        if kind == "read txn":
            return Txn((), (Range(key), Range(other)), ())
        return Txn((Compare(other, "create", ">", 0),), (put,), (Range(key),))

    def _note(self, done: Operation, badge: Badge) -> None:
        """Reports a successful access to the invariants, or handles a rejection."""
        if done.outcome is Outcome.OK:
            lags = isinstance(done.request, Range) and done.request.serializable
            newest = _newest(done.response) if lags else 0
            use = Use(badge, tuple(needs_of(done.request)), done.call, lags, newest)
            self._world.show("used", use)
        elif done.outcome is Outcome.REFUSED:
            self._refused(done.error)

    def _refused(self, why: str) -> None:
        if why == errors.PERMISSION_DENIED.message:
            self._world.fire("users: permission denied")
        elif why == errors.INVALID_AUTH_TOKEN.message:
            self._world.fire("users: token refused")
            self._badge = None

    def _lock(self, process: Process, badge: Badge) -> Script:
        """Acquires the lock, renews its lease a few times, and releases it."""
        chance, world, params = self._chance, self._world, self._params
        self._leases += 1
        lease = _FIRST_LEASE + self._client * 10_000 + self._leases
        ttl_s = -(-15 * params.heartbeat_ms // 1000) + chance.below(3)
        grant = rpc_pb2.LeaseGrantRequest(ID=lease, TTL=ttl_s)
        answer = yield from self._ask(process, _LEASE + "LeaseGrant", grant, badge)
        if answer.told is not Told.OK:
            return
        key = Need(True, b"%s/%x" % (LOCK, lease))
        line = Need(False, LOCK + b"/", LOCK + b"0")
        wanted = v3lock_pb2.LockRequest(name=LOCK, lease=lease)
        began_ns = world.now_ns
        answer = yield from self._ask(process, _LOCKING + "Lock", wanted, badge)
        if answer.told is not Told.OK:
            return
        world.fire("users: lock taken")
        world.show("used", Use(badge, (key, line), began_ns))
        for _ in range(chance.below(3)):
            yield Sleep(ttl_s * SECOND * chance.between(10, 50) // 100)
            at, began_ns = self._clients.some_process(chance), world.now_ns
            renewed = yield Wait(
                lambda resume, at=at: self._clients.renew(at, lease, resume, badge)
            )
            if renewed:
                world.show("used", Use(badge, (key,), began_ns))
            began_ns = world.now_ns
            ask = rpc_pb2.LeaseTimeToLiveRequest(ID=lease, keys=True)
            answer = yield from self._ask(at, _LEASE + "LeaseTimeToLive", ask, badge)
            if answer.told is Told.OK:
                told = rpc_pb2.LeaseTimeToLiveResponse.FromString(answer.body)
                world.show("used", Use(badge, tuple(Need(False, k) for k in told.keys), began_ns))
        began_ns = world.now_ns
        unlock = v3lock_pb2.UnlockRequest(key=key.key)
        answer = yield from self._ask(
            self._clients.some_process(chance), _LOCKING + "Unlock", unlock, badge
        )
        if answer.told is Told.OK:
            world.show("used", Use(badge, (key,), began_ns))

    def _look_up(self, process: Process, badge: Badge) -> Script:
        """Looks up a service in the registry."""
        service = service_of(0)
        began_ns = self._world.now_ns
        request = registry_pb2.GetInstancesRequest(
            service=registry_pb2.ServiceName(namespace=NAMESPACE, service=service),
            linearizable=True,
        )
        answer = yield from self._ask(process, REGISTRY + "GetInstances", request, badge)
        if answer.told is Told.OK:
            below = b"%s%s/%s" % (_SERVICES[0], NAMESPACE.encode(), service.encode())
            self._world.show(
                "used", Use(badge, (Need(False, below + b"/", below + b"0"),), began_ns)
            )

    def _ask(
        self, process: Process, path: str, request: Any, badge: Badge
    ) -> Generator[Any, Any, Answer]:
        answer: Answer = yield Ask(
            process, path, request.SerializeToString(), self._params.client_timeout_ns, badge
        )
        self._world.log(f"{badge} {path} at {process.name} {answer.text}")
        if answer.error is not None:
            self._refused(answer.error.message)
        return answer


def _newest(response: Response) -> int:
    return max((kv.mod for kv in response.kvs), default=0)


class UserWatcher(Watcher):
    """A watcher whose user may lose read permission."""

    def __init__(
        self, clients: Clients, administrator: Administrator, name: str, client: int, chance: Prng
    ) -> None:
        super().__init__(clients, client - 300, chance)
        self._administrator = administrator
        self._name = name
        self._badge = Badge(name)

    def _draw(self) -> dict[str, Any]:
        chance = self._chance
        secret = self._administrator.secrets.get(self._name)
        self._badge = secret if secret and chance.chance(1, 2) else Badge(self._name)
        drawn = super()._draw()
        first = user_key(chance.below(self._clients.cluster.params.user_keys))
        drawn["key"], drawn["end"] = chance.pick(((first, None), _ALL))
        return drawn

    def _follow(self, record: WatchRecord, response: WatchResponse) -> None:
        super()._follow(record, response)
        if response.events:
            need = Need(False, record.key, record.end or b"")
            newest = max(event.kv.mod for event in response.events)
            use = Use(self._badge, (need,), 0, lags=True, revision=newest, watching=True)
            self._world.show("used", use)
