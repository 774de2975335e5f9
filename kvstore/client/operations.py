"""Builds the request and converts the response of each unary etcd operation.

Each function returns a `Unary`. The clients wrap these functions in methods with the same name,
signature and docstring, so the docstrings describe the result of the method. A `timeout` of
`math.inf` disables the deadline.

The converters use `values`, which is imported on first access: the CLI prints the raw
responses, and defining the result types would take a sixth of its time.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from kvstore.client import lazy
from kvstore.client.call import Effect, Unary
from kvstore.client.cluster_operations import (
    alarm,
    alarms,
    defragment,
    hash_kv,
    member_add,
    member_list,
    member_promote,
    member_remove,
    member_update,
    move_leader_at,
    status,
)
from kvstore.client.enums import SortOrder, SortTarget
from kvstore.client.keys import Key
from kvstore.client.limits import LONG_TIMEOUT_S
from kvstore.client.requests import RedactedRequest, delete_request, put_request, range_request
from kvstore.pb import rpc_pb2 as pb

if TYPE_CHECKING:
    from kvstore.client import values
    from kvstore.client.values import (
        DeleteResult,
        Header,
        KeyValue,
        LeaseInfo,
        LeaseList,
        LeaseTimes,
        PutResult,
        RangeResult,
    )
else:
    values = lazy.LazyModule("kvstore.client.values")

__all__ = (
    "alarm",
    "alarms",
    "authenticate",
    "compact",
    "defragment",
    "delete",
    "delete_prefix",
    "get",
    "get_prefix",
    "hash_kv",
    "keep_alive_once",
    "lease_grant",
    "lease_revoke",
    "lease_time_to_live",
    "leases",
    "member_add",
    "member_list",
    "member_promote",
    "member_remove",
    "member_update",
    "move_leader_at",
    "put",
    "range",
    "status",
)


def get(
    key: Key,
    *,
    revision: int = 0,
    serializable: bool = False,
    timeout: float | None = None,
) -> Unary[KeyValue | None]:
    """Reads a single key.

    Args:
        key: Key to read.
        revision: Revision to read at, or 0 for the latest.
        serializable: Read from one member's local state. This is faster and works without a quorum,
            but may return stale data.
        timeout: Timeout in seconds. Defaults to the client's timeout.

    Returns:
        The key-value pair, or None if the key does not exist.

    Raises:
        CompactedError: `revision` has been compacted.
        FutureRevisionError: `revision` does not exist yet.
    """
    request = range_request(key, revision=revision, serializable=serializable)
    return Unary.of(
        request,
        Effect.READ,
        lambda m: values.key_value(m.kvs[0]) if m.kvs else None,
        timeout,
    )


def range(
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
    timeout: float | None = None,
    endpoint: str = "",
) -> Unary[RangeResult]:
    """Reads a key or a range of keys.

    The four revision filters are inclusive, are disabled by 0, and apply before sorting and
    `limit`.

    Args:
        key: Key to read, or the start of the range.
        prefix: Read all keys that start with `key`.
        from_key: Read all keys greater than or equal to `key`.
        range_end: Exclusive end of the range.
        limit: Maximum number of keys to return, or 0 for no limit.
        revision: Revision to read at, or 0 for the latest.
        sort_order: Sort direction.
        sort_target: Field to sort by.
        serializable: Read from one member's local state, which may be stale.
        keys_only: Omit the values.
        count_only: Return only the number of keys.
        min_mod_revision: Omit keys last modified before this revision.
        max_mod_revision: Omit keys last modified after this revision.
        min_create_revision: Omit keys created before this revision.
        max_create_revision: Omit keys created after this revision.
        timeout: Timeout in seconds. Defaults to the client's timeout.
        endpoint: Send the request only to this endpoint, without failover.

    Returns:
        The matching keys. The result's `count` ignores the revision filters and `limit`.

    Raises:
        ValueError: More than one of `prefix`, `from_key` and `range_end` is set.
        CompactedError: `revision` has been compacted.
        FutureRevisionError: `revision` does not exist yet.
    """
    request = range_request(
        key,
        prefix=prefix,
        from_key=from_key,
        range_end=range_end,
        limit=limit,
        revision=revision,
        sort_order=sort_order,
        sort_target=sort_target,
        serializable=serializable,
        keys_only=keys_only,
        count_only=count_only,
        min_mod_revision=min_mod_revision,
        max_mod_revision=max_mod_revision,
        min_create_revision=min_create_revision,
        max_create_revision=max_create_revision,
    )
    return Unary.of(request, Effect.READ, lambda m: values.range_result(m), timeout, endpoint)


def get_prefix(
    prefix: Key,
    *,
    limit: int = 0,
    revision: int = 0,
    sort_order: SortOrder = SortOrder.NONE,
    sort_target: SortTarget = SortTarget.KEY,
    serializable: bool = False,
    keys_only: bool = False,
    timeout: float | None = None,
) -> Unary[RangeResult]:
    """Reads all keys with a prefix.

    Args:
        prefix: Key prefix. An empty prefix matches all keys.
        limit: Maximum number of keys to return, or 0 for no limit.
        revision: Revision to read at, or 0 for the latest.
        sort_order: Sort direction.
        sort_target: Field to sort by.
        serializable: Read from one member's local state, which may be stale.
        keys_only: Omit the values.
        timeout: Timeout in seconds. Defaults to the client's timeout.

    Returns:
        The matching keys.

    Raises:
        CompactedError: `revision` has been compacted.
        FutureRevisionError: `revision` does not exist yet.
    """
    return range(
        prefix,
        prefix=True,
        limit=limit,
        revision=revision,
        sort_order=sort_order,
        sort_target=sort_target,
        serializable=serializable,
        keys_only=keys_only,
        timeout=timeout,
    )


def put(
    key: Key,
    value: Key = b"",
    *,
    lease: int = 0,
    prev_kv: bool = False,
    ignore_value: bool = False,
    ignore_lease: bool = False,
    timeout: float | None = None,
) -> Unary[PutResult]:
    """Writes a key.

    Args:
        key: Key to write.
        value: Value to store.
        lease: ID of the lease to attach the key to. If 0, the key is detached from its lease.
        prev_kv: Return the previous key-value pair.
        ignore_value: Keep the current value. The key must exist.
        ignore_lease: Keep the current lease. The key must exist.
        timeout: Timeout in seconds. Defaults to the client's timeout.

    Returns:
        The revision of the write and, if requested, the previous key-value pair.

    Raises:
        LeaseNotFoundError: The lease does not exist.
        InvalidRequestError: The key is empty, or it must exist and does not.
        NoSpaceError: The database has reached its quota.
    """
    request = put_request(
        key,
        value,
        lease=lease,
        prev_kv=prev_kv,
        ignore_value=ignore_value,
        ignore_lease=ignore_lease,
    )
    return Unary.of(request, Effect.WRITE, lambda m: values.put_result(m), timeout)


def delete(
    key: Key,
    *,
    prefix: bool = False,
    from_key: bool = False,
    range_end: Key = b"",
    prev_kv: bool = False,
    timeout: float | None = None,
) -> Unary[DeleteResult]:
    """Deletes a key or a range of keys in a single revision.

    If no key matches, no revision is created.

    Args:
        key: Key to delete, or the start of the range.
        prefix: Delete all keys that start with `key`.
        from_key: Delete all keys greater than or equal to `key`.
        range_end: Exclusive end of the range.
        prev_kv: Return the deleted key-value pairs.
        timeout: Timeout in seconds. Defaults to the client's timeout.

    Returns:
        The number of deleted keys and, if requested, their key-value pairs.

    Raises:
        ValueError: More than one of `prefix`, `from_key` and `range_end` is set.
    """
    request = delete_request(
        key, prefix=prefix, from_key=from_key, range_end=range_end, prev_kv=prev_kv
    )
    return Unary.of(request, Effect.WRITE, lambda m: values.delete_result(m), timeout)


def delete_prefix(
    prefix: Key, *, prev_kv: bool = False, timeout: float | None = None
) -> Unary[DeleteResult]:
    """Deletes all keys with a prefix.

    Args:
        prefix: Key prefix. An empty prefix matches all keys.
        prev_kv: Return the deleted key-value pairs.
        timeout: Timeout in seconds. Defaults to the client's timeout.

    Returns:
        The number of deleted keys and, if requested, their key-value pairs.
    """
    return delete(prefix, prefix=True, prev_kv=prev_kv, timeout=timeout)


def compact(
    revision: int, *, physical: bool = False, timeout: float | None = None
) -> Unary[Header]:
    """Discards the history before a revision.

    Args:
        revision: Oldest revision to retain.
        physical: Wait until the space has been freed within the database file.
        timeout: Timeout in seconds. Defaults to the client's timeout, but at least 60.

    Returns:
        The response header.

    Raises:
        CompactedError: `revision` has already been compacted.
        FutureRevisionError: `revision` does not exist yet.
    """
    request = pb.CompactionRequest(revision=revision, physical=physical)
    return Unary.of(request, Effect.WRITE, _header, timeout, default_timeout_s=LONG_TIMEOUT_S)


def lease_grant(ttl: int, *, lease_id: int = 0, timeout: float | None = None) -> Unary[LeaseInfo]:
    """Grants a lease without keeping it alive; see also `Client.lease`.

    Args:
        ttl: Time to live in seconds.
        lease_id: ID to request, or 0 to let the server choose.
        timeout: Timeout in seconds. Defaults to the client's timeout.

    Returns:
        The lease ID and the granted TTL.

    Raises:
        LeaseExistsError: `lease_id` is already in use.
    """
    # With an explicit ID, a retry would fail and hide that the first attempt succeeded.
    effect = Effect.WRITE if lease_id else Effect.REPEATABLE
    return Unary.of(
        pb.LeaseGrantRequest(TTL=ttl, ID=lease_id),
        effect,
        lambda m: values.LeaseInfo(values.header(m.header), m.ID, m.TTL),
        timeout,
    )


def lease_revoke(lease_id: int, *, timeout: float | None = None) -> Unary[Header]:
    """Revokes a lease and deletes its keys.

    Args:
        lease_id: ID of the lease.
        timeout: Timeout in seconds. Defaults to the client's timeout.

    Returns:
        The response header.

    Raises:
        LeaseNotFoundError: The lease does not exist.
    """
    return Unary.of(pb.LeaseRevokeRequest(ID=lease_id), Effect.WRITE, _header, timeout)


def lease_time_to_live(
    lease_id: int, *, keys: bool = False, timeout: float | None = None
) -> Unary[LeaseTimes]:
    """Reads the remaining TTL of a lease.

    Args:
        lease_id: ID of the lease.
        keys: Also list the keys attached to the lease.
        timeout: Timeout in seconds. Defaults to the client's timeout.

    Returns:
        The remaining and the granted TTL. `ttl_s` is -1 if the lease does not exist.
    """
    return Unary.of(
        pb.LeaseTimeToLiveRequest(ID=lease_id, keys=keys),
        Effect.READ,
        lambda m: values.LeaseTimes(
            values.header(m.header), m.ID, m.TTL, m.grantedTTL, tuple(m.keys)
        ),
        timeout,
    )


def leases(*, timeout: float | None = None) -> Unary[LeaseList]:
    """Lists all leases.

    Args:
        timeout: Timeout in seconds. Defaults to the client's timeout.

    Returns:
        The lease IDs.
    """
    return Unary.of(
        pb.LeaseLeasesRequest(),
        Effect.READ,
        lambda m: values.LeaseList(values.header(m.header), tuple(each.ID for each in m.leases)),
        timeout,
    )


def keep_alive_once(lease_id: int, *, timeout: float | None = None) -> Unary[LeaseInfo]:
    """Renews a lease to its full TTL, by sending a single message on a keep-alive stream.

    Args:
        lease_id: ID of the lease.
        timeout: Timeout in seconds. Defaults to the client's timeout.

    Returns:
        The new TTL. `ttl_s` is 0 if the lease does not exist.
    """
    return Unary.of(
        pb.LeaseKeepAliveRequest(ID=lease_id),
        Effect.READ,
        lambda m: values.LeaseInfo(values.header(m.header), m.ID, m.TTL),
        timeout,
    )


def authenticate(name: str, password: str, *, timeout: float | None = None) -> Unary[str]:
    """Exchanges a user name and password for a token."""
    return Unary.of(
        RedactedRequest(pb.AuthenticateRequest(name=name, password=password)),
        Effect.READ,
        lambda m: str(m.token),
        timeout,
    )


def _header(message: Any) -> Header:
    return values.header(message.header)
