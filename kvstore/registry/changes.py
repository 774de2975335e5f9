"""Writes instances with optimistic concurrency control.

A change is computed from the catalog and proposed on the condition that the key's revision is
unchanged. After a conflict, `write_path` has it recomputed; by then the catalog reflects the
competing write. A change without effect proposes nothing, so it is confirmed by a linearizable read
instead: this member may have missed an acknowledged write.

Concurrent single-key changes are batched into one log entry:

1. If no entry is in flight, the changes from one event loop iteration are proposed in the next.
   Otherwise they wait for the in-flight entries, for at most `BATCH_WAIT_S`, and are proposed
   together. Batches therefore grow with the load.
2. A log entry has one user, so only changes by the same user are batched. The same goes for the
   term condition (see `Membership.caught_up_term`).
3. Each change has its own condition and outcome (`kvstore/store/statemachine/batch.py`). If an
   entry is rejected for its size or for lack of space, its changes are retried individually.
4. A change first takes its turn in its client's lane (see `clients.work_account`), because an entry
   can have many changes, from several clients without a user.

A health change that a full store or a quota rejects is retried in the reserve (see
`health.reserve`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Final

from kvstore.base.memory import CLIENT
from kvstore.errors import (
    CANCELED,
    DISK_SPACE_LOW,
    NO_SPACE,
    PERMISSION_DENIED,
    REQUEST_TOO_LARGE,
    EtcdError,
    detach,
    is_over_quota,
    lacks_space,
)
from kvstore.model.instances import Instance, encode
from kvstore.model.names import SERVICES_PREFIX, InstanceName, instance_key, namespace_key
from kvstore.pb.rpc_pb2 import (
    Compare,
    DeleteRangeRequest,
    LeaseRevokeRequest,
    PutRequest,
    RequestOp,
    TxnRequest,
    TxnResponse,
)
from kvstore.registry import limits
from kvstore.registry.authorization import PRINCIPAL, note_instance, note_key, permit_key
from kvstore.registry.catalog import Catalog, CatalogEntry
from kvstore.registry.errors import BATCH_REJECTED, TERM_ENDED, no_instance, not_written
from kvstore.registry.health.reserve import is_health_change, submit_health, use_reserve
from kvstore.registry.health.secrets import encrypt_checks
from kvstore.registry.write_path import ConflictError, WritePath
from kvstore.store.member.clients.work_account import BATCHED_WORK_BYTES, Turn, client_name
from kvstore.store.member.results import BatchResult
from kvstore.store.member.stages import Trace, TraceScope, current_traces
from kvstore.store.statemachine import MEMBER, BatchAction, BatchFailure, BatchItem, BatchOutcome
from kvstore.store.statemachine.command import CommandKind
from kvstore.store.statemachine.namespaces import end_of

if TYPE_CHECKING:
    from kvstore.store.member.member import Member
    from kvstore.store.member.users import Principal

InstanceUpdate = Callable[[Instance, int], Instance]
"""Takes an instance and the Unix time in ms, and returns the updated instance. Returning the same
object means no change."""


class Writer:
    """Proposes instance changes and reports their outcomes."""

    def __init__(self, member: Member, catalog: Catalog) -> None:
        self._member = member
        self._catalog = catalog
        self.batcher = WriteBatcher(member)
        self.path = WritePath(member)

    async def find(self, name: InstanceName) -> CatalogEntry | None:
        """Returns a catalog entry, or None. On a miss, catches up first, because this member may be
        lagging."""
        note_instance(name)
        await self._catalog.wait_in_sync()
        entry = self._catalog.entry(name)
        if entry is None:
            await self.catch_up()
            entry = self._catalog.entry(name)
        return entry

    async def instance(self, name: InstanceName) -> CatalogEntry:
        """Like `find`, but raises NOT_FOUND if the instance does not exist."""
        entry = await self.find(name)
        if entry is None or entry.instance is None:
            raise no_instance(name)
        return entry

    async def is_current(self, entry: CatalogEntry) -> bool:
        """Catches up, and returns whether the instance is still `entry`."""
        await self.catch_up()
        return self._catalog.entry(entry.name) is entry

    async def catch_up(self) -> None:
        """Waits until the catalog reflects every change committed before this call."""
        try:
            await self._catalog.catch_up()
        except EtcdError as error:
            raise not_written(error) from None

    async def submit(self, items: Sequence[BatchItem]) -> tuple[int, list[BatchOutcome]]:
        """Proposes a batch and returns the revision and each item's outcome. Raises if an item
        fails for another reason than a conflict."""
        for item in items:
            note_key(item.key)
        try:
            qualifies = partial(self._may_use_reserve, items)
            response = await submit_health(
                self._member, items, principal=PRINCIPAL.get(), qualifies=qualifies
            )
        except EtcdError as error:
            raise not_written(error) from None
        for outcome in response.outcomes:
            _applied(outcome)
        return response.revision, response.outcomes

    async def submit_one(self, item: BatchItem) -> int:
        """Proposes one item. Returns the revision, or 0 after a conflict."""
        note_key(item.key)
        try:
            revision, outcome = await self.batcher.submit(item)
            return revision if _applied(outcome) else 0
        except EtcdError as error:
            if not lacks_space(error) or not self._may_use_reserve((item,), error):
                raise
            detach(error)
        try:
            response = await use_reserve(self._member, (item,), principal=PRINCIPAL.get())
        except EtcdError as error:
            raise not_written(error) from None
        return response.revision if _applied(response.outcomes[0]) else 0

    def _may_use_reserve(self, items: Sequence[BatchItem], error: EtcdError) -> bool:
        """A quota admits new output of a check too, because the store has room for it."""
        any_output = is_over_quota(error)
        return all(is_health_change(self._catalog, item, any_output=any_output) for item in items)

    async def submit_detached(self, entry: CatalogEntry, value: bytes) -> int:
        """Like `submit_one` for a put that detaches an instance from its lease.

        A batch could only delete and recreate the key. Its items are independent, so that would
        also recreate an instance that has just been deregistered.
        """
        member, key = self._member, instance_key(entry.name)
        if member.maintenance.over_quota(len(key) + len(value)):
            raise NO_SPACE
        request = TxnRequest(
            compare=[Compare(key=key, target=Compare.MOD, mod_revision=entry.revision)],
            success=[RequestOp(request_put=PutRequest(key=key, value=value))],
        )
        try:
            result = await member.write_async(
                CommandKind.TXN, request.SerializeToString(), PRINCIPAL.get()
            )
        except EtcdError as error:
            raise not_written(error) from None
        if not TxnResponse.FromString(result.body).succeeded:
            return 0
        if entry.owned:
            await self._revoke_unused(entry.lease)
        return result.revision

    async def delete_namespace(self, namespace: str, empty_at: int) -> bool:
        """Deletes a namespace that was empty at the revision `empty_at`. Returns False if an
        instance has been registered since.

        The caller must have caught up. The member makes the write, because the client needs no
        permission to read the instances.
        """
        key, prefix = namespace_key(namespace), SERVICES_PREFIX + f"{namespace}/".encode()
        permit_key(self._member, key)
        is_empty = Compare(
            key=prefix,
            range_end=end_of(prefix),
            target=Compare.MOD,
            result=Compare.LESS,
            mod_revision=empty_at + 1,
        )
        delete = RequestOp(request_delete_range=DeleteRangeRequest(key=key))
        payload = TxnRequest(compare=[is_empty], success=[delete]).SerializeToString()
        try:
            result = await self._member.write_async(CommandKind.TXN, payload, MEMBER)
        except EtcdError as error:
            raise not_written(error) from None
        return bool(TxnResponse.FromString(result.body).succeeded)

    async def _revoke_unused(self, lease: int) -> None:
        """Revokes a lease unless it has keys. After an error, it expires on its own."""
        member = self._member
        try:
            if not await member.kv.read_async(
                lambda view: view.lease_keys(lease), linearizable=False
            ):
                payload = LeaseRevokeRequest(ID=lease).SerializeToString()
                await member.write_async(CommandKind.LEASE_REVOKE, payload, PRINCIPAL.get())
        except EtcdError as error:
            detach(error)

    async def change_one(
        self, name: InstanceName, change: InstanceUpdate, *, caught_up: bool = False
    ) -> CatalogEntry:
        """Changes one instance and returns its new entry. Raises NOT_FOUND if it does not exist."""
        entry = await self.instance(name)
        # Most health reports change nothing, and then need not hold the key.
        is_final = caught_up and not self.path.is_busy(instance_key(name))
        if is_final and change(entry.valid_instance, self._member.wall_ms()) is entry.instance:
            return entry
        changed = await self.change((name,), change, caught_up=caught_up)
        if name not in changed:
            raise no_instance(name)
        return changed[name]

    async def change(
        self, names: Iterable[InstanceName], change: InstanceUpdate, *, caught_up: bool = False
    ) -> dict[InstanceName, CatalogEntry]:
        """Changes instances and returns their new entries, omitting any that no longer exist.

        `caught_up` means that the caller has just waited for a linearizable read.
        """
        done: dict[InstanceName, CatalogEntry] = {}
        todo = list(names)
        keys = [instance_key(name) for name in todo]
        for key in keys:
            permit_key(self._member, key)

        async def attempt() -> dict[InstanceName, CatalogEntry]:
            nonlocal todo, caught_up
            await self._catalog.wait_in_sync()
            retry: list[InstanceName] = []
            while todo:
                todo = await self._change_some(todo, change, done, retry, caught_up)
            if not retry:
                return done
            todo = retry
            caught_up = True  # a retry follows a log entry or a linearizable read
            raise ConflictError

        return await self.path.run(keys, attempt)

    async def _change_some(
        self,
        todo: Sequence[InstanceName],
        change: InstanceUpdate,
        done: dict[InstanceName, CatalogEntry],
        retry: list[InstanceName],
        caught_up: bool,
    ) -> list[InstanceName]:
        """Changes as many instances as one log entry can hold, and returns the rest."""
        now_ms = self._member.wall_ms()
        items: list[BatchItem] = []
        entries: list[CatalogEntry] = []
        unchanged: list[CatalogEntry] = []
        size = taken = 0
        for name in todo:
            if len(items) >= limits.WRITE_BATCH_ITEMS or size >= limits.WRITE_BATCH_BYTES:
                break
            taken += 1
            if taken % limits.WRITE_SLICE_ITEMS == 0:
                await asyncio.sleep(0)
            entry = self._catalog.entry(name)
            if entry is None or entry.instance is None:
                continue
            after = encrypt_checks(
                change(entry.instance, now_ms), self._member.users.state.check_key
            )
            if after is entry.instance:
                if caught_up:
                    done[name] = entry
                else:
                    unchanged.append(entry)
                continue
            items.append(
                BatchItem(
                    instance_key(name),
                    entry.revision,
                    BatchAction.PUT_KEEP,
                    encode(after),
                    reason=after.reason.line,
                )
            )
            entries.append(entry)
            size += len(items[-1].value)
        if items:
            _, outcomes = await self.submit(items)
            for entry, item, outcome in zip(entries, items, outcomes, strict=True):
                if _applied(outcome):
                    done[entry.name] = CatalogEntry(
                        entry.name, item.value, outcome.revision, entry.lease, entry.created
                    )
                else:
                    retry.append(entry.name)
        if unchanged:
            await self.catch_up()
        for entry in unchanged:
            current = self._catalog.entry(entry.name)
            if current is not None and current.revision == entry.revision:
                done[entry.name] = entry
            else:
                retry.append(entry.name)
        return list(todo[taken:])


def _applied(outcome: BatchOutcome) -> bool:
    """Returns True if an item was applied and False after a conflict. Raises if a retry cannot
    succeed."""
    match outcome.failure:
        case BatchFailure.NONE:
            return True
        case BatchFailure.CONFLICT | BatchFailure.LEASE_EXISTS | BatchFailure.LEASE_NOT_FOUND:
            return False
        case BatchFailure.DENIED:
            raise PERMISSION_DENIED.with_detail(outcome.message)
        case BatchFailure.VOID:
            raise TERM_ENDED
    raise outcome.space_error() or BATCH_REJECTED


_SIZE_ERRORS: Final = (REQUEST_TOO_LARGE, NO_SPACE, DISK_SPACE_LOW)
"""Errors that can reject a batch whose items would succeed individually."""


class _QueuedWrite:
    """An item, and the context of the request that waits for its outcome."""

    __slots__ = ("future", "if_term", "item", "principal", "traces", "turn")

    def __init__(self, item: BatchItem, future: asyncio.Future[tuple[int, BatchOutcome]]) -> None:
        self.item = item
        self.future = future
        self.principal: Principal | None = PRINCIPAL.get()
        self.if_term: int = IF_TERM.get()
        self.traces: Sequence[Trace] = current_traces()
        self.turn: Turn | None = None

    def finish(self, result: tuple[int, BatchOutcome] | None, error: EtcdError | None) -> None:
        """Ends the turn of a write that has started, and completes it."""
        if self.turn is None:
            self.resolve(result, error)
        else:
            self.turn.finish(result, error)

    def resolve(self, result: tuple[int, BatchOutcome] | None, error: EtcdError | None) -> None:
        if self.future.done():
            return
        if error is None:
            assert result is not None
            self.future.set_result(result)
        else:
            # Each waiter needs its own exception, because raising one attaches a traceback.
            self.future.set_exception(not_written(error).copy())


class _AwaitedLeases:
    """The leases of those writes whose clients are still waiting."""

    def __init__(self, writes: list[_QueuedWrite]) -> None:
        self._writes = writes

    def __iter__(self) -> Iterator[int]:
        return iter([each.item.lease for each in self._writes if not each.future.done()])


class WriteBatcher:
    """Collects this member's single-key changes and proposes them in batches."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._waiting: list[_QueuedWrite] = []
        self._in_flight = 0
        """The number of log entries in flight."""
        self._send_handle: asyncio.Handle | None = None
        """The scheduled call that will propose the queued changes."""

    async def submit(self, item: BatchItem) -> tuple[int, BatchOutcome]:
        """Queues an item and returns the revision and its outcome."""
        write = _QueuedWrite(item, asyncio.get_running_loop().create_future())
        if client := client_name(write.principal, CLIENT.get()):
            lane = self._member.work.client(client).batched_writes
            write.turn = Turn(lane, BATCHED_WORK_BYTES + len(item.value), write.resolve)
            if not write.turn.try_start():
                write.turn.wait(partial(self._resume, write), len(item.value))
                return await write.future
        self._enqueue(write)
        return await write.future

    def _resume(self, write: _QueuedWrite) -> None:
        """Queues a write that has waited for its turn, unless its client has given up."""
        if write.future.done():
            write.finish(None, CANCELED)
        else:
            self._enqueue(write)

    def _enqueue(self, write: _QueuedWrite) -> None:
        self._waiting.append(write)
        if self._send_handle is None:
            loop = asyncio.get_running_loop()
            if self._in_flight:
                self._send_handle = loop.call_later(limits.BATCH_WAIT_S, self._send)
            else:
                self._send_handle = loop.call_soon(self._send)

    async def compare_and_swap(self, key: bytes, revision: int, value: bytes | None) -> bool:
        """Puts a key, or deletes it if `value` is None. Returns False unless its mod revision was
        `revision`, which is 0 for a missing key."""
        action = BatchAction.DELETE if value is None else BatchAction.PUT_KEEP
        _, outcome = await self.submit(BatchItem(key, revision, action, value or b""))
        return _applied(outcome)

    def _on_entry_done(self) -> None:
        """Records that an entry completed. If it was the last in flight, sends the queued changes
        next."""
        self._in_flight -= 1
        if self._send_handle is not None and not self._in_flight:
            self._send_handle.cancel()
            self._send_handle = asyncio.get_running_loop().call_soon(self._send)

    def _send(self) -> None:
        self._send_handle = None
        waiting, self._waiting = self._waiting, []
        batch: list[_QueuedWrite] = []
        size = 0
        if not all(_can_share_entry(each, waiting[0]) for each in waiting):
            waiting.sort(key=_entry_key)
        for each in waiting:
            if batch and not _can_share_entry(each, batch[0]):
                self._propose(batch)
                batch, size = [], 0
            batch.append(each)
            size += len(each.item.value)
            if len(batch) >= limits.WRITE_BATCH_ITEMS or size >= limits.WRITE_BATCH_BYTES:
                self._propose(batch)
                batch, size = [], 0
        if batch:
            self._propose(batch)

    def _propose(self, batch: list[_QueuedWrite]) -> None:
        first = batch[0]
        self._in_flight += 1
        # The leader starts the TTL of a new lease at once, but its holder first needs a response.
        new_leases = ExitStack()
        if leased := [each for each in batch if each.item.lease]:
            leases = _AwaitedLeases(leased)
            new_leases.enter_context(self._member.renewals.keeping_alive(leases, first.principal))
        with TraceScope([trace for each in batch for trace in each.traces]):
            self._member.kv.write_batch(
                [each.item for each in batch],
                partial(self._complete, batch, new_leases),
                if_term=first.if_term,
                principal=first.principal,
            )

    def _complete(
        self,
        batch: list[_QueuedWrite],
        new_leases: ExitStack,
        result: BatchResult | None,
        error: EtcdError | None,
    ) -> None:
        new_leases.close()
        self._on_entry_done()
        if error is None:
            assert result is not None
            for each, outcome in zip(batch, result.outcomes, strict=True):
                each.finish((result.revision, outcome), None)
        elif len(batch) > 1 and error in _SIZE_ERRORS:
            for each in batch:
                self._propose([each])
        else:
            for each in batch:
                each.finish(None, error)


def _entry_key(write: _QueuedWrite) -> tuple[bytes, int]:
    """Returns what all changes in a log entry have in common."""
    return b"" if write.principal is None else write.principal.packed, write.if_term


def _can_share_entry(one: _QueuedWrite, other: _QueuedWrite) -> bool:
    if one.principal is None or other.principal is None or one.principal is other.principal:
        return one.principal is other.principal and one.if_term == other.if_term
    return _entry_key(one) == _entry_key(other)


# ---- leader writes ------------------------------------------------------------------------------
# Lets the leader base a write on its local state without a read round.
#
# A leader that has applied its commit index has seen every acknowledged write, unless it has been
# deposed without knowing it. A read round rules that out. So does the write itself, if it applies
# only in the leader's term: a deposed leader cannot commit another entry in its old term. The state
# must therefore be used only to prepare such a write, never to answer the client.


IF_TERM: Final[ContextVar[int]] = ContextVar("IF_TERM", default=0)
"""The only term in which the writes that this task passes to `WriteBatcher` apply, or 0 for any.
In another term they raise `TERM_ENDED`, and this member has then caught up."""
