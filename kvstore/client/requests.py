"""Builds the protobuf requests for key-value calls, transactions and watches."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from kvstore.client.enums import SortOrder, SortTarget, WatchFilter
from kvstore.client.keys import NUL, Key, span, to_bytes
from kvstore.pb import rpc_pb2 as pb

__all__ = ("RedactedRequest", "delete_request", "put_request", "range_request", "watch_request")


class RedactedRequest:
    """Wraps a request that contains a secret, to keep it out of logs and tracebacks."""

    __slots__ = ("DESCRIPTOR", "_message")

    def __init__(self, message: Any) -> None:
        self._message = message
        self.DESCRIPTOR = message.DESCRIPTOR

    def SerializeToString(self) -> bytes:  # noqa: N802 - protobuf's method name
        data: bytes = self._message.SerializeToString()
        return data

    def __repr__(self) -> str:
        return f"<{type(self._message).__name__}>"


def range_request(
    key: Key,
    *,
    prefix: bool = False,
    from_key: bool = False,
    range_end: Key = b"",
    limit: int = 0,
    revision: int = 0,
    sort_order: SortOrder = SortOrder.NONE,
    sort_target: SortTarget = SortTarget.KEY,
    serializable: bool = False,
    keys_only: bool = False,
    count_only: bool = False,
    min_mod_revision: int = 0,
    max_mod_revision: int = 0,
    min_create_revision: int = 0,
    max_create_revision: int = 0,
) -> pb.RangeRequest:
    """Builds a RangeRequest; see `operations.range` for the options."""
    start, end = span(key, prefix=prefix, from_key=from_key, range_end=range_end)
    return pb.RangeRequest(
        key=start,
        range_end=end,
        limit=limit,
        revision=revision,
        sort_order=int(sort_order),  # type: ignore[arg-type]  # the stubs accept only protobuf's enum
        sort_target=int(sort_target),  # type: ignore[arg-type]
        serializable=serializable,
        keys_only=keys_only,
        count_only=count_only,
        min_mod_revision=min_mod_revision,
        max_mod_revision=max_mod_revision,
        min_create_revision=min_create_revision,
        max_create_revision=max_create_revision,
    )


def put_request(
    key: Key,
    value: Key = b"",
    *,
    lease: int = 0,
    prev_kv: bool = False,
    ignore_value: bool = False,
    ignore_lease: bool = False,
) -> pb.PutRequest:
    """Builds a PutRequest; see `operations.put` for the options."""
    return pb.PutRequest(
        key=to_bytes(key),
        value=to_bytes(value),
        lease=lease,
        prev_kv=prev_kv,
        ignore_value=ignore_value,
        ignore_lease=ignore_lease,
    )


def delete_request(
    key: Key,
    *,
    prefix: bool = False,
    from_key: bool = False,
    range_end: Key = b"",
    prev_kv: bool = False,
) -> pb.DeleteRangeRequest:
    """Builds a DeleteRangeRequest; see `operations.delete` for the options."""
    start, end = span(key, prefix=prefix, from_key=from_key, range_end=range_end)
    return pb.DeleteRangeRequest(key=start, range_end=end, prev_kv=prev_kv)


def watch_request(
    key: Key,
    *,
    prefix: bool = False,
    from_key: bool = False,
    range_end: Key = b"",
    start_revision: int = 0,
    prev_kv: bool = False,
    filters: Iterable[WatchFilter] = (),
    progress_notify: bool = False,
    fragment: bool = False,
) -> pb.WatchCreateRequest:
    """Builds a WatchCreateRequest; see `Client.watch` for the options."""
    start, end = span(key, prefix=prefix, from_key=from_key, range_end=range_end)
    return pb.WatchCreateRequest(
        key=start or NUL,
        range_end=end,
        start_revision=start_revision,
        prev_kv=prev_kv,
        filters=[int(each) for each in filters],  # type: ignore[misc]  # as above
        progress_notify=progress_notify,
        fragment=fragment,
    )
