"""The `simple` output format, compatible with etcdctl."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from types import MappingProxyType
from typing import Any, Protocol

from kvstore.cli import rows
from kvstore.cli.go_format import duration
from kvstore.client.keys import NUL, prefix_end
from kvstore.pb.names import alarm_name, permission_name

Lines = Iterable[bytes | str]

_CLUSTER = " cluster {0.header.cluster_id:16x}"


class _Style(Protocol):
    """How keys and values are printed."""

    def text(self, data: bytes, /) -> bytes: ...


def _pair(kv: Any, printer: _Style) -> Iterator[bytes]:
    yield printer.text(kv.key)
    yield printer.text(kv.value)


def _get(
    response: Any, printer: _Style, *, count_only: bool = False, values_only: bool = False
) -> Iterator[bytes]:
    if count_only:
        yield b"%d" % response.count
    for kv in response.kvs:
        yield from [printer.text(kv.value)] if values_only else _pair(kv, printer)


def _put(response: Any, printer: _Style) -> Iterator[bytes]:
    yield b"OK"
    if response.HasField("prev_kv"):
        yield from _pair(response.prev_kv, printer)


def _delete(response: Any, printer: _Style) -> Iterator[bytes]:
    yield b"%d" % response.deleted
    for kv in response.prev_kvs:
        yield from _pair(kv, printer)


def _txn(txn_response: Any, printer: _Style) -> Iterator[bytes]:
    yield b"SUCCESS" if txn_response.succeeded else b"FAILURE"
    for response in txn_response.responses:
        yield b""
        kind = response.WhichOneof("response")
        if kind is not None:  # None for an operation that this version does not know
            yield from _IN_TXN[kind](getattr(response, kind), printer)


_IN_TXN: dict[str, Callable[..., Iterator[bytes]]] = {
    "response_range": _get,
    "response_put": _put,
    "response_delete_range": _delete,
    "response_txn": _txn,
}


def _watch(response: Any, printer: _Style) -> Iterator[bytes]:
    for event in response.events:
        yield b"DELETE" if event.type else b"PUT"
        if event.HasField("prev_kv"):
            yield from _pair(event.prev_kv, printer)
        yield from _pair(event.kv, printer)


def _line(template: str) -> Callable[..., Lines]:
    """Returns a writer that formats a template with the response (field 0) and its details."""
    return lambda response, _printer, **details: (template.format(response, **details),)


def _time_to_live(response: Any, _printer: _Style, *, keys: bool) -> Lines:
    if response.grantedTTL == 0 and response.TTL == -1:
        return (f"lease {response.ID:016x} already expired",)
    text = (
        f"lease {response.ID:016x} granted with TTL({response.grantedTTL}s), "
        f"remaining({response.TTL}s)"
    ).encode()
    if keys:
        text += b", attached keys([%s])" % b" ".join(response.keys)
    return (text,)


def _leases(response: Any, _printer: _Style) -> Iterator[str]:
    yield f"found {len(response.leases)} leases"
    for lease in response.leases:
        yield f"{lease.ID:016x}"


def alarm_line(alarm: Any) -> str:
    """Formats an alarm as etcdctl does."""
    member = f"memberID:{alarm.memberID} " if alarm.memberID else ""
    return f"{member}alarm:{alarm_name(alarm.alarm)} "


def _member_add(response: Any, _printer: _Style) -> Lines:
    role = " as learner " if response.member.isLearner else " "
    return (
        f"Member {response.member.ID:16x} added{role}to cluster {response.header.cluster_id:16x}",
    )


def _member_replace(response: Any, _printer: _Style) -> Iterator[str]:
    new, place = response.member, response.spec
    if response.started:
        yield f"Member {place.lost_id:x} has been replaced by {new.ID:x} ({new.name})"
        if not response.is_reachable:
            yield "The new member is not responding. If it has also lost its data, replace it too:"
            yield f"     kvstore member replace {new.ID:x}"
        return
    yield f"Member {new.ID:x} will replace {place.lost_id:x} once it is started"
    yield f"On the host of {place.name}:"
    for number, step in enumerate(response.steps, 1):
        yield f"{number}. {step}"
        if step.endswith(":"):
            yield from (f"     --{flag}={value}" for flag, value in response.flags.items())


def _auth_status(response: Any, _printer: _Style) -> Iterator[str]:
    yield f"Authentication Status: {'true' if response.enabled else 'false'}"
    yield f"AuthRevision: {response.authRevision}"


def _user(response: Any, _printer: _Style, *, name: str) -> Lines:
    return f"User: {name}", " ".join(("Roles:", *response.roles))


def _role(response: Any, _printer: _Style, *, name: str) -> Iterator[bytes | str]:
    yield f"Role {name}"
    for title in ("Read", "Write"):
        yield f"KV {title}:"
        for each in response.perm:
            if title.upper() in permission_name(each.permType):
                yield b"\t" + _permitted(each.key, each.range_end)


def _permitted(key: bytes, end: bytes) -> bytes:
    if not end:
        return key
    prefix = b" (prefix %s)" % key if key and prefix_end(key) == end else b""
    return _range(key, end) + prefix


def _range(key: bytes, end: bytes) -> bytes:
    return b"[%s, <open ended>" % key if end == NUL else b"[%s, %s)" % (key, end)


def _owned_leases(response: Any, _printer: Any) -> Lines:
    yield f"found {len(response.leases)} leases"
    for each in response.leases:
        keys = "has keys" if each.has_keys else "unused"
        yield f"{each.ID:016x}, {each.owner or '(none)'}, TTL({each.ttl_s}s), {keys}"


def _revoked_permission(
    _answer: Any, _printer: _Style, *, name: str, key: bytes, range_end: bytes
) -> Lines:
    what = b"range " + _range(key, range_end) if range_end else b"key " + key
    return (b"Permission of %s is revoked from role %s" % (what, name.encode()),)


def _health(response: Any, _printer: _Style) -> Iterator[str]:
    for each in response:
        if each.healthy:
            yield (
                f"{each.endpoint} is healthy: successfully committed proposal:"
                f" took = {duration(each.took_s)}"
            )


def _joined(table: rows.Table) -> Callable[..., Lines]:
    return lambda response, _printer: map(", ".join, table(response)[1])


WRITERS: Mapping[str, Callable[..., Lines]] = MappingProxyType(
    {
        "get": _get,
        "put": _put,
        "del": _delete,
        "txn": _txn,
        "watch": _watch,
        "compaction": _line("compacted revision {revision}"),
        "grant": _line("lease {0.ID:016x} granted with TTL({0.TTL}s)"),
        "revoke": _line("lease {lease_id:016x} revoked"),
        "keep_alive": _line("lease {0.ID:016x} keepalived with TTL({0.TTL})"),
        "time_to_live": _time_to_live,
        "leases": _leases,
        "alarms": lambda response, _printer: map(alarm_line, response.alarms),
        "member_add": _member_add,
        "member_remove": _line("Member {member_id:16x} removed from" + _CLUSTER),
        "member_update": _line("Member {member_id:16x} updated in" + _CLUSTER),
        "member_promote": _line("Member {member_id:16x} promoted in" + _CLUSTER),
        "member_replace": _member_replace,
        "members": _joined(rows.members),
        "health": _health,
        "status": _joined(rows.status),
        "hash": _joined(rows.hashes),
        "move_leader": _line("Leadership transferred from {old:x} to {new:x}"),
        "done": _line("{said}"),
        "auth_status": _auth_status,
        "user": _user,
        "users": lambda response, _printer: response.users,
        "role": _role,
        "roles": lambda response, _printer: response.roles,
        "revoked_permission": _revoked_permission,
        "token": lambda response, _printer: (response.secret,),
        "tokens": lambda response, _printer: (
            ", ".join(filter(None, row)) for row in rows.tokens(response)[1]
        ),
        "owned_leases": _owned_leases,
        "listing": _joined(rows.listing),
        "snapshot_status": _joined(rows.snapshot_status),
    }
)
"""Writers by response kind."""
