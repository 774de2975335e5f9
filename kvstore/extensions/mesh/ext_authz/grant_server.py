"""Issues quota grants while this member is the leader, and persists what was granted.

There is one small key per active client. Pending keys are batched into a single log entry, which
applies only in the term in which they were granted (see
`kvstore/extensions/mesh/quotas/ledger.py`).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import Any, Final

from kvstore.api.context import ExtensionContext
from kvstore.base.tasks import cancel_and_wait, shielded
from kvstore.errors import DISK_SPACE_LOW, NO_SPACE, NOT_PRIMARY_LESSOR, EtcdError, detach
from kvstore.extensions.mesh.quotas.index import PlanIndex
from kvstore.extensions.mesh.quotas.ledger import Ledger, Starts
from kvstore.extensions.mesh.quotas.names import GATEWAY_PREFIX, client_key, quota_key
from kvstore.extensions.mesh.quotas.records import Limit
from kvstore.store.member.peer_rpc import MALFORMED_REQUEST
from kvstore.store.statemachine.auth.principal import MEMBER
from kvstore.store.statemachine.command import ANY_REVISION, BatchAction, BatchFailure, BatchItem

WRITE_BATCH_SIZE: Final = 1_000
"""Maximum client quotas per log entry."""


_LOG = logging.getLogger(__name__)


def decode_request(request: Any) -> tuple[list[tuple[str, int]], list[tuple[str, Starts, int]]]:
    """Decodes a grant request into (client, waiting requests) and (client, windows, requests to
    return) lists. Raises EtcdError."""
    try:
        needs, returned = request
        return (
            [(str(client), _count(calls)) for client, calls in needs],
            [
                (str(client), tuple((_count(a), _count(b)) for a, b in starts), _count(calls))
                for client, starts, calls in returned
            ],
        )
    except TypeError, ValueError:
        raise MALFORMED_REQUEST from None


def _count(value: Any) -> int:
    if type(value) is not int or value < 0:
        raise ValueError("expected a non-negative integer")
    return value


class GrantServer:
    """Issues grants while this member is the leader."""

    def __init__(self, context: ExtensionContext, index: PlanIndex) -> None:
        self._store = context.store
        self._registry = context.registry
        self._member = context.member
        self._index = index
        self._ledger = Ledger(1)
        self._term = 0
        """The term in which the ledger is valid."""
        self._opening = asyncio.Lock()
        self._write_task: asyncio.Task[None] | None = None
        self.entries = 0
        """Number of log entries written to persist grants."""
        self._unwritable = False

    async def handle(self, request: Any) -> Any:
        """Handles a member's grant request (see `grant_client`)."""
        needs, returned = decode_request(request)
        ledger = await self._open()
        for name, starts, calls in returned:
            if name.partition("/")[0] in self._index.clients:
                ledger.give_back(name, starts, calls)
        now_ms = self._member.wall_ms()
        grants: list[Any] = []
        granted: list[str] = []
        for name, calls in needs:
            limits = self._limits(name)
            if not limits:
                grants.append(None)
                continue
            grant = ledger.grant(name, limits, calls, now_ms)
            grants.append(list(grant))
            if grant.calls:
                granted.append(name)
        while owed := [client for client in granted if ledger.must_write(client)]:
            ledger.not_written(owed)
            await shielded(self._write_soon())
        if ledger.due:
            self._write_soon()
        if ledger is not self._ledger or not self._member.is_leader:
            raise NOT_PRIMARY_LESSOR
        return grants

    def _limits(self, name: str) -> Sequence[Limit]:
        """Returns the limits, possibly none, of a client or of one of its services."""
        client, _, service = name.partition("/")
        holder = self._index.clients.get(client)
        plan = self._index.plans.get(holder.plan) if holder else None
        if plan is None:
            return ()
        return dict(plan.quotas).get(service, ()) if service else plan.limits

    async def _open(self) -> Ledger:
        """Returns the ledger of the current term. The first call in a term waits until all earlier
        writes are applied."""
        member = self._member
        async with self._opening:
            if not member.is_leader:
                raise NOT_PRIMARY_LESSOR
            if self._term != member.term:
                term = member.term
                await self._registry.catch_up()
                if term != member.term or not member.is_leader:
                    raise NOT_PRIMARY_LESSOR
                self._ledger, self._term = Ledger(1, self._stored), term
            self._ledger.members = 1 + len(member.peers)
        return self._ledger

    def _stored(self, name: str) -> bytes:
        records = self._registry.table(GATEWAY_PREFIX).by_key
        quota, holder = (
            records.get(quota_key(name)),
            records.get(client_key(name.partition("/")[0])),
        )
        # A client may have been revoked while its quota was being written. That record must not
        # apply to a new client with the same name.
        if quota is None or holder is None or quota.revision < holder.created:
            return b""
        return quota.value

    def remove(self, client: str) -> None:
        """Removes a deleted client from the ledger."""
        self._ledger.discard(client)

    # ---- persistence ---------------------------------------------------------------------------

    def _write_soon(self) -> asyncio.Task[None]:
        """Returns the write in progress or starts one. Only one runs at a time, so batches grow
        with the load."""
        # A write that has just finished does not include later grants.
        if self._write_task is None or self._write_task.done():
            self._write_task = asyncio.get_running_loop().create_task(self._write(self._ledger))
            self._write_task.add_done_callback(self._on_write_done)
        return self._write_task

    def _on_write_done(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            _LOG.debug("cannot persist quotas: %s", error)

    async def _write(self, ledger: Ledger) -> None:
        clients = ledger.due[:WRITE_BATCH_SIZE]
        records = [ledger.record(each) for each in clients]
        items = [
            BatchItem(quota_key(client), ANY_REVISION, BatchAction.PUT_KEEP, value)
            for client, (value, _) in zip(clients, records, strict=True)
        ]
        try:
            await self._submit(items)
        except BaseException:
            ledger.not_written(clients)
            raise
        for _, counted in records:
            ledger.written(counted)

    async def _submit(self, items: Sequence[BatchItem]) -> None:
        """Writes the quota keys. A full database does not block requests, but a new leader may then
        grant some quota twice."""
        try:
            result = await self._store.write_batch(items, MEMBER, if_term=self._term)
        except EtcdError as error:
            if error not in (NO_SPACE, DISK_SPACE_LOW):
                raise
            detach(error)
            full = True
        else:
            self.entries += 1
            if any(each.failure == BatchFailure.VOID for each in result.outcomes):
                raise NOT_PRIMARY_LESSOR
            full = any(each.failure == BatchFailure.NO_SPACE for each in result.outcomes)
        if full and not self._unwritable:
            _LOG.warning("cannot persist API key quotas: the database is full")
        self._unwritable = full

    async def close(self) -> None:
        """Cancels the write in progress."""
        await cancel_and_wait(self._write_task)
