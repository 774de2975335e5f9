"""`Member.kv`, through which front ends read keys, write batches and keep derived indexes.

If a leader change interrupts a linearizable read, this module retries it. etcd's Range and Txn RPCs
are the exception: they fail as they do in etcd, and the client retries. Writes and renewals need no
retry here, because `proposals` proposes lost entries again and `leases.calls` forwards renewals to
the new leader.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from functools import partial
from typing import Any

from kvstore import errors
from kvstore.base.memory import MEMORY, SMALL_BYTES
from kvstore.base.protobuf_wire import int_field
from kvstore.base.result_meter import has_task_reservation
from kvstore.errors import Code, EtcdError, detach
from kvstore.pb import rpc_pb2
from kvstore.store.member.callbacks import Done, awaited, converted
from kvstore.store.member.clients.work_account import REQUEST_WORK_BYTES, Turn, WorkAccount
from kvstore.store.member.indexes.indexer import Indexers, do_nothing
from kvstore.store.member.indexes.key_change import KeyChange, decode_change
from kvstore.store.member.indexes.key_indexer import KeyIndexer
from kvstore.store.member.indexes.key_source import KeySource
from kvstore.store.member.limits import (
    FIRST_STREAM_CHUNK_KEYS,
    LARGE_RESPONSE_BYTES,
    MAX_STREAM_CHUNK_KEYS,
    SHORT_TXN_KEYS,
)
from kvstore.store.member.reads.metered_read import MeteredRead, read_metered
from kvstore.store.member.reads.read_jobs import Caller, Read, Reading
from kvstore.store.member.results import BatchResult, ReadResult, decode_batch_result
from kvstore.store.member.roles import StateReader, WritingMember
from kvstore.store.member.runtime import MemberRuntime
from kvstore.store.member.users import Users, is_denied
from kvstore.store.statemachine import MEMBER, Change, Job, LostLock, Principal, StateView
from kvstore.store.statemachine.batch import largest, with_final_ttls
from kvstore.store.statemachine.command import BatchItem, CommandKind, batch_payload
from kvstore.store.statemachine.limits import SLICE_BYTES
from kvstore.store.statemachine.quota import batch_cost
from kvstore.store.statemachine.reads.ranges import RangeResult

_Page = tuple[int, RangeResult]
"""The store's revision at the time of a range read, and the result of the read."""
_DECODED_COPIES = 3
"""A result that the member joins and decodes takes this many times its size in memory."""


