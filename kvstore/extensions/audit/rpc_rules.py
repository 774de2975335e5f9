"""What the audit log records about each RPC.

Only the fields that are listed here reach the log. An RPC that is not listed counts as a change.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from operator import attrgetter
from typing import Any, Final, NamedTuple

from kvstore.base.audit_events import Fields
from kvstore.extensions.audit.settings import CHANGE, LOGIN, READ
from kvstore.extensions.zookeeper.audited_paths import acl_entries, without_secrets
from kvstore.pb import auth_pb2, authorization_pb2, registry_pb2, rpc_pb2  # noqa: F401 - for message_types

_Describe = Callable[[Any, Any], Fields]


class AuditRule(NamedTuple):
    """How to record one RPC."""

    kind: str | None
    """None for reads and heartbeats, which are recorded only if they are denied."""
    describe: _Describe
    """Takes the request, and the response or None."""
    applies: Callable[[Any], bool] | None = None
    """For an RPC that can also be a read: returns whether a request is of this kind."""


def _hex(number: int) -> str:
    return f"{number:x}"


def _resources(names: Any) -> list[str]:
    return [f"{each.kind}/{each.namespace}/{each.name}" for each in names]


def _names(messages: Any) -> list[str]:
    return [each.name for each in messages]


def _settings(message: Any, omit: str = "") -> Fields:
    """Copies the fields that are set. Only for messages that hold nothing but names and numbers."""

    def convert(field: Any, value: Any) -> Any:
        if field.enum_type is not None:
            return getattr(field.enum_type.values_by_number.get(value), "name", value)
        return value if field.message_type is None else _settings(value)

    return {
        field.name: [convert(field, each) for each in value]
        if field.is_repeated
        else convert(field, value)
        for field, value in message.ListFields()
        if field.name not in omit.split()
    }


def _status(number: int) -> str:
    return _enum(registry_pb2.Status, number)


_FORMATS: Final[dict[str, Callable[[Any], Any]]] = {
    "lease": _hex,
    "member_id": _hex,
    "peer_urls": list,
    "resources": _resources,
    "files": _names,
    "plans": _names,
    "clients": _names,
    "nodes": lambda nodes: [without_secrets(each.path) for each in nodes],
    "acls": lambda nodes: [",".join(acl_entries(each.acl)) for each in nodes],
    "ports": lambda ports: [each.number for each in ports],
    "checks": _names,
    "reported": _status,
    "override": _status,
    "check_status": _status,
    "imported": bool,
    "settings": _settings,
    "limits": _settings,
    "plan_limits": lambda plans: [_settings(each) for each in plans],
    "client_plans": lambda clients: [each.plan for each in clients],
    "client_outcomes": lambda clients: [_settings(each) for each in clients],
    "outcomes": lambda results: [_settings(each, "reason children") for each in results],
}


def _fields(request: str = "", response: str = "") -> _Describe:
    """Returns a function that copies the non-empty listed fields, each `name` or `name=path`."""
    getters = [
        (side, name, attrgetter(path or name), _FORMATS.get(name))
        for side, items in enumerate((request, response))
        for name, _, path in (item.partition("=") for item in items.split())
    ]

    def describe(*messages: Any) -> Fields:
        fields: Fields = {}
        for side, name, get, convert in getters:
            if messages[side] is not None and (value := get(messages[side])):
                fields[name] = value if convert is None else convert(value)
        return fields

    return describe


def _change(request: str = "", response: str = "") -> AuditRule:
    return AuditRule(CHANGE, _fields(request, response))


def _read(request: str = "") -> AuditRule:
    return AuditRule(None, _fields(request))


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


def _alarm(request: Any, _response: Any) -> Fields:
    return {
        "action": _enum(rpc_pb2.AlarmRequest.AlarmAction, request.action),
        "alarm": _enum(rpc_pb2.AlarmType, request.alarm),
        "member_id": _hex(request.memberID),
    }


def _downgrade(request: Any, _response: Any) -> Fields:
    action = _enum(rpc_pb2.DowngradeRequest.DowngradeAction, request.action)
    return {"action": action, "version": request.version}


def _mesh_apply(request: Any, response: Any) -> Fields:
    fields = {"files": _names(request.files)}
    if response is None:
        return fields
    resources = _resources(each.document for each in response.documents)
    outcomes = [
        {**_settings(each, "document changes"), "fields": [part.field for part in each.changes]}
        for each in response.documents
    ]
    return {**fields, "resources": resources, "outcomes": outcomes, "succeeded": response.accepted}


def _mesh_delete(request: Any, response: Any) -> Fields:
    if response is None:
        return {"files": _names(request.files), "resources": _resources(request.documents)}
    return {"resources": _resources(response.deleted), "succeeded": response.accepted}


def _is_real_run(request: Any) -> bool:
    return not request.dry_run


def _service(name: str, reads: str = "", **rules: AuditRule) -> dict[str, AuditRule]:
    """`reads` lists the methods that change nothing and have no fields to record."""
    rules |= dict.fromkeys(reads.split(), _read())
    return {f"/{name}/{method}": rule for method, rule in rules.items()}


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
    **_service(
        "etcdserverpb.KV",
        Range=_read("key range_end"),
        RangeStream=_read("key range_end"),
        Put=_change(_PUT_FIELDS, _REVISION),
        DeleteRange=_change("key range_end", f"deleted {_REVISION}"),
        Txn=AuditRule(CHANGE, _txn, _txn_writes),
        Compact=_change("compact_revision=revision"),
    ),
    **_service("etcdserverpb.Watch", "Watch"),
    **_service(
        "etcdserverpb.Lease",
        "LeaseKeepAlive LeaseLeases",
        LeaseGrant=_change("lease=ID ttl=TTL", "lease=ID"),
        LeaseRevoke=_change("lease=ID", _REVISION),
        LeaseTimeToLive=_read("lease=ID"),
    ),
    **_service(
        "etcdserverpb.Cluster",
        "MemberList",
        MemberAdd=_change("peer_urls=peerURLs learner=isLearner", "member_id=member.ID"),
        MemberRemove=_change("member_id=ID"),
        MemberUpdate=_change("member_id=ID peer_urls=peerURLs"),
        MemberPromote=_change("member_id=ID"),
    ),
    **_service(
        "etcdserverpb.Maintenance",
        "Hash HashKV Status",
        Alarm=AuditRule(CHANGE, _alarm, lambda request: request.action != request.GET),
        Defragment=_change(),
        Downgrade=AuditRule(CHANGE, _downgrade),
        MoveLeader=_change("member_id=targetID"),
        Snapshot=AuditRule(READ, _fields()),
    ),
    **_service(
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
    **_service(
        "kvstore.auth.v1.Tokens",
        "List",
        Create=_change("name target_user=user"),
        Revoke=_change("name"),
    ),
    **_service(
        "kvstore.secrets.v1.Secrets",
        "List",
        Put=_change("name"),
        Get=AuditRule(READ, _fields("name")),
        Reseal=_change("", "resealed"),
    ),
    **_service(
        "kvstore.identity.v1.Identity",
        "Authorities",
        Sign=_change("namespace service"),
        Rotate=_change("imported=certificates overlap_ms", "signer"),
    ),
    **_service("v3lockpb.Lock", Lock=_change("key=name lease", "key"), Unlock=_change("key")),
    **_service(
        "v3electionpb.Election",
        Campaign=_change("key=name lease", "key=leader.key"),
        Proclaim=_change("key=leader.key"),
        Resign=_change("key=leader.key"),
        Leader=_read("key=name"),
        Observe=_read("key=name"),
    ),
    **_service(
        "kvstore.registry.v1.Registry",
        "Heartbeat HeartbeatStream ListNamespaces",
        Register=_change(f"{_REGISTERED} {_ATTRIBUTES}", f"{_REGISTERED} created {_REVISION}"),
        Deregister=_change(_INSTANCE, f"existed superseded {_REVISION}"),
        SetStatus=_change(f"{_INSTANCE} {_STATUS}", _REVISION),
        Drain=_change(f"{_INSTANCE} undo", _REVISION),
        EndGuard=_change(f"{_SERVICE} confirm"),
        SetSettings=_change(f"{_SERVICE} settings"),
        CreateNamespace=_change("namespace"),
        DeleteNamespace=_change("namespace"),
        ListServices=_read("namespace"),
        **dict.fromkeys(("GetInstances", "GetSettings", "Watch", "Ack"), _read(_SERVICE)),
        **dict.fromkeys(("Explain", "History"), _read(_INSTANCE)),
    ),
    **_service(
        "kvstore.mesh.v1.Mesh",
        Apply=AuditRule(CHANGE, _mesh_apply, _is_real_run),
        Delete=AuditRule(CHANGE, _mesh_delete),
        Get=_read("namespace name"),
        Lint=_read("namespace"),
        Explain=_read("namespace service"),
        Follow=_read("namespace service"),
    ),
    **_service(
        "kvstore.gateway.v1.Gateway",
        "ListPlans ListKeys",
        SetPlan=_change("plan=plan.name limits=plan"),
        PutPlan=_change("plan=plan.name limits=plan"),
        DeletePlan=_change("plan=name"),
        CreateKey=_change("client plan"),
        ImportKey=_change("client plan"),
        ChangePlan=_change("client plan"),
        RotateKey=_change("client overlap_ms"),
        RevokeKey=_change("client"),
        Apply=AuditRule(
            CHANGE,
            _fields(
                "plans clients plan_limits=plans client_plans=clients", "client_outcomes=clients"
            ),
            _is_real_run,
        ),
        GetUsage=_read("client"),
    ),
    **_service("kvstore.diagnostics.v1.Diagnostics", "Report"),
    **_service(
        "kvstore.zookeeper.v1.ZooKeeper",
        ImportNodes=AuditRule(
            CHANGE, _fields("nodes acls=nodes overwrite", "outcomes=results"), _is_real_run
        ),
    ),
    **_service("grpc.health.v1.Health", "Check Watch"),
    **_service("grpc.reflection.v1.ServerReflection", "ServerReflectionInfo"),
    **_service("grpc.reflection.v1alpha.ServerReflection", "ServerReflectionInfo"),
    **_service("envoy.service.auth.v3.Authorization", "Check"),
    **_service(
        "envoy.service.discovery.v3.AggregatedDiscoveryService",
        "StreamAggregatedResources DeltaAggregatedResources",
    ),
}
