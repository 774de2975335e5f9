"""The `fields` output format: one `"Name" : value` per line."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from types import MappingProxyType
from typing import Any

from kvstore.cli.gotext import duration, quoted
from kvstore.pb.names import alarm_name, permission_name

__all__ = ("WRITERS",)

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


def _header(answer: Any) -> Iterator[str]:
    names = {"ClusterID": "cluster_id", "MemberID": "member_id", "Revision": "revision"}
    return _fields(answer.header, **names, RaftTerm="raft_term")


def _pair(kv: Any, prefix: str = "") -> Iterator[str]:
    names = {"Key": "key", "CreateRevision": "create_revision", "ModRevision": "mod_revision"}
    names |= {"Version": "version", "Value": "value", "Lease": "lease"}
    return _fields(kv, **{prefix + name: field for name, field in names.items()})


def _with_header(**names: str) -> Writer:
    """Returns a writer that prints the response header followed by the named fields."""

    def write(answer: Any, _printer: Any, **_details: Any) -> Iterator[str]:
        yield from _header(answer)
        yield from _fields(answer, **names)

    return write


def _get(answer: Any, _printer: Any, **_details: Any) -> Iterator[str]:
    yield from _header(answer)
    for kv in answer.kvs:
        yield from _pair(kv)
    yield from _fields(answer, More="more", Count="count")


def _put(answer: Any, _printer: Any) -> Iterator[str]:
    yield from _header(answer)
    if answer.HasField("prev_kv"):
        yield from _pair(answer.prev_kv, "Prev")


def _delete(answer: Any, _printer: Any) -> Iterator[str]:
    yield from _header(answer)
    yield from _fields(answer, Deleted="deleted")
    for kv in answer.prev_kvs:
        yield from _pair(kv, "Prev")


def _txn(answer: Any, printer: Any) -> Iterator[str]:
    yield from _header(answer)
    yield from _fields(answer, Succeeded="succeeded")
    for response in answer.responses:
        kind = response.WhichOneof("response")
        if kind is not None:  # None for an operation that this version does not know
            yield from _IN_TXN[kind](getattr(response, kind), printer)


_IN_TXN: dict[str, Writer] = {
    "response_range": _get,
    "response_put": _put,
    "response_delete_range": _delete,
    "response_txn": _txn,
}


def _watch(answer: Any, _printer: Any) -> Iterator[str]:
    yield from _header(answer)
    for event in answer.events:
        yield f'"Type" : {"DELETE" if event.type else "PUT"}'
        if event.HasField("prev_kv"):
            yield from _pair(event.prev_kv, "Prev")
        yield from _pair(event.kv)


def _leases(answer: Any, _printer: Any) -> Iterator[str]:
    yield from _header(answer)
    for lease in answer.leases:
        yield from _fields(lease, ID="ID")


def _members(answer: Any, _printer: Any, **_details: Any) -> Iterator[str]:
    yield from _header(answer)
    for member in answer.members:
        yield from _fields(member, ID="ID", Name="name", PeerURL="peerURLs", ClientURL="clientURLs")
        yield from _fields(member, IsLearner="isLearner")
        yield ""


def _member_add(answer: Any, _printer: Any) -> Iterator[str]:
    yield from _header(answer)
    yield from _fields(answer.member, MemberID="ID", PeerURL="peerURLs")


def _health(answer: Any, _printer: Any) -> Iterator[str]:
    for each in answer:
        yield from _fields(each, Endpoint="endpoint", Health="healthy")
        yield f'"Took" : {duration(each.took_s)}'
        yield f'"Error" : {each.error}'
        yield ""


def _status(answer: Any, _printer: Any) -> Iterator[str]:
    for endpoint, found in answer:
        yield from _header(found)
        yield from _fields(found, Version="version", DBSize="dbSize", Leader="leader")
        yield from _fields(found, IsLearner="isLearner", RaftIndex="raftIndex", RaftTerm="raftTerm")
        yield from _fields(found, RaftAppliedIndex="raftAppliedIndex")
        yield f'"Errors" : [{" ".join(found.errors)}]'
        yield f'"Endpoint" : {quoted(endpoint)}'
        yield ""


def _hash(answer: Any, _printer: Any) -> Iterator[str]:
    for endpoint, found in answer:
        yield from _header(found)
        yield f'"Endpoint" : {quoted(endpoint)}'
        yield from _fields(found, Hash="hash")
        yield ""


def _alarms(answer: Any, _printer: Any) -> Iterator[str]:
    yield from _header(answer)
    for alarm in answer.alarms:
        yield from _fields(alarm, MemberID="memberID")
        yield f'"AlarmType" : {alarm_name(alarm.alarm)}'
        yield ""


def _roles(answer: Any, _printer: Any) -> Iterator[str]:
    yield from _header(answer)
    yield " ".join(('"Roles" :', *map(quoted, answer.roles)))


def _role(answer: Any, _printer: Any) -> Iterator[str]:
    yield from _header(answer)
    for each in answer.perm:
        yield f'"PermType" :  {permission_name(each.permType)}'
        yield from _fields(each, Key="key", RangeEnd="range_end")


def _done(answer: Any, _printer: Any) -> Iterator[str]:
    if "header" in answer.DESCRIPTOR.fields_by_name:  # kvstore's own services return no header
        yield from _header(answer)


def _tokens(answer: Any, _printer: Any) -> Iterator[str]:
    for each in answer.tokens:
        yield from _fields(each, Token="name", User="user")


def _snapshot_status(answer: Any, _printer: Any) -> Iterator[str]:
    yield from _fields(answer, Hash="hash", Revision="revision", Keys="keys", Size="size_bytes")
    yield f'"Version" : {quoted(str(answer.format))}'
    yield from _fields(answer, Engine="engine")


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
        "token": lambda answer, _printer: _fields(answer, Secret="secret"),
        "tokens": _tokens,
        "role": _role,
        "roles": _roles,
        "revoked_permission": _with_header(),
        "snapshot_status": _snapshot_status,
    }
)
"""Writers by response kind."""