class KeyValues:
    """The keys of a running member."""

    def __init__(
        self,
        member: WritingMember,
        runtime: MemberRuntime,
        users: Users,
        over_quota: Callable[[int], bool],
        work: WorkAccount,
    ) -> None:
        self._work = work
        self._member, self._users, self._over_quota = member, users, over_quota
        self._core, self._loop, self._disk = runtime.core, runtime.loop, runtime.disk_monitor
        self._timeout_s = runtime.timing.request_s
        self._worker = runtime.response_worker
        self.start_revision = member.revision
        """The revision of the data directory at startup."""
        self.watches = runtime.core.hub
        self.peek = runtime.core.peek
        self.range_chunks = partial(range_chunks, self)
        self.indexers = Indexers(runtime.core.clock)
        """The running indexers of all derived indexes, including those of the registry."""
        self._source = KeySource(lambda: member.revision, partial(self.read, linearizable=False))
        runtime.core.observers.subscribe(self._source.changed)

    @property
    def paused(self) -> bool:
        """Whether reads wait, because the store is being replaced."""
        return self._core.jobs.paused

    def follow(
        self,
        name: str,
        prefixes: Iterable[bytes],
        apply: Callable[[Sequence[KeyChange]], None],
        *,
        on_ready: Callable[[], None] = do_nothing,
    ) -> KeyIndexer:
        """Creates an indexer that passes the keys under `prefixes`, and their changes, to `apply`.

        The caller must start the indexer. See `indexes.indexer` for its guarantees.
        """
        keys: dict[bytes, None] = {}

        def decode_and_apply(changes: Sequence[Change]) -> None:
            decoded = [decode_change(change) for change in changes]
            for change in decoded:
                if change.stored is None:
                    keys.pop(change.key, None)
                else:
                    keys[change.key] = None
            apply(decoded)

        return self.follow_encoded(
            name, prefixes, decode_and_apply, held_keys=lambda: list(keys), on_ready=on_ready
        )

    def follow_encoded(
        self,
        name: str,
        prefixes: Iterable[bytes],
        apply: Callable[[Sequence[Change]], None],
        *,
        held_keys: Callable[[], Iterable[bytes]] | None,
        excluded: tuple[bytes, ...] = (),
        on_gap: Callable[[], None] = do_nothing,
        on_ready: Callable[[], None] = do_nothing,
        is_quick: Callable[[Sequence[Change]], bool] | None = None,
    ) -> KeyIndexer:
        """Like `follow`, but cheaper for a large or busy index.

        The indexer does not decode the changes, and keeps no list of the keys. Instead, `held_keys`
        must return the keys that the index holds, so that the indexer can find those that were
        deleted while it missed changes. `apply` may delete keys while that result is being
        iterated.

        If `held_keys` is None, the indexer delivers only new changes, and not the existing keys.
        Keys under the `excluded` prefixes are neither read nor delivered.
        """
        return KeyIndexer(
            self.indexers,
            self._source,
            name,
            prefixes,
            apply,
            excluded=excluded,
            held_keys=held_keys,
            on_gap=on_gap,
            on_ready=on_ready,
            is_quick=is_quick,
        )

    def subscribe_to_lost_locks(self, callback: Callable[[LostLock], None]) -> None:
        """Calls `callback` for each Consul lock that is lost because its session has ended.

        An indexer cannot report this, because the loss is a result of applying an entry and may
        leave no trace in any key.
        """

        def report(_changes: object) -> None:
            for lost in self._core.applier.machine.lost_locks:
                callback(lost)

        self._core.observers.subscribe(report)

    def read[T](
        self,
        start: Reading[T],
        done: Done[T],
        *,
        linearizable: bool,
        caller: Caller | None = None,
        short: bool = False,
        has_memory: bool = False,
        retry: bool = True,
    ) -> None:
        """Runs the job that `start` creates on a view of the store, and passes its result to
        `done`.

        All reads go through this method. See `Read` for `caller`, `short` and `has_memory`. If
        `retry` is False, a leader change fails the read.
        """
        if linearizable and retry:
            send = partial(
                self.read,
                start,
                linearizable=True,
                caller=caller,
                short=short,
                has_memory=has_memory,
                retry=False,
            )
            ElectionRetry(send, done, self._timeout_s).start()
            return
        if linearizable and self._disk.fenced:
            done(None, self._disk.problem)
            return
        read = Read(start, done, caller, short, has_memory)
        if not linearizable and caller is not None and self._member.machine.auth.enabled:
            read = Read(start, partial(self._retry_denied, read), caller, short, has_memory)
        if caller is not None and read.queue_key:
            lane = self._work.client(read.queue_key).reads
            if short:
                turn = Turn(lane, REQUEST_WORK_BYTES, read.done)
                read.done = turn.finish
                if not turn.try_start():
                    turn.wait(partial(self._queue_read, read, linearizable), 0)
                    return
        self._queue_read(read, linearizable)

    def _queue_read(self, read: Read, linearizable: bool) -> None:
        self._core.read(read, linearizable=linearizable)
        self._loop.wake()

    def _retry_denied(self, read: Read, result: object, error: EtcdError | None) -> None:
        """Completes a serializable read, or runs it again if permission was denied.

        This member may not have applied a recent grant yet, so it catches up before the retry.
        """
        if error is None or not is_denied(error) or not self._member.leader_id:
            read.done(result, error)
        else:
            self._users.next_round().add_done_callback(lambda _round: self._queue_read(read, False))

    async def read_async[T](
        self, start: Reading[T], *, linearizable: bool, caller: Caller | None = None
    ) -> T:
        """Like `read`, but returns the result or raises the error."""
        read = partial(self.read, start, linearizable=linearizable, caller=caller)
        return await awaited(partial(read, has_memory=has_task_reservation()))

    def read_txn(
        self,
        request: rpc_pb2.TxnRequest,
        serializable: bool,
        done: Done[ReadResult],
        caller: Caller | None = None,
    ) -> None:
        """Runs a read-only transaction. Its memory is reserved until `done` has returned."""

        def job(view: StateView) -> Job[ReadResult]:
            if caller is not None and view.auth.enabled:
                yield from view.permit_txn(caller.principal, request)
            body = yield from view.read_txn(request)
            return ReadResult(view.revision, body)

        short = _reads_few_keys(request)
        # The calling task has already reserved memory for this read.
        if caller is None and has_task_reservation():
            self.read(job, done, linearizable=not serializable, short=short)
            return
        # The results of the operations are joined, which makes a second copy.
        read = MeteredRead(self.read, job, caller, copies=2, short=short, retry=caller is None)
        read.send(read.releasing(done), linearizable=not serializable)

    def range(
        self, request: rpc_pb2.RangeRequest, done: Done[ReadResult], caller: Caller | None = None
    ) -> None:
        """Reads a range. The read is linearizable unless `request.serializable` is set.

        The result counts toward the memory limit for clients. If `caller` is None, the member is
        reading for itself, and the result is not counted.
        """
        deliver: Done[_Page] = converted(lambda page: ReadResult(page[0], page[1].body), done)
        linearizable, short = not request.serializable, not request.range_end
        if caller is None:
            start = partial(_read_range, request, None, 0)
            self.read(start, deliver, linearizable=linearizable, short=short)
            return
        start = partial(_read_range, request, caller, 0)
        read = MeteredRead(self.read, start, caller, copies=_DECODED_COPIES, short=short)
        read.send(read.releasing(deliver), linearizable=linearizable)

    def range_response(
        self, request: rpc_pb2.RangeRequest, done: Done[bytes], caller: Caller | None = None
    ) -> None:
        """Like `range`, but passes the encoded RangeResponse with its header to `done`."""
        if request.range_end:
            self._metered_response(request, done, caller, not request.serializable)
            return

        # Most values are small, so read a single key without reserving memory first. If the value
        # turns out to be too large for that, read it again with a reservation.
        def assemble(page: _Page | None, error: EtcdError | None) -> None:
            if page is None:
                done(None, error)
                return
            response = b"".join((self._member.header(page[0]), *page[1].chunks))
            if len(response) <= SMALL_BYTES or MEMORY.responses.admits(0, len(response)):
                done(response, None)
            else:
                self._metered_response(request, done, caller, False)

        self.read(
            partial(_read_range, request, caller, 0),
            assemble,
            linearizable=not request.serializable,
            caller=caller,
            short=True,
            retry=False,
        )

    def _metered_response(
        self,
        request: rpc_pb2.RangeRequest,
        done: Done[bytes],
        caller: Caller | None,
        linearizable: bool,
    ) -> None:
        """Like `range_response`, but reserves memory for the result while it is read."""
        read = MeteredRead(self.read, partial(_read_range, request, caller, 0), caller, retry=False)
        deliver = read.releasing(done)

        def assemble(page: _Page | None, error: EtcdError | None) -> None:
            if page is None:
                deliver(None, error)
                return
            revision, result = page
            parts = result.chunks
            if sum(map(len, parts)) < LARGE_RESPONSE_BYTES:
                deliver(b"".join((self._member.header(revision), *parts)), None)
            else:
                parts.insert(0, self._member.header(revision))
                self._join_in_thread(parts, deliver)

        read.send(assemble, linearizable=linearizable)

    def _join_in_thread(self, parts: list[bytes], done: Done[bytes]) -> None:
        """Joins the parts of a large response in a thread, because that would block the event loop.

        The worker frees the parts, so only one response at a time is in memory twice.
        """

        def join() -> bytes:
            response = b"".join(parts)
            parts.clear()
            return response

        def joined(response: Any, failure: BaseException | None) -> None:
            if failure is None:
                done(response, None)
            else:  # The only possible failure is running out of memory.
                done(None, EtcdError(Code.RESOURCE_EXHAUSTED, f"etcdserver: {failure!r}"))

        self._worker.submit(join, joined)

    def write_batch(
        self,
        items: Sequence[BatchItem],
        done: Done[BatchResult],
        *,
        if_term: int = 0,
        principal: Principal | None = MEMBER,
    ) -> None:
        """Replicates independent single-key changes as one entry with one revision.

        `principal` is the requesting principal, by default the member itself. `done` receives the
        outcome of each item. With `if_term`, the batch applies only in that term. The whole batch
        is rejected if an item exceeds the request size limit, or if it adds data while the database
        is full.
        """
        assert all(item.key for item in items), "batch item without a key"
        if principal is not MEMBER and largest(items) > self._member.config.max_request_bytes:
            done(None, errors.REQUEST_TOO_LARGE)
            return
        cost = batch_cost(items)
        try:
            if cost and self._over_quota(cost):
                raise errors.NO_SPACE
        except EtcdError as error:
            detach(error)
            done(None, error)
            return
        items = with_final_ttls(items, self._member.machine.config.min_lease_ttl_s)
        payload = batch_payload(self._member.wall_ms(), if_term, items, final_ttls=True)
        self._member.write(
            CommandKind.BATCH, payload, converted(decode_batch_result, done), principal
        )

    async def write_batch_async(
        self, items: Sequence[BatchItem], *, if_term: int = 0, principal: Principal | None = MEMBER
    ) -> BatchResult:
        """Like `write_batch`, but returns the result or raises the error."""
        return await awaited(
            lambda done: self.write_batch(items, done, if_term=if_term, principal=principal)
        )


