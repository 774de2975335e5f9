"""Deletes old usage counters, and the certificate records of former services."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from typing import Any, Final

from kvstore.api.member import MemberApi
from kvstore.api.store import StoreApi
from kvstore.base.parsing.go_values import json_object
from kvstore.extensions.mesh.quotas.names import USAGE_PREFIX
from kvstore.extensions.mesh.quotas.records import DAY_MS, USAGE_DAYS
from kvstore.extensions.mesh.quotas.usage import day_of
from kvstore.extensions.mesh.services.identity import ISSUED_PREFIX
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, RangeRequest, RangeResponse
from kvstore.store.statemachine.auth.principal import MEMBER
from kvstore.store.statemachine.command import BatchAction, BatchItem
from kvstore.store.statemachine.quota import VERSION_OVERHEAD_BYTES

_LOG = logging.getLogger(__name__)

ISSUED_DAYS: Final = 90
"""How long the record of a service's latest certificate outlives that certificate."""
_PAGE_BYTES: Final = 16 * 1024


async def delete_old_records(store: StoreApi, member: MemberApi) -> None:
    """Does nothing unless this member is the leader."""
    if member.is_leader:
        now_ms = await member.earliest_wall_ms()
        await _delete_usage(store, now_ms)
        oldest = day_of(now_ms - ISSUED_DAYS * DAY_MS)
        async for page in _pages(store, ISSUED_PREFIX):
            # The condition retains a record that is renewed meanwhile.
            if deletions := [
                BatchItem(kv.key, kv.mod_revision, BatchAction.DELETE)
                for kv in page
                if str(json_object(kv.value).get("until", oldest)) < oldest
            ]:
                await store.write_batch(deletions, MEMBER)


async def _pages(store: StoreApi, prefix: bytes) -> AsyncIterator[Sequence[Any]]:
    request = RangeRequest(key=prefix, range_end=prefix + b"\xff", serializable=True)
    async for _, body, _ in store.range_chunks(request, _PAGE_BYTES):
        yield RangeResponse.FromString(body).kvs


async def _delete_usage(store: StoreApi, now_ms: int) -> None:
    """Deletes the days that are too old or exceed the size limit, but never the current day."""
    today = _day_prefix(now_ms)
    limit_bytes = store.records_limit_bytes
    sizes: Counter[bytes] = Counter()
    async for page in _pages(store, USAGE_PREFIX):
        for kv in page:
            sizes[kv.key[: len(today)]] += kv.ByteSize() + len(kv.key) + VERSION_OVERHEAD_BYTES
    end = expired = _day_prefix(now_ms - USAGE_DAYS * DAY_MS)
    total = 0
    for day in sorted(sizes, reverse=True):
        total += sizes[day]
        if total > limit_bytes >= 0 and expired <= day < today:
            _LOG.warning(
                "the gateway's usage counters exceed %d bytes, so those up to %a are deleted; "
                "raise --quota-backend-bytes to retain them longer",
                limit_bytes,
                day.removeprefix(USAGE_PREFIX).decode(errors="replace"),
            )
            end = day + b"\xff"
            break
    if sizes and min(sizes) < end:
        await store.write(DeleteRangeRequest(key=USAGE_PREFIX, range_end=end), MEMBER)


def _day_prefix(unix_ms: int) -> bytes:
    return USAGE_PREFIX + day_of(unix_ms).encode()
