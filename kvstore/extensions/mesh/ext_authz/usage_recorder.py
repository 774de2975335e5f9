"""Persists per-client usage counters every minute and on demand."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

from kvstore.api.member import MemberApi
from kvstore.api.store import StoreApi
from kvstore.base.tasks import cancel_and_wait, shielded
from kvstore.errors import EtcdError, detach
from kvstore.extensions.mesh.ext_authz.account import Account
from kvstore.extensions.mesh.ext_authz.authorizer import Authorizer
from kvstore.extensions.mesh.quotas.names import usage_key
from kvstore.extensions.mesh.quotas.records import DAY_MS, HOUR_MS
from kvstore.extensions.mesh.quotas.usage import add, day_of
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import RangeRequest, RangeResponse
from kvstore.store.statemachine.auth.principal import MEMBER
from kvstore.store.statemachine.command import ABSENT, BatchAction, BatchFailure, BatchItem
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.reads.view import StateView

USAGE_S: Final = 60.0
"""Interval for persisting usage counters. A member that is killed loses at most this much usage
data."""
USAGE_ATTEMPTS: Final = 5
"""Maximum attempts to persist usage, which other members may be updating concurrently."""
USAGE_SLICE: Final = 500
"""Maximum client usage records per log entry."""


_LOG = logging.getLogger(__name__)


class _PendingUsage(NamedTuple):
    """One client's usage that has not been persisted yet."""

    account: Account
    passed: int
    denied: int


class UsageRecorder:
    """Persists one member's usage counters. All members add to the same keys with
    compare-and-swap."""

    def __init__(self, store: StoreApi, member: MemberApi, authorizer: Authorizer) -> None:
        self._store = store
        self._member = member
        self._authorizer = authorizer
        self._lock = asyncio.Lock()
        self._task = member.start_task("gateway usage", self._run)

    async def _run(self) -> None:
        while True:
            # Requests are attributed to the hour in which they are persisted.
            to_hour_s = (HOUR_MS - self._member.wall_ms() % HOUR_MS) / 1000
            await asyncio.sleep(min(USAGE_S, max(1.0, to_hour_s - 1.0)))
            await self.write()

    async def write(self) -> None:
        """Persists all usage so far. Raises if that is currently impossible.

        The write is shielded from cancellation, because an interrupted write has an unknown outcome
        and would be counted twice.
        """
        if (error := await shielded(self._try_write())) is not None:
            raise error

    async def _try_write(self) -> EtcdError | None:
        """Returns the error, which asyncio would log as unhandled if the caller was canceled."""
        try:
            async with self._lock:
                pending = [
                    usage
                    for account in self._authorizer.accounts.values()
                    if (usage := _pending_usage(account))
                ]
                now_ms = self._member.wall_ms()
                for start in range(0, len(pending), USAGE_SLICE):
                    await self._write(pending[start : start + USAGE_SLICE], now_ms)
                self._drop_deleted_clients()
        except EtcdError as error:
            return error
        return None

    async def _write(self, pending: Sequence[_PendingUsage], now_ms: int) -> None:
        day, hour = day_of(now_ms), now_ms % DAY_MS // HOUR_MS
        for _ in range(USAGE_ATTEMPTS):
            keys = [usage_key(day, each.account.client) for each in pending]
            stored = await self._store.read_async(partial(_read, keys), linearizable=True)
            items = [
                BatchItem(
                    key,
                    before.mod_revision,
                    BatchAction.PUT_KEEP,
                    add(before.value, hour, each.passed, each.denied),
                )
                for key, before, each in zip(keys, stored, pending, strict=True)
            ]
            try:
                result = await self._store.write_batch(items, MEMBER)
            except EtcdError as error:
                if not error.outcome_known:
                    # Undercounting is better than counting twice.
                    _mark_persisted(pending)
                raise
            outcomes = [
                (each, it.failure) for each, it in zip(pending, result.outcomes, strict=True)
            ]
            _mark_persisted([each for each, failure in outcomes if failure == BatchFailure.NONE])
            pending = [each for each, failure in outcomes if failure == BatchFailure.CONFLICT]
            if not pending:
                return

    def _drop_deleted_clients(self) -> None:
        authorizer = self._authorizer
        for client, account in list(authorizer.accounts.items()):
            if client not in authorizer.index.clients and not (
                any(each.waiting for each in account.all) or _pending_usage(account)
            ):
                authorizer.remove(account)

    async def close(self) -> None:
        """Persists the remaining usage if possible."""
        await cancel_and_wait(self._task)
        try:
            await self.write()
        except EtcdError as error:
            _LOG.info("cannot persist the final usage counters: %s", error)
            detach(error)


def _pending_usage(account: Account) -> _PendingUsage | None:
    passed = sum(each.passed for each in account.all) - account.persisted_passed
    denied = sum(each.denied_count for each in account.all) - account.persisted_denied
    return _PendingUsage(account, passed, denied) if passed or denied else None


def _mark_persisted(pending: Sequence[_PendingUsage]) -> None:
    for each in pending:
        each.account.persisted_passed += each.passed
        each.account.persisted_denied += each.denied


def _read(keys: Sequence[bytes], view: StateView) -> Job[list[KeyValue]]:
    stored = []
    for key in keys:
        result = yield from view.range(RangeRequest(key=key))
        kvs = RangeResponse.FromString(result.body).kvs
        stored.append(kvs[0] if kvs else KeyValue(mod_revision=ABSENT))
        yield
    return stored