class ElectionRetry:
    """Repeats a read that fails because the leader has changed, until a timeout."""

    __slots__ = ("_deadline", "_done", "_send", "_timeout_s")

    def __init__(
        self, send: Callable[[Done[Any]], None], done: Done[Any], timeout_s: float
    ) -> None:
        """`timeout_s` limits the retries, counted from the first interruption."""
        self._send = send
        self._done = done
        self._timeout_s = timeout_s
        self._deadline = 0.0

    def start(self) -> None:
        """Sends the read."""
        self._send(self._finished)

    def _finished(self, value: Any, error: EtcdError | None) -> None:
        if error is not None and error == errors.LEADER_CHANGED:
            loop = asyncio.get_running_loop()
            self._deadline = self._deadline or loop.time() + self._timeout_s
            if loop.time() < self._deadline:
                loop.call_soon(self.start)
                return
        self._done(value, error)


def _reads_few_keys(request: rpc_pb2.TxnRequest) -> bool:
    """Returns whether a read-only transaction is as short as a few reads of single keys."""
    compares, success, failure = request.compare, request.success, request.failure
    if len(compares) + len(success) + len(failure) > SHORT_TXN_KEYS:
        return False
    return not any(compare.range_end for compare in compares[:]) and all(
        operation.HasField("request_range") and not operation.request_range.range_end
        for operation in success[:] + failure[:]
    )


