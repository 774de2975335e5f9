"""The `json` output format, compatible with etcd's Go client.

Most responses mirror their protobuf message. Some mirror the Go client's own structs, which use
different field names and inline the header.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvstore.cli.go_format import duration, message_fields

_IDS = frozenset({"cluster_id", "member_id", "memberID", "leader", "lease", "ID", "id"})
"""Names of the fields that hold member, cluster or lease IDs."""


def json_value(kind: str, response: Any, *, hex: bool = False) -> Any:
    """Returns the value to encode as JSON. With `hex`, IDs become the hexadecimal strings that
    commands accept."""
    convert: Callable[[Any], Any] = _CONVERTERS.get(kind, message_fields)
    return _with_hex_ids(convert(response)) if hex else convert(response)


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


def _header(response: Any) -> dict[str, Any]:
    return message_fields(response.header)


def _time_to_live(response: Any) -> dict[str, Any]:
    return {
        **_header(response),
        "id": response.ID,
        "ttl": response.TTL,
        "granted-ttl": response.grantedTTL,
        "keys": list(response.keys) or None,
    }


def _watch(response: Any) -> dict[str, Any]:
    return {
        "Header": _header(response),
        "Events": [message_fields(event) for event in response.events],
        "CompactRevision": response.compact_revision,
        "Canceled": response.canceled,
        "Created": response.created,
    }


def _health(response: Any) -> list[dict[str, Any]]:
    return [
        {
            "endpoint": each.endpoint,
            "health": each.healthy,
            "took": duration(each.took_s),
            **({"error": each.error} if each.error else {}),
        }
        for each in response
    ]


def _per_endpoint(name: str) -> Callable[[Any], list[dict[str, Any]]]:
    return lambda response: [
        {"Endpoint": endpoint, name: message_fields(each)} for endpoint, each in response
    ]


def _member_replace(response: Any) -> dict[str, Any]:
    return {
        "replaced": {"ID": response.spec.lost_id},
        "member": message_fields(response.member),
        "started": response.started,
        "answers": response.is_reachable,
        "steps": [] if response.started else list(response.steps),
        "flags": response.flags,
    }


def _snapshot_status(response: Any) -> dict[str, Any]:
    return {
        "hash": response.hash,
        "revision": response.revision,
        "totalKey": response.keys,
        "totalSize": response.size_bytes,
        "version": str(response.format),
        "engine": response.engine,
    }


_CONVERTERS: dict[str, Callable[[Any], Any]] = {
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
    "listing": lambda it: it[1],
    "snapshot_status": _snapshot_status,
}
