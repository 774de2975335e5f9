"""What the audit log records about each RPC of the core. Extensions declare their own rules.

Only the fields that are listed here reach the log. An RPC that is not listed counts as a change.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

from kvstore.base.audit_events import (
    CHANGE,
    LOGIN,
    READ,
    AuditRule,
    Fields,
    change,
    listed,
    names_of,
    read,
    service_rules,
    set_fields,
)
from kvstore.base.extension import declared
from kvstore.pb import auth_pb2, quotas_pb2, registry_pb2, rpc_pb2


def _hex(number: int) -> str:
    return f"{number:x}"


def _status(number: int) -> str:
    return _enum(registry_pb2.Status, number)


_FORMATS: Final[dict[str, Callable[[Any], Any]]] = {
    "lease": _hex,
    "member_id": _hex,
    "peer_urls": list,
    "ports": lambda ports: [each.number for each in ports],
    "checks": names_of,
    "reported": _status,
    "override": _status,
    "check_status": _status,
    "settings": set_fields,
}
_fields: Final = partial(listed, **_FORMATS)
_change: Final = partial(change, **_FORMATS)
_read: Final = partial(read, **_FORMATS)


def _txn_operations(request: Any, response: Any) -> Iterator[Fields]:
    """Yields the operations that ran or, without a response, those of both branches."""
    if response is None:
        pairs = [(each, None) for each in (*request.success, *request.failure)]
    else:
        branch = request.success if response.succeeded else request.failure
        pairs = list(zip(branch, response.responses, strict=False))
    for operation, result in pairs:
        match operation.WhichOneof("request"):
            case "request_put":
                yield {"action": "put", **_PUT(operation.request_put, None)}
            case "request_delete_range":
                yield {"action": "delete", **_RANGE(operation.request_delete_range, None)}
            case "request_range" if response is None:
                yield {"action": "get", **_RANGE(operation.request_range, None)}
            case "request_txn":
                nested = None if result is None else result.response_txn
                yield from _txn_operations(operation.request_txn, nested)


def _txn(request: Any, response: Any) -> Fields:
    changes = list(_txn_operations(request, response))
    # If nothing was written, the compared keys say what the transaction was about.
    changes = changes or [{"action": "compare", **_RANGE(each, None)} for each in request.compare]
    if response is None:
        return {"changes": changes}
    revision = response.header.revision
    return {"changes": changes, "succeeded": response.succeeded, "revision": revision}


def _txn_writes(request: Any) -> bool:
    return any(
        _txn_writes(each.request_txn)
        if each.HasField("request_txn")
        else not each.HasField("request_range")
        for each in (*request.success, *request.failure)
    )


def _enum(wrapper: Any, number: int) -> str:
    return str(wrapper.Name(number) if number in wrapper.values() else number)


def _grant(request: Any, _response: Any) -> Fields:
    permission = _enum(auth_pb2.Permission.Type, request.perm.permType)
    return {"role": request.name, "permission": permission, **_RANGE(request.perm, None)}


def _subject(subject: Any) -> Fields:
    return {"kind": _enum(quotas_pb2.Subject.Kind, subject.kind).lower(), "name": subject.name}


def _quotas(quotas: Any) -> list[Fields]:
    return [
        _subject(each.subject) | {field.name: value for field, value in each.limits.ListFields()}
        for each in quotas
    ]


def _lease_ids(ids: Any) -> list[str]:
    return [_hex(each) for each in ids]


def _alarm(request: Any, _response: Any) -> Fields:
    return {
        "action": _enum(rpc_pb2.AlarmRequest.AlarmAction, request.action),
        "alarm": _enum(rpc_pb2.AlarmType, request.alarm),
        "member_id": _hex(request.memberID),
    }


def _downgrade(request: Any, _response: Any) -> Fields:
    action = _enum(rpc_pb2.DowngradeRequest.DowngradeAction, request.action)
    return {"action": action, "version": request.version}


_RANGE: Final = _fields("key range_end")
_PUT_FIELDS: Final = "key lease ignore_value ignore_lease"
_PUT: Final = _fields(_PUT_FIELDS)
_REVISION: Final = "revision=header.revision"
_SERVICE: Final = "namespace=service.namespace service=service.service"
_INSTANCE: Final = "namespace=name.namespace service=name.service instance=name.id"
_REGISTERED: Final = _INSTANCE.replace("=", "=instance.")
_ATTRIBUTES: Final = (
    "address=instance.address ports=instance.ports weight=instance.weight ttl=instance.ttl_s"
    " reported=instance.reported persistent=instance.lasting checks=instance.checks"
)
_STATUS: Final = "reported override release check=check.name check_status=check.status"

DEFAULT_RULE: Final = _change()
AUDIT_RULES: Final[dict[str, AuditRule]] = {
    **service_rules(
        "etcdserverpb.KV",
        Range=_read("key range_end"),
        RangeStream=_read("key range_end"),
        Put=_change(_PUT_FIELDS, _REVISION),
        DeleteRange=_change("key range_end", f"deleted {_REVISION}"),
        Txn=AuditRule(CHANGE, _txn, _txn_writes),
        Compact=_change("compact_revision=revision"),
    ),
    **service_rules("etcdserverpb.Watch", "Watch"),
    **service_rules(
        "etcdserverpb.Lease",
        "LeaseKeepAlive LeaseLeases",
        LeaseGrant=_change("lease=ID ttl=TTL", "lease=ID"),
        LeaseRevoke=_change("lease=ID", _REVISION),
        LeaseTimeToLive=_read("lease=ID"),
    ),
    **service_rules(
        "etcdserverpb.Cluster",
        "MemberList",
        MemberAdd=_change("peer_urls=peerURLs learner=isLearner", "member_id=member.ID"),
        MemberRemove=_change("member_id=ID"),
        MemberUpdate=_change("member_id=ID peer_urls=peerURLs"),
        MemberPromote=_change("member_id=ID"),
    ),
    **service_rules(
        "etcdserverpb.Maintenance",
        "Hash HashKV Status",
        Alarm=AuditRule(CHANGE, _alarm, lambda request: request.action != request.GET),
        Defragment=_change(),
        Downgrade=AuditRule(CHANGE, _downgrade),
        MoveLeader=_change("member_id=targetID"),
        Snapshot=AuditRule(READ, _fields()),
    ),
    **service_rules(
        "etcdserverpb.Auth",
        "AuthStatus UserList RoleList",
        Authenticate=AuditRule(LOGIN, _fields()),
        AuthEnable=_change(),
        AuthDisable=_change(),
        UserAdd=_change("target_user=name no_password=options.no_password"),
        UserGet=_read("target_user=name"),
        UserDelete=_change("target_user=name"),
        UserChangePassword=_change("target_user=name"),
        UserGrantRole=_change("target_user=user role"),
        UserRevokeRole=_change("target_user=name role"),
        RoleAdd=_change("role=name"),
        RoleGet=_read("role"),
        RoleDelete=_change("role"),
        RoleGrantPermission=AuditRule(CHANGE, _grant),
        RoleRevokePermission=_change("role key range_end"),
    ),
    **service_rules(
        "kvstore.auth.v1.Tokens",
        "List",
        Create=_change("name target_user=user ttl_s"),
        Rotate=_change("name grace_s"),
        Revoke=_change("name"),
    ),
    **service_rules(
        "kvstore.auth.v1.Roles",
        "",
        GrantNamespace=_change("role namespace writable"),
        RevokeNamespace=_change("role namespace"),
    ),
    **service_rules(
        "kvstore.quotas.v1.Quotas",
        "ListQuotas GetUsage",
        SetQuotas=change("quotas", quotas=_quotas),
        RemoveQuota=change("subject", subject=_subject),
    ),
    **service_rules(
        "kvstore.quotas.v1.LeaseOwners",
        "ListLeases",
        RevokeLeases=change("leases=IDs only_unused", "revoked", leases=_lease_ids),
    ),
    **service_rules(
        "kvstore.secrets.v1.Secrets",
        "List",
        Put=_change("name"),
        Get=AuditRule(READ, _fields("name")),
        Reseal=_change("", "resealed"),
    ),
    **service_rules("v3lockpb.Lock", Lock=_change("key=name lease", "key"), Unlock=_change("key")),
    **service_rules(
        "v3electionpb.Election",
        Campaign=_change("key=name lease", "key=leader.key"),
        Proclaim=_change("key=leader.key"),
        Resign=_change("key=leader.key"),
        Leader=_read("key=name"),
        Observe=_read("key=name"),
    ),
    **service_rules(
        "kvstore.registry.v1.Registry",
        "Heartbeat HeartbeatStream ListNamespaces",
        Register=_change(f"{_REGISTERED} {_ATTRIBUTES}", f"{_REGISTERED} created {_REVISION}"),
        Deregister=_change(_INSTANCE, f"existed superseded {_REVISION}"),
        SetStatus=_change(f"{_INSTANCE} {_STATUS}", _REVISION),
        Drain=_change(f"{_INSTANCE} undo", _REVISION),
        ConvertChecks=_change(f"{_INSTANCE} decrypt"),
        EndGuard=_change(f"{_SERVICE} confirm"),
        SetSettings=_change(f"{_SERVICE} settings"),
        CreateNamespace=_change("namespace"),
        DeleteNamespace=_change("namespace"),
        ListServices=_read("namespace"),
        **dict.fromkeys(("GetInstances", "GetSettings", "Watch", "Ack"), _read(_SERVICE)),
        **dict.fromkeys(("Explain", "History"), _read(_INSTANCE)),
    ),
    **service_rules("grpc.health.v1.Health", "Check Watch"),
    **service_rules("grpc.reflection.v1.ServerReflection", "ServerReflectionInfo"),
    **service_rules("grpc.reflection.v1alpha.ServerReflection", "ServerReflectionInfo"),
    **{path: rule for each in declared("audit_rules") for path, rule in each.rpcs.items()},
}