def _read_range(
    request: rpc_pb2.RangeRequest,
    caller: Caller | None,
    page_bytes: int,
    view: StateView,
) -> Job[_Page]:
    if caller is not None and view.auth.enabled:
        view.permit_range(caller.principal, request)
    result = yield from view.range(request, page_bytes)
    return view.revision, result


async def range_chunks(
    kv: StateReader, request: rpc_pb2.RangeRequest, max_bytes: int, caller: Caller | None = None
) -> AsyncIterator[tuple[int, bytes, bool]]:
    """Reads a range in chunks, all at the revision of the first one.

    Yields (revision, encoded RangeResponse without its header, whether it is the last chunk). The
    concatenated chunks equal the response of `range`. Only the last one has `count` and `more`.

    No view of the store stays open between chunks, so a slow reader holds only one chunk. In
    return, the read fails with COMPACTED if its revision is compacted meanwhile. If the request
    sorts by anything but the key, the whole result is read before the first chunk.
    """
    if request.count_only:
        revision, result = await _page(kv, request, caller, linearizable=not request.serializable)
        yield revision, result.body, True
        return
    part = rpc_pb2.RangeRequest()
    part.CopyFrom(request)
    limit, size = request.limit, FIRST_STREAM_CHUNK_KEYS
    is_paged = request.sort_target == rpc_pb2.RangeRequest.KEY
    if is_paged:
        part.limit = min(size, limit) if limit > 0 else size
    revision, result = await _page(kv, part, caller, linearizable=not request.serializable)
    part.revision = request.revision if request.revision > 0 else revision
    total, returned = result.count, result.returned
    while True:
        size = _next_size(size, sum(map(len, result.chunks)), max_bytes)
        # The page size was estimated from the previous page. If the values are much larger now, the
        # page is too large to join at once, so yield it in parts.
        while sum(map(len, result.chunks)) > SLICE_BYTES:
            yield revision, result.chunks.pop(0), False
            await asyncio.sleep(0)
        if not (is_paged and result.more) or 0 < limit <= returned:
            break
        yield revision, _without_totals(result), False
        part.key = result.last_key + b"\x00"
        part.limit = min(size, limit - returned) if limit > 0 else size
        # Release the memory reserved for this page before reading the next.
        del result
        _, result = await _page(kv, part, caller, linearizable=False)
        returned += result.returned
    yield revision, _without_totals(result) + _totals(result.more, total), True


async def _page(
    kv: StateReader, request: rpc_pb2.RangeRequest, caller: Caller | None, *, linearizable: bool
) -> _Page:
    frozen = rpc_pb2.RangeRequest()
    frozen.CopyFrom(request)
    reading = partial(_read_range, frozen, caller, SLICE_BYTES)
    # The member's own readers account for the memory that they keep.
    if caller is None:
        return await kv.read_async(reading, linearizable=linearizable)
    return await read_metered(
        kv, reading, copies=_DECODED_COPIES, linearizable=linearizable, caller=caller
    )


def _totals(more: bool, count: int) -> bytes:
    """Encodes `more` and `count`, the trailing fields of a RangeResponse."""
    return int_field(3, int(more)) + int_field(4, count)


def _without_totals(result: RangeResult) -> bytes:
    """Returns the encoded response without its trailing `more` and `count` fields."""
    body, tail = result.body, _totals(result.more, result.count)
    assert body.endswith(tail), "a range's body does not end with its totals"
    return body[: len(body) - len(tail)]


def _next_size(size: int, body_bytes: int, max_bytes: int) -> int:
    """Returns the key count of the next chunk, doubled or halved to stay near `max_bytes`."""
    if body_bytes * 2 <= max_bytes:
        return min(size * 2, MAX_STREAM_CHUNK_KEYS)
    if body_bytes > max_bytes:
        return max(size // 2, 1)
    return size
