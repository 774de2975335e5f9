"""Determines whether requests in etcd's WAL are missing from its database file.

Since 3.5, etcd stores the index of every applied entry, so any later write is missing. etcd 3.4
stores the index only when a key changes. After a clean shutdown, its WAL may therefore end with
requests that changed no key but whose effects are in the file. These are checked against the file's
contents. A request is considered missing unless it was provably applied or had no effect.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Hashable, Iterator, Sequence
from functools import cached_property
from operator import eq, gt, lt, ne
from typing import Any, Final

from kvstore.pb import auth_pb2, etcd_files_pb2, kv_pb2
from kvstore.pb import rpc_pb2 as pb
from kvstore.store.backup import buckets
from kvstore.store.backup.bbolt_reader import BoltFile
from kvstore.store.backup.history import keys_at
from kvstore.store.statemachine.limits import LEASE_TTL_MAX_S

_OPERATORS: Final[dict[int, Callable[[Any, Any], bool]]] = {
    pb.Compare.EQUAL: eq,
    pb.Compare.GREATER: gt,
    pb.Compare.LESS: lt,
    pb.Compare.NOT_EQUAL: ne,
}
_TARGETS: Final[dict[int, str]] = {
    pb.Compare.VERSION: "version",
    pb.Compare.CREATE: "create_revision",
    pb.Compare.MOD: "mod_revision",
    pb.Compare.VALUE: "value",
    pb.Compare.LEASE: "lease",
}


def missing_writes(file: BoltFile, requests: Sequence[etcd_files_pb2.Request]) -> int:
    """Returns how many requests after the file's index are missing from it. Raises DecodeError."""
    if buckets.TERM in dict(file.records(buckets.META)):
        return len(requests)
    content = _Content(file)
    missing = 0
    # If several requests affect one lease, user or role, the last one determines the result.
    results: dict[Hashable, bool] = {}
    for request in requests:
        for field, data in request.ListFields():
            if field.name in ("put", "delete_range", "txn"):
                missing += content.changes_keys(field.name, data)
            else:
                content.record(field.name, data, results)
    return missing + sum(not applied for applied in results.values())


