"""The `fields` output format: one `"Name" : value` per line."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from types import MappingProxyType
from typing import Any

from kvstore.cli.go_format import duration, quoted
from kvstore.pb.names import alarm_name, permission_name

Writer = Callable[..., Iterator[str]]


def _text(value: Any) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    return quoted(value) if isinstance(value, (bytes, str)) else str(value)


def _fields(message: Any, **names: str) -> Iterator[str]:
    """Yields a line per field value. `names` maps display names to field names."""
    for name, field in names.items():
        value = getattr(message, field)
        single = isinstance(value, (bytes, str, int))
        yield from (f'"{name}" : {_text(each)}' for each in ((value,) if single else value))


def _header(response: Any) -> Iterator[str]:
    names = {"ClusterID": "cluster_id", "MemberID": "member_id", "Revision": "revision"}
    return _fields(response.header, **names, RaftTerm="raft_term")


def _pair(kv: Any, prefix: str = "") -> Iterator[str]:
    names = {"Key": "key", "CreateRevision": "create_revision", "ModRevision": "mod_revision"}
    names |= {"Version": "version", "Value": "value", "Lease": "lease"}
    return _fields(kv, **{prefix + name: field for name, field in names.items()})


def _with_header(**names: str) -> Writer:
    """Returns a writer that prints the response header followed by the named fields."""

    def write(response: Any, _printer: Any) -> Iterator[str]:
        yield from _header(response)
        yield from _fields(response, **names)

    return write


def _get(response: Any, _printer: Any) -> Iterator[str]:
    yield from _header(response)
    for kv in response.kvs:
        yield from _pair(kv)
    yield from _fields(response, More="more", Count="count")


def _put(response: Any, _printer: Any) -> Iterator[str]:
    yield from _header(response)
    if response.HasField("prev_kv"):
        yield from _pair(response.prev_kv, "Prev")


def _delete(response: Any, _printer: Any) -> Iterator[str]:
    yield from _header(response)
    yield from _fields(response, Deleted="deleted")
    for kv in response.prev_kvs:
        yield from _pair(kv, "Prev")


def _txn(txn_response: Any, printer: Any) -> Iterator[str]:
    yield from _header(txn_response)
    yield from _fields(txn_response, Succeeded="succeeded")
    for response in txn_response.responses:
        kind = response.WhichOneof("response")
        if kind is not None:  # None for an operation that this version does not know
            yield from _IN_TXN[kind](getattr(response, kind), printer)


_IN_TXN: dict[str, Writer] = {
    "response_range": _get,
    "response_put": _put,
    "response_delete_range": _delete,
    "response_txn": _txn,
}


def _watch(response: Any, _printer: Any) -> Iterator[str]:
    yield from _header(response)
    for event in response.events:
        yield f'"Type" : {"DELETE" if event.type else "PUT"}'
        if event.HasField("prev_kv"):
            yield from _pair(event.prev_kv, "Prev")
        yield from _pair(event.kv)


def _leases(response: Any, _printer: Any) -> Iterator[str]:
    yield from _header(response)
    for lease in response.leases:
        yield from _fields(lease, ID="ID")


def _members(response: Any, _printer: Any) -> Iterator[str]:
    yield from _header(response)
    for member in response.members:
        yield from _fields(
            member,
            ID="ID",
            Name="name",
            PeerURL="peerURLs",
            ClientURL="clientURLs",
            IsLearner="isLearner",
        )
        yield ""


def _member_add(response: Any, _printer: Any) -> Iterator[str]:
    yield from _header(response)
    yield from _fields(response.member, MemberID="ID", PeerURL="peerURLs")


def _health(response: Any, _printer: Any) -> Iterator[str]:
    for each in response:
        yield from _fields(each, Endpoint="endpoint", Health="healthy")
        yield f'"Took" : {duration(each.took_s)}'
        yield f'"Error" : {each.error}'
        yield ""


def _status(response: Any, _printer: Any) -> Iterator[str]:
    for endpoint, endpoint_response in response:
        yield from _header(endpoint_response)
        yield from _fields(
            endpoint_response,
            Version="version",
            DBSize="dbSize",
            Leader="leader",
            IsLearner="isLearner",
            RaftIndex="raftIndex",
            RaftTerm="raftTerm",
            RaftAppliedIndex="raftAppliedIndex",
        )
        yield f'"Errors" : [{" ".join(endpoint_response.errors)}]'
        yield f'"Endpoint" : {quoted(endpoint)}'
        yield from _fields(
            endpoint_response,
            StorageVersion="storageVersion",
            DBSizeInUse="dbSizeInUse",
            DBSizeQuota="dbSizeQuota",
        )
        yield ""


def _hash(response: Any, _printer: Any) -> Iterator[str]:
    for endpoint, endpoint_response in response:
        yield from _header(endpoint_response)
        yield f'"Endpoint" : {quoted(endpoint)}'
        yield from _fields(endpoint_response, Hash="hash")
        yield ""


def _alarms(response: Any, _printer: Any) -> Iterator[str]:
    yield from _header(response)
    for alarm in response.alarms:
        yield from _fields(alarm, MemberID="memberID")
        yield f'"AlarmType" : {alarm_name(alarm.alarm)}'
        yield ""


def _roles(response: Any, _printer: Any) -> Iterator[str]:
    yield from _header(response)
    yield " ".join(('"Roles" :', *map(quoted, response.roles)))


def _role(response: Any, _printer: Any) -> Iterator[str]:
    yield from _header(response)
    for each in response.perm:
        yield f'"PermType" :  {permission_name(each.permType)}'
        yield from _fields(each, Key="key", RangeEnd="range_end")


def _done(response: Any, _printer: Any) -> Iterator[str]:
    if "header" in response.DESCRIPTOR.fields_by_name:  # kvstore's own services return no header
        yield from _header(response)


def _tokens(response: Any, _printer: Any) -> Iterator[str]:
    for each in response.tokens:
        yield from _fields(each, Token="name", User="user")


def _snapshot_status(response: Any, _printer: Any) -> Iterator[str]:
    yield from _fields(response, Hash="hash", Revision="revision", Keys="keys", Size="size_bytes")
    yield f'"Version" : {quoted(str(response.format))}'
    yield from _fields(response, Engine="engine")


WRITERS: Mapping[str, Writer] = MappingProxyType(
    {
        "get": _get,
        "put": _put,
        "del": _delete,
        "txn": _txn,
        "watch": _watch,
        "grant": _with_header(ID="ID", TTL="TTL"),
        "revoke": _with_header(),
        "keep_alive": _with_header(ID="ID", TTL="TTL"),
        "time_to_live": _with_header(ID="ID", TTL="TTL", GrantedTTL="grantedTTL", Key="keys"),
        "leases": _leases,
        "alarms": _alarms,
        "members": _members,
        "member_add": _member_add,
        "member_remove": _with_header(),
        "member_update": _with_header(),
        "member_promote": _with_header(),
        "health": _health,
        "status": _status,
        "hash": _hash,
        "done": _done,
        "token": lambda response, _printer: _fields(response, Secret="secret"),
        "tokens": _tokens,
        "role": _role,
        "roles": _roles,
        "revoked_permission": _with_header(),
        "snapshot_status": _snapshot_status,
    }
)
"""Writers by response kind."""
