"""Multi-key reads, transactions and leases, performed on behalf of the client."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Any

from kvstore.api.context import ExtensionContext
from kvstore.base.memory import CLIENT
from kvstore.base.result_meter import ResultMeter, task_reservation
from kvstore.errors import EtcdError
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.flags import ConsulSettings
from kvstore.extensions.consul.model.keys import (
    NOTES,
    StoredValue,
    assemble_entry,
    note_of,
    prefix_end,
    stored_value,
)
from kvstore.frontends.grpc.validation import put_cost
from kvstore.frontends.http.bodies import BodyTooLargeError
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.pb.rpc_pb2 import (
    Compare,
    LeaseGrantRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    WatchResponse,
)
from kvstore.registry.authorization import PRINCIPAL
from kvstore.registry.errors import not_written
from kvstore.store.statemachine.auth.permissions import UserPermissions
from kvstore.store.statemachine.command import CommandKind
from kvstore.store.statemachine.consul.records import LOCKS
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.reads.view import StateView

if TYPE_CHECKING:
    from kvstore.api.store import StoreApi

# ---- keys ----------------------------------------------------------------------------------------


Ranges = Sequence[tuple[bytes, bytes]]
"""Pairs of key and range end, as in etcd requests."""


def kv_prefix(context: ExtensionContext) -> bytes:
    """Returns the store prefix under which Consul's keys are stored."""
    return (context.member.shared(ConsulSettings) or ConsulSettings()).kv_prefix


def peek_values(store: StoreApi, keys: Sequence[bytes]) -> list[StoredValue | None] | None:
    """Like a stale `read_values` that does not wait. Returns None if it would have to."""
    found = store.peek(keys)
    if found is None:
        return None
    return [None if each is None else stored_value(KeyValue.FromString(each)) for each in found]


async def read_values(
    store: StoreApi, keys: Sequence[bytes], *, stale: bool = False
) -> tuple[int, list[StoredValue | None]]:
    """Returns the revision and the value of each key, without checking permissions. With `stale`,
    reads this member's local state."""
    if not stale:
        await store.linearize()
    if (
        len(keys) <= limits.INLINE_READ_KEYS_MAX
        and (values := peek_values(store, keys)) is not None
    ):
        return store.revision, values
    requests = [RangeRequest(key=each) for each in keys]
    revision, found = await store.ranges(requests, linearizable=False)
    return revision, [stored_value(each.kvs[0]) if each.kvs else None for each in found]


async def keep_note(context: ExtensionContext, current: KeyValue, txn: TxnRequest) -> None:
    """Adds a key's note to an edit of its value, because a note applies to only one revision."""
    name = current.key.removeprefix(kv_prefix(context))
    if name == current.key or not (current.version and txn.success[0].HasField("request_put")):
        return
    _, (note, lock) = await read_values(context.store, (NOTES + name, LOCKS + name))
    stored = assemble_entry(name, stored_value(current), note, lock)
    if stored.entry is not None and stored.note == current.mod_revision:
        if is_held := bool(stored.entry.session) and not stored.entry.ends_with_session:
            txn.compare.add(key=LOCKS + name, target=Compare.MOD, mod_revision=stored.lock)
        if text := note_of(stored.entry, held=is_held):
            txn.success.add(request_put=PutRequest(key=NOTES + name, value=text, ignore_lease=True))


async def read_listing(store: StoreApi, request: RangeRequest) -> tuple[int, RangeResponse]:
    """Returns the revision and a local range, with memory reserved for listing it as JSON."""

    def reading(view: StateView) -> Job[tuple[int, list[bytes]]]:
        result = yield from view.range(request)
        view.may_keep(limits.ENTRY_BYTES * result.returned)
        return view.revision, result.chunks

    copies = 2 * limits.RESULT_COPIES  # the decoded range stays in memory
    revision, chunks = await store.read_async(reading, copies=copies, linearizable=False)
    return revision, RangeResponse.FromString(b"".join(chunks))


def result_meter() -> ResultMeter:
    """Returns the meter for the stored data that the current request lists as JSON."""
    return ResultMeter(task_reservation(), limits.RESULT_COPIES)


async def read_pages(
    store: StoreApi,
    prefix: bytes,
    meter: ResultMeter | None = None,
    *,
    revision: int = 0,
    keys_only: bool = False,
) -> AsyncIterator[tuple[int, Any]]:
    """Yields the local key-value pairs with a prefix in pages, all at the same revision. The
    pages that `meter` only measures are left out."""
    request = RangeRequest(
        key=prefix,
        range_end=prefix_end(prefix),
        revision=revision,
        serializable=True,
        keys_only=keys_only,
    )
    async for at, body, _ in store.range_chunks(request, limits.PAGE_BYTES):
        kvs = RangeResponse.FromString(body).kvs
        overhead = limits.LISTED_KEY_BYTES if keys_only else limits.ENTRY_BYTES
        if meter is None or meter.add(len(body) + overhead * len(kvs)):
            yield at, kvs


