"""Deletes old usage counters, and the certificate records of former services."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from typing import Any, Final

from kvstore.base.parsing.go_values import json_object
from kvstore.extensions.mesh.quotas.names import USAGE_PREFIX
from kvstore.extensions.mesh.quotas.records import DAY_MS, USAGE_DAYS
from kvstore.extensions.mesh.quotas.usage import day_of
from kvstore.extensions.mesh.services.identity import ISSUED_PREFIX
from kvstore.pb.rpc_pb2 import DeleteRangeRequest, RangeRequest, RangeResponse
from kvstore.store.member.maintenance.cleanup import earliest_clock_ms
from kvstore.store.member.member import Member
from kvstore.store.statemachine.auth.principal import MEMBER
from kvstore.store.statemachine.command import BatchAction, BatchItem, CommandKind
from kvstore.store.statemachine.quota import (
    DEFAULT_QUOTA_BYTES,
    VERSION_OVERHEAD_BYTES,
    records_limit_bytes,
)

_LOG = logging.getLogger(__name__)

ISSUED_DAYS: Final = 90
"""How long the record of a service's latest certificate outlives that certificate."""
_PAGE_BYTES: Final = 16 * 1024


async def delete_old_records(member: Member) -> None:
    """Does nothing unless this member is the leader."""
    if member.is_leader:
        now_ms = await earliest_clock_ms(member)
        await _delete_usage(member, now_ms)
        oldest = day_of(now_ms - ISSUED_DAYS * DAY_MS)
        async for page in _pages(member, ISSUED_PREFIX):
            # The condition retains a record that is renewed meanwhile.
            if deletions := [
                BatchItem(kv.key, kv.mod_revision, BatchAction.DELETE)
                for kv in page
                if str(json_object(kv.value).get("until", oldest)) < oldest
            ]:
                await member.kv.write_batch_async(deletions)


async def _pages(member: Member, prefix: bytes) -> AsyncIterator[Sequence[Any]]:
    request = RangeRequest(key=prefix, range_end=prefix + b"\xff", serializable=True)
    async for _, body, _ in member.kv.range_chunks(request, _PAGE_BYTES):
        yield RangeResponse.FromString(body).kvs


async def _delete_usage(member: Member, now_ms: int) -> None:
    """Deletes the days that are too old or exceed the size limit, but never the current day."""
    config, today = member.config, _day_prefix(now_ms)
    limit_bytes = records_limit_bytes(
        config.quota_bytes or DEFAULT_QUOTA_BYTES, config.auto_compaction_quota_percent
    )
    sizes: Counter[bytes] = Counter()
    async for page in _pages(member, USAGE_PREFIX):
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
        request = DeleteRangeRequest(key=USAGE_PREFIX, range_end=end)
        await member.write_async(CommandKind.DELETE_RANGE, request.SerializeToString(), MEMBER)


def _day_prefix(unix_ms: int) -> bytes:
    return USAGE_PREFIX + day_of(unix_ms).encode()
