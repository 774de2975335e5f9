"""The `json` output format, compatible with etcd's Go client.

Most responses mirror their protobuf message. Some mirror the Go client's own structs, which use
different field names and inline the header.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvstore.cli.gotext import duration, message_fields

__all__ = ("json_shape",)

_IDS = frozenset({"cluster_id", "member_id", "memberID", "leader", "lease", "ID", "id"})
"""Names of the fields that hold member, cluster or lease IDs."""


def json_shape(kind: str, answer: Any, *, hex: bool = False) -> Any:
    """Returns the value to encode as JSON. With `hex`, IDs become the hexadecimal strings that
    commands accept."""
    shape: Callable[[Any], Any] = _SHAPES.get(kind, message_fields)
    return _with_hex_ids(shape(answer)) if hex else shape(answer)


def _with_hex_ids(value: Any) -> Any:
    # Numeric IDs exceed 2**53, so jq and JavaScript would round them.
    if isinstance(value, list):
        return [_with_hex_ids(each) for each in value]
    if isinstance(value, dict):
        return {
            name: f"{each:x}" if name in _IDS and isinstance(each, int) else _with_hex_ids(each)
            for name, each in value.items()
        }
    return value


def _header(answer: Any) -> dict[str, Any]:
    return message_fields(answer.header)


def _time_to_live(answer: Any) -> dict[str, Any]:
    return {
        **_header(answer),
        "id": answer.ID,
        "ttl": answer.TTL,
        "granted-ttl": answer.grantedTTL,
        "keys": list(answer.keys) or None,
    }


def _watch(answer: Any) -> dict[str, Any]:
    return {
        "Header": _header(answer),
        "Events": [message_fields(event) for event in answer.events],
        "CompactRevision": answer.compact_revision,
        "Canceled": answer.canceled,
        "Created": answer.created,
    }


def _health(answer: Any) -> list[dict[str, Any]]:
    return [
        {
            "endpoint": each.endpoint,
            "health": each.healthy,
            "took": duration(each.took_s),
            **({"error": each.error} if each.error else {}),
        }
        for each in answer
    ]


def _per_endpoint(name: str) -> Callable[[Any], list[dict[str, Any]]]:
    def shape(answer: Any) -> list[dict[str, Any]]:
        return [{"Endpoint": endpoint, name: message_fields(each)} for endpoint, each in answer]

    return shape


def _member_replace(answer: Any) -> dict[str, Any]:
    return {
        "replaced": {"ID": answer.spec.lost_id},
        "member": message_fields(answer.member),
        "started": answer.started,
        "answers": answer.is_reachable,
        "steps": [] if answer.started else list(answer.steps),
        "flags": answer.flags,
    }


def _snapshot_status(answer: Any) -> dict[str, Any]:
    return {
        "hash": answer.hash,
        "revision": answer.revision,
        "totalKey": answer.keys,
        "totalSize": answer.size_bytes,
        "version": str(answer.format),
        "engine": answer.engine,
    }


_SHAPES: dict[str, Callable[[Any], Any]] = {
    "grant": lambda it: {**_header(it), "ID": it.ID, "TTL": it.TTL, "Error": it.error},
    "keep_alive": lambda it: {**_header(it), "ID": it.ID, "TTL": it.TTL},
    "time_to_live": _time_to_live,
    "leases": lambda it: {**_header(it), "leases": [{"id": each.ID} for each in it.leases]},
    "watch": _watch,
    "health": _health,
    "status": _per_endpoint("Status"),
    "hash": _per_endpoint("HashKV"),
    "move_leader": lambda _it: {},
    "member_replace": _member_replace,
    "snapshot_status": _snapshot_status,
}