def unchanged_since(revision: int, start: bytes, end: bytes) -> Compare:
    """Returns a condition that holds if no key in the range was written after `revision`."""
    target, result = Compare.MOD, Compare.LESS
    return Compare(
        key=start, range_end=end, target=target, result=result, mod_revision=revision + 1
    )


def readable(permissions: UserPermissions | None, kvs: Sequence[Any]) -> Sequence[Any]:
    """Filters key-value pairs by read permission. None means unrestricted."""
    if permissions is None:
        return kvs
    return [kv for kv in kvs if permissions.readable.covers(kv.key, b"")]


def responses(stream: Any) -> Iterator[WatchResponse]:
    """Yields the pending responses of a stream from `StoreApi.watch`."""
    while stream.pending:
        for message in stream.take(limits.WATCH_BATCH_MESSAGES, limits.WATCH_BATCH_BYTES):
            yield WatchResponse.FromString(message)


async def write(store: StoreApi, request: TxnRequest) -> int:
    """Commits a transaction. Returns its revision, or 0 if a condition failed.

    The client needs permission for every operation. The caller must limit the number of operations,
    because the etcd API's limit is not applied here.
    """
    return await write_encoded(store, request.SerializeToString(), quota_cost(request))


def quota_cost(request: TxnRequest) -> int:
    """Returns the estimated database growth if a transaction succeeds."""
    return sum(put_cost(op.request_put) for op in request.success[:] if op.HasField("request_put"))


async def write_encoded(store: StoreApi, payload: bytes, cost: int, term: int = 0) -> int:
    """Like `write`. A `term` is a further condition: the log entry must belong to it."""
    store.check_quota(cost)
    if len(payload) > store.max_request_bytes:
        raise BodyTooLargeError(len(payload), store.max_request_bytes)
    return await store.transact(payload, PRINCIPAL.get(), term)


async def reworded[T](change: Awaitable[T]) -> T:
    """Waits for a write, and raises the registry's error if it lacks a leader or a quorum."""
    try:
        return await change
    except EtcdError as error:
        raise not_written(error) from None


# ---- leases --------------------------------------------------------------------------------------


class Leases:
    """Grants and revokes leases on behalf of the client."""

    def __init__(self, store: StoreApi) -> None:
        self._store = store

    @asynccontextmanager
    async def granted(self, ttl_s: int) -> AsyncIterator[int]:
        """Grants a lease for the writes in the block, and revokes it if the block fails. Until
        then the client cannot renew it, so it is kept alive."""
        lease = self._store.new_lease_id()
        try:
            with self._store.keeping_alive((lease,), PRINCIPAL.get()):
                await reworded(self._store.grant(lease, ttl_s, PRINCIPAL.get()))
                yield lease
        except BaseException:  # includes cancellation when the client disconnects
            with suppress(EtcdError):
                await self.revoke(lease)
            raise

    async def grant_and_write(
        self, lease: int, ttl_s: int, request: TxnRequest, confirm: Callable[[], Awaitable[bool]]
    ) -> bool:
        """Like `write` within `granted`, but replicates both entries together.

        Revokes the lease and returns False if a leader change has reordered the entries, or if
        `confirm`, which runs once they are applied, returns False.
        """
        store, principal = self._store, PRINCIPAL.get()
        grant = LeaseGrantRequest(ID=lease, TTL=ttl_s).SerializeToString()
        outcome: asyncio.Future[EtcdError | None] = asyncio.get_running_loop().create_future()

        def done(_result: object, error: EtcdError | None) -> None:
            if not outcome.done():
                outcome.set_result(error)

        is_written = False
        try:
            with store.keeping_alive((lease,), principal):
                store.propose(CommandKind.LEASE_GRANT, grant, done, principal, peer=CLIENT.get())
                revision = await write(store, request)
                if (error := await outcome) is not None:
                    raise error
                is_written = revision != 0 and await confirm()
        except EtcdError as failure:
            raise not_written(failure) from None
        finally:
            if not is_written:
                with suppress(EtcdError):
                    await self.revoke(lease)
        return is_written

    async def revoke(self, lease: int) -> None:
        """Revokes a lease and deletes its keys. Idempotent."""
        await reworded(self._store.revoke(lease, PRINCIPAL.get()))
