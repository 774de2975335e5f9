"""Maps JSON API paths to gRPC methods."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from google.protobuf.message import Message

# Importing the modules registers their messages in the descriptor pool.
import kvstore.pb.rpc_pb2
import kvstore.pb.v3election_pb2
import kvstore.pb.v3lock_pb2  # noqa: F401
from kvstore.frontends.grpc.call import Method, MethodTable
from kvstore.frontends.grpc.service import message_types

__all__ = ("READ_ONLY_PATHS", "JsonRoute", "find_routes")

_PATHS: Mapping[str, Mapping[str, str]] = {
    "etcdserverpb.KV": {
        "kv/range": "Range",
        "kv/put": "Put",
        "kv/deleterange": "DeleteRange",
        "kv/txn": "Txn",
        "kv/compaction": "Compact",
    },
    "etcdserverpb.Watch": {"watch": "Watch"},
    "etcdserverpb.Lease": {
        "lease/grant": "LeaseGrant",
        "lease/revoke": "LeaseRevoke",
        "lease/keepalive": "LeaseKeepAlive",
        "lease/timetolive": "LeaseTimeToLive",
        "lease/leases": "LeaseLeases",
        # Legacy paths from etcd 3.2.
        "kv/lease/revoke": "LeaseRevoke",
        "kv/lease/timetolive": "LeaseTimeToLive",
        "kv/lease/leases": "LeaseLeases",
    },
    "etcdserverpb.Cluster": {
        "cluster/member/add": "MemberAdd",
        "cluster/member/remove": "MemberRemove",
        "cluster/member/update": "MemberUpdate",
        "cluster/member/list": "MemberList",
        "cluster/member/promote": "MemberPromote",
    },
    "etcdserverpb.Maintenance": {
        "maintenance/alarm": "Alarm",
        "maintenance/status": "Status",
        "maintenance/defragment": "Defragment",
        "maintenance/hash": "Hash",
        "maintenance/hashkv": "HashKV",
        "maintenance/snapshot": "Snapshot",
        "maintenance/transfer-leadership": "MoveLeader",
        "maintenance/downgrade": "Downgrade",
    },
    "etcdserverpb.Auth": {
        "auth/enable": "AuthEnable",
        "auth/disable": "AuthDisable",
        "auth/status": "AuthStatus",
        "auth/authenticate": "Authenticate",
        "auth/user/add": "UserAdd",
        "auth/user/get": "UserGet",
        "auth/user/list": "UserList",
        "auth/user/delete": "UserDelete",
        "auth/user/changepw": "UserChangePassword",
        "auth/user/grant": "UserGrantRole",
        "auth/user/revoke": "UserRevokeRole",
        "auth/role/add": "RoleAdd",
        "auth/role/get": "RoleGet",
        "auth/role/list": "RoleList",
        "auth/role/delete": "RoleDelete",
        "auth/role/grant": "RoleGrantPermission",
        "auth/role/revoke": "RoleRevokePermission",
    },
    "v3lockpb.Lock": {"lock/lock": "Lock", "lock/unlock": "Unlock"},
    "v3electionpb.Election": {
        "election/campaign": "Campaign",
        "election/proclaim": "Proclaim",
        "election/leader": "Leader",
        "election/observe": "Observe",
        "election/resign": "Resign",
    },
}
"""Method names by service and by path below `/v3/`. As in etcd, RangeStream has no path."""

READ_ONLY_PATHS: Final = frozenset(
    (
        *("kv/range", "watch", "lease/timetolive", "lease/leases"),
        *("kv/lease/timetolive", "kv/lease/leases"),
        *("cluster/member/list", "maintenance/status", "maintenance/hash", "maintenance/hashkv"),
        *("auth/status", "auth/authenticate", "auth/user/get", "auth/user/list"),
        *("auth/role/get", "auth/role/list", "election/leader", "election/observe"),
    )
)
"""Paths that are read-only for every request."""


class JsonRoute(NamedTuple):
    """A method with its request and response types."""

    method: Method
    request: type[Message]
    response: type[Message]


def find_routes(table: MethodTable) -> dict[str, JsonRoute]:
    """Returns the routes of all methods in the table, keyed by the path below `/v3/`."""
    routes = {}
    for service, paths in _PATHS.items():
        for path, name in paths.items():
            grpc_path = f"/{service}/{name}"
            if (method := table.get(grpc_path)) is not None:
                routes[path] = JsonRoute(method, *message_types(grpc_path))
    return routes
