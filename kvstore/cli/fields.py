"""The `fields` output format: one `"Name" : value` per line."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from operator import attrgetter
from types import MappingProxyType
from typing import Any

from kvstore.cli.go_format import duration, quoted
from kvstore.pb.names import alarm_name, permission_name

_Layout = Callable[[Any], Iterable[str]]
"""Returns the lines for a message."""


def _text(value: Any) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    return quoted(value) if isinstance(value, (bytes, str)) else str(value)


def _fields(**fields: str | Callable[[Any], str]) -> _Layout:
    """Prints a line per value. Each display name maps to the path of a field, or to a function
    that returns the text."""

    def texts(message: Any, field: str | Callable[[Any], str]) -> Iterable[str]:
        if callable(field):
            return (field(message),)
        value = attrgetter(field)(message)
        return map(_text, (value,) if isinstance(value, (bytes, str, int)) else value)

    return lambda message: (
        f'"{name}" : {text}' for name, field in fields.items() for text in texts(message, field)
    )


def _joined(*layouts: _Layout) -> _Layout:
    """Prints a message with each layout in turn."""
    return lambda message: (line for layout in layouts for line in layout(message))


def _each(items: Callable[[Any], Iterable[Any]], layout: _Layout, *end: str) -> _Layout:
    """Prints each of a message's items, followed by the lines `end`."""
    return lambda message: (line for item in items(message) for line in (*layout(item), *end))


def _per_endpoint(before: _Layout, after: _Layout) -> _Layout:
    """Prints pairs of an endpoint and its response, with the endpoint between the two layouts."""
    return lambda responses: (
        line
        for endpoint, response in responses
        for line in (*before(response), f'"Endpoint" : {quoted(endpoint)}', *after(response), "")
    )


def _pair(prefix: str = "") -> _Layout:
    names = {"Key": "key", "CreateRevision": "create_revision", "ModRevision": "mod_revision"}
    names |= {"Version": "version", "Value": "value", "Lease": "lease"}
    return _fields(**{prefix + name: field for name, field in names.items()})


def _txn_operation(operation: Any) -> Iterator[str]:
    kind = operation.WhichOneof("response")
    if kind is not None:  # None for an operation that this version does not know
        yield from _LAYOUTS[_IN_TXN[kind]](getattr(operation, kind))


_IN_TXN = {
    "response_range": "get",
    "response_put": "put",
    "response_delete_range": "del",
    "response_txn": "txn",
}
_HEADER = _fields(
    ClusterID="header.cluster_id",
    MemberID="header.member_id",
    Revision="header.revision",
    RaftTerm="header.raft_term",
)
_PREVIOUS_PAIR = _each(lambda it: [it.prev_kv] if it.HasField("prev_kv") else [], _pair("Prev"))
_EVENT = _joined(
    _fields(Type=lambda it: "DELETE" if it.type else "PUT"),
    _PREVIOUS_PAIR,
    _each(lambda it: [it.kv], _pair()),
)
_ALARM = _fields(MemberID="memberID", AlarmType=lambda it: alarm_name(it.alarm))
_MEMBER = _fields(
    ID="ID", Name="name", PeerURL="peerURLs", ClientURL="clientURLs", IsLearner="isLearner"
)
_HEALTH = _fields(
    Endpoint="endpoint",
    Health="healthy",
    Took=lambda it: duration(it.took_s),
    Error=lambda it: it.error,
)
_STATUS = _fields(
    Version="version",
    DBSize="dbSize",
    Leader="leader",
    IsLearner="isLearner",
    RaftIndex="raftIndex",
    RaftTerm="raftTerm",
    RaftAppliedIndex="raftAppliedIndex",
    Errors=lambda it: f"[{' '.join(it.errors)}]",
)
_PERMISSION = _fields(
    PermType=lambda it: f" {permission_name(it.permType)}", Key="key", RangeEnd="range_end"
)

_LAYOUTS: dict[str, _Layout] = {
    "get": _joined(_HEADER, _each(lambda it: it.kvs, _pair()), _fields(More="more", Count="count")),
    "put": _joined(_HEADER, _PREVIOUS_PAIR),
    "del": _joined(
        _HEADER, _fields(Deleted="deleted"), _each(lambda it: it.prev_kvs, _pair("Prev"))
    ),
    "txn": _joined(
        _HEADER, _fields(Succeeded="succeeded"), _each(lambda it: it.responses, _txn_operation)
    ),
    "watch": _joined(_HEADER, _each(lambda it: it.events, _EVENT)),
    "grant": _joined(_HEADER, _fields(ID="ID", TTL="TTL")),
    "revoke": _HEADER,
    "keep_alive": _joined(_HEADER, _fields(ID="ID", TTL="TTL")),
    "time_to_live": _joined(
        _HEADER, _fields(ID="ID", TTL="TTL", GrantedTTL="grantedTTL", Key="keys")
    ),
    "leases": _joined(_HEADER, _each(lambda it: it.leases, _fields(ID="ID"))),
    "alarms": _joined(_HEADER, _each(lambda it: it.alarms, _ALARM, "")),
    "members": _joined(_HEADER, _each(lambda it: it.members, _MEMBER, "")),
    "member_add": _joined(_HEADER, _fields(MemberID="member.ID", PeerURL="member.peerURLs")),
    "member_remove": _HEADER,
    "member_update": _HEADER,
    "member_promote": _HEADER,
    "health": _each(iter, _HEALTH, ""),
    "status": _per_endpoint(
        _joined(_HEADER, _STATUS),
        _fields(
            StorageVersion="storageVersion", DBSizeInUse="dbSizeInUse", DBSizeQuota="dbSizeQuota"
        ),
    ),
    "hash": _per_endpoint(_HEADER, _fields(Hash="hash")),
    # kvstore's own services return no header.
    "done": lambda it: _HEADER(it) if "header" in it.DESCRIPTOR.fields_by_name else (),
    "owned_leases": _each(
        lambda it: it.leases, _fields(ID="ID", Owner="owner", TTL="ttl_s", HasKeys="has_keys")
    ),
    "token": _fields(Secret="secret"),
    "tokens": _each(lambda it: it.tokens, _fields(Token="name", User="user", Expires="expires_ms")),
    "role": _joined(_HEADER, _each(lambda it: it.perm, _PERMISSION)),
    "roles": _joined(_HEADER, lambda it: [" ".join(('"Roles" :', *map(quoted, it.roles)))]),
    "revoked_permission": _HEADER,
    "snapshot_status": _fields(
        Hash="hash",
        Revision="revision",
        Keys="keys",
        Size="size_bytes",
        Version=lambda it: quoted(str(it.format)),
        Engine="engine",
    ),
}

WRITERS: Mapping[str, Callable[..., Iterable[str]]] = MappingProxyType(
    {kind: lambda it, _printer, layout=layout: layout(it) for kind, layout in _LAYOUTS.items()}
)
"""Writers by response kind."""