class _Content:
    """The latest state in a file."""

    def __init__(self, file: BoltFile) -> None:
        self._file = file
        self._leases = {
            etcd_files_pb2.Lease.FromString(value).ID for _, value in file.records(buckets.LEASE)
        }
        self._live_leases = set(self._leases)
        """The leases that may exist when the current request is applied."""
        self._deleted_users: set[str] = set()
        self._users = {k: auth_pb2.User.FromString(v) for k, v in file.records(buckets.AUTH_USERS)}
        self._roles = {k: auth_pb2.Role.FromString(v) for k, v in file.records(buckets.AUTH_ROLES)}

    @cached_property
    def _kvs(self) -> list[kv_pb2.KeyValue]:
        live = keys_at(self._file, self._file.path, b"", None)
        return [live[key] for key in sorted(live)]

    def _range(self, key: bytes, end: bytes) -> Iterator[kv_pb2.KeyValue]:
        end = end or key + b"\0"
        for at in range(bisect_left(self._kvs, key, key=lambda kv: kv.key), len(self._kvs)):
            if end != b"\0" and self._kvs[at].key >= end:
                return
            yield self._kvs[at]

    def changes_keys(self, kind: str, data: bytes) -> bool:
        """Returns whether a request would change a key, in which case it cannot have been
        applied."""
        op = pb.RequestOp()
        getattr(op, f"request_{kind}").MergeFromString(data)
        getattr(op, f"request_{kind}").SetInParent()
        return self._changes(op)

    def _changes(self, op: pb.RequestOp) -> bool:
        if op.HasField("request_put"):
            put = op.request_put
            if (put.ignore_value or put.ignore_lease) and not list(self._range(put.key, b"")):
                return False
            return not put.lease or put.lease in self._live_leases
        if op.HasField("request_delete_range"):
            delete = op.request_delete_range
            return next(self._range(delete.key, delete.range_end), None) is not None
        if op.HasField("request_txn"):
            txn = op.request_txn
            branch = txn.success if all(map(self._holds, txn.compare)) else txn.failure
            return any(self._changes(each) for each in branch)
        return False

    def _holds(self, compare: pb.Compare) -> bool:
        kvs = list(self._range(compare.key, compare.range_end))
        if not kvs and compare.target == pb.Compare.VALUE:
            return False
        name, holds = _TARGETS.get(compare.target), _OPERATORS.get(compare.result)
        if name is None or holds is None:
            return True
        expected = getattr(compare, name)
        return all(holds(getattr(kv, name), expected) for kv in kvs or [kv_pb2.KeyValue()])

    def record(self, kind: str, data: bytes, results: dict[Hashable, bool]) -> None:
        """Records whether the file reflects a request that does not operate on keys."""
        if kind == "compaction":
            return  # A missing compaction loses no data.
        if kind == "lease_grant":
            grant = pb.LeaseGrantRequest.FromString(data)
            if grant.TTL <= LEASE_TTL_MAX_S:
                results["lease", grant.ID] = grant.ID in self._leases
                self._live_leases.add(grant.ID)
        elif kind == "lease_revoke":
            lease = pb.LeaseRevokeRequest.FromString(data).ID
            results["lease", lease] = lease not in self._leases
            self._live_leases.discard(lease)
        elif kind in ("auth_enable", "auth_disable"):
            enabled = dict(self._file.records(buckets.AUTH)).get(buckets.AUTH_ENABLED) == b"\1"
            results["auth"] = enabled == (kind == "auth_enable")
        elif kind.startswith("user_"):
            self._record_user(kind, data, results)
        else:
            self._record_role(kind, data, results)

    def _record_user(self, kind: str, data: bytes, results: dict[Hashable, bool]) -> None:
        # Every user request has the name in field 1 and a role or password in field 2.
        request = pb.AuthUserGrantRoleRequest.FromString(data)
        user = self._users.get(request.user.encode())
        if kind in ("user_add", "user_delete"):
            results["user", request.user] = (user is not None) == (kind == "user_add")
            # A user that is deleted and added again exists either way, so compare the details.
            if user is not None and kind == "user_delete":
                self._deleted_users.add(request.user)
                _drop(results, "grant", request.user)
                results.update({("grant", request.user, role): False for role in user.roles})
            elif user is not None and request.user in self._deleted_users:
                self._deleted_users.remove(request.user)
                same = _matches(request.role, user.password) if user.password else not request.role
                results["password", request.user] = same
        elif user is None:
            return
        elif kind == "user_change_password":
            results["password", request.user] = _matches(request.role, user.password)
        elif request.role == "root" or request.role.encode() in self._roles:
            granted = request.role in user.roles
            results["grant", request.user, request.role] = granted == (kind == "user_grant_role")

    def _record_role(self, kind: str, data: bytes, results: dict[Hashable, bool]) -> None:
        name = pb.AuthRoleAddRequest.FromString(data).name
        role = self._roles.get(name.encode())
        if kind in ("role_add", "role_delete"):
            results["role", name] = (role is not None) == (kind == "role_add")
            if role is not None and kind == "role_delete":
                _drop(results, "permission", name)
                for each in role.keyPermission:
                    results["permission", name, each.key, each.range_end] = False
        elif role is None:
            return
        elif kind == "role_grant_permission":
            perm = pb.AuthRoleGrantPermissionRequest.FromString(data).perm
            results["permission", name, perm.key, perm.range_end] = perm in role.keyPermission
        else:
            revoke = pb.AuthRoleRevokePermissionRequest.FromString(data)
            keys = (revoke.key, revoke.range_end)
            held = any((each.key, each.range_end) == keys for each in role.keyPermission)
            results["permission", name, *keys] = not held


def _drop(results: dict[Hashable, bool], kind: str, name: str) -> None:
    """Discards the results of one kind for a user or role."""
    for key in [key for key in results if isinstance(key, tuple) and key[:2] == (kind, name)]:
        del results[key]


def _matches(password: str, hashed: bytes) -> bool:
    import bcrypt

    try:
        return bcrypt.checkpw(password.encode()[:72], hashed)
    except ValueError:
        return False
