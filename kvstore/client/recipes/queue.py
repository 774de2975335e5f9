"""Queue recipes. Entries are ordered by ascending priority value, then by insertion."""

from __future__ import annotations

from collections.abc import Iterable

from kvstore.client import operations
from kvstore.client.call import Unary
from kvstore.client.errors import KvError, LeaseLostError, LockTimeoutError, Outcome
from kvstore.client.keys import Key, prefix_end, to_bytes
from kvstore.client.limits import SCAN_PAGE
from kvstore.client.paging import smaller_page
from kvstore.client.recipes.holder import Clock, HolderRecipe
from kvstore.client.recipes.lock import LockRecipe
from kvstore.client.recipes.steps import (
    HeldLease,
    LeaseStop,
    Limits,
    RecipeGenerator,
    WaitChange,
    deadline_of,
    ensuring,
    waiting_until,
    within,
)
from kvstore.client.recipes.wait_queue import (
    Claim,
    Contender,
    claim,
    contenders,
    queue_key,
    queue_prefix,
    range_results,
    unexpected_response,
)
from kvstore.client.txn import Compare, CreateRevision, Delete, Get, ModRevision, Put, Txn
from kvstore.client.values import KeyValue, LeaseTimes, RangeResult, TxnResult, WatchFilter

__all__ = (
    "EntriesRecipe",
    "LockingQueueRecipe",
    "PRIORITY_DEFAULT",
    "PRIORITY_MAX",
    "QueueRecipe",
    "entry_id",
)

PRIORITY_DEFAULT = 100
PRIORITY_MAX = 999


class EntriesRecipe:
    """Stores the entries of a queue.

    An entry's key ends in PRIORITY-NUMBER-INDEX, where NUMBER is the revision of the previous put.
    Each put updates the sequence key in the transaction that creates its entries, so the numbers
    are unique and increasing. A put that loses a race reads the new number from the failed
    transaction.

    Keys: NAME/sequence, and NAME/entries/PRIORITY-NUMBER-INDEX with the entry's value.
    """

    def __init__(self, name: Key) -> None:
        self.name = to_bytes(name)
        self.prefix = queue_prefix(name) + b"entries/"
        """The key prefix of the entries."""
        self._sequence = queue_prefix(name) + b"sequence"
        self._seen = 0

    def put(self, value: Key, priority: int = PRIORITY_DEFAULT) -> RecipeGenerator[None]:
        """Adds an entry.

        Args:
            value: Contents of the entry.
            priority: A number from 0 to 999. Entries with lower numbers are taken first.

        Raises:
            ValueError: `priority` is out of range.
            KvError: The request failed. If its `outcome` is `UNKNOWN`, the entry may have been
                added.
        """
        return self.put_all((value,), priority)

    def put_all(
        self, values: Iterable[Key], priority: int = PRIORITY_DEFAULT
    ) -> RecipeGenerator[None]:
        """Adds several entries atomically, in order.

        Args:
            values: Contents of the entries. The server's `--max-txn-ops` limits their number, to
                127 by default.
            priority: A number from 0 to 999. Entries with lower numbers are taken first.

        Raises:
            ValueError: `priority` is out of range.
            KvError: The request failed. If its `outcome` is `UNKNOWN`, the entries may have been
                added.
        """
        if not 0 <= priority <= PRIORITY_MAX:
            raise ValueError(f"priority must be between 0 and {PRIORITY_MAX}, not {priority}")
        contents = [to_bytes(each) for each in values]
        while contents:
            puts = [
                Put(self.prefix + entry_id(priority, self._seen, index), each)
                for index, each in enumerate(contents)
            ]
            txn = (
                Txn()
                .when(ModRevision(self._sequence) == self._seen)
                .then(Put(self._sequence), *puts)
                .otherwise(Get(self._sequence))
            )
            result: TxnResult = yield txn.build()
            if result.succeeded:
                self._seen = result.header.revision
                return
            (last,) = range_results(result, 1)
            self._seen = last.first.mod_revision if last.first else 0

    def first(self) -> Unary[RangeResult]:
        """Returns the request that reads the next entry."""
        return operations.range(self.prefix, prefix=True, limit=1)

    def size(self) -> RecipeGenerator[int]:
        """Returns the number of entries, including any that are locked by a consumer."""
        current: RangeResult = yield operations.range(self.prefix, prefix=True, count_only=True)
        return current.count


def entry_id(priority: int, number: int, index: int) -> bytes:
    """Returns the last segment of an entry's key, which sorts in delivery order."""
    return b"%03d-%016x-%04x" % (priority, number, index)


class QueueRecipe(EntriesRecipe):
    """A queue that deletes each entry as it is taken, for at-most-once delivery.

    Consumers that find it empty join a wait queue, of which only the first watches for entries.
    Later consumers do not overtake waiting ones.

    Keys: those of `EntriesRecipe`, and NAME/line/LEASE for waiting consumers.
    """

    def __init__(
        self, name: Key, clock: Clock, *, ttl: int, lease: HeldLease | None = None
    ) -> None:
        super().__init__(name)
        self._clock = clock
        self._ttl_s = ttl
        self._external_lease = lease
        self._wait_queue = queue_prefix(name) + b"line"

    def get(self, timeout: float | None = None) -> RecipeGenerator[bytes | None]:
        """Removes and returns the next entry, waiting for one if necessary.

        Args:
            timeout: Maximum wait in seconds; 0 to not wait, or None to wait indefinitely.

        Returns:
            The entry's value, or None if the timeout expired.

        Raises:
            KvError: The request failed. If its `outcome` is `UNKNOWN`, an entry may have been
                removed and lost. Use a locking queue if that is not acceptable.
        """
        deadline = deadline_of(self._clock(), timeout)
        if timeout is not None and timeout <= 0:
            return (yield from self._take_first(wait=False))
        try:
            value = yield from within(self._take_unless_others_wait(), Limits(deadline))
            if value is not None:
                return value
            queue_lock = LockRecipe(
                self._wait_queue, self._clock, ttl=self._ttl_s, lease=self._external_lease
            )
            try:
                remaining_s = None if timeout is None else max(deadline - self._clock(), 0.0)
                yield from queue_lock.acquire(remaining_s)
            except LockTimeoutError:
                return None  # no entry was taken, even if the outcome of queuing is unknown
            until = waiting_until(self._clock(), deadline)
            waiting = within(
                self._take_first(wait=True), Limits(until, (LeaseStop(queue_lock.lease),))
            )
            return (yield from ensuring(waiting, lambda: queue_lock.leave_by(deadline)))
        except LockTimeoutError as error:
            if error.outcome is Outcome.UNKNOWN:
                raise
            return None

    def _take_unless_others_wait(self) -> RecipeGenerator[bytes | None]:
        current: RangeResult = yield self.first()
        if current.first is None:
            return None
        no_waiters = CreateRevision(queue_prefix(self._wait_queue), prefix=True) == 0
        return (yield from _take(current.first, no_waiters))

    def _take_first(self, *, wait: bool) -> RecipeGenerator[bytes | None]:
        while True:
            current: RangeResult = yield self.first()
            if current.first is not None:
                value = yield from _take(current.first)
                if value is not None:
                    return value
            elif wait:
                yield WaitChange.under(
                    self.prefix, current.header.revision + 1, (WatchFilter.NO_DELETE,)
                )
            else:
                return None


def _take(entry: KeyValue, *conditions: Compare) -> RecipeGenerator[bytes | None]:
    """Deletes an entry and returns its value, or None if it is gone or a condition fails."""
    txn = (
        Txn().when(ModRevision(entry.key) == entry.mod_revision, conditions).then(Delete(entry.key))
    )
    result: TxnResult = yield txn.build()
    return entry.value if result.succeeded else None


class LockingQueueRecipe(HolderRecipe, EntriesRecipe):
    """A queue that locks each entry while it is processed, for at-least-once delivery.

    The entry stays in the queue, and its consumer creates a lock key attached to a lease. If the
    consumer crashes, the lock expires and the entry becomes available again. `consume` deletes both
    keys, and fails if the lock was lost. Consumers join a wait queue, of which only the first looks
    for unlocked entries.

    Keys: those of `EntriesRecipe`, NAME/line/LEASE, and NAME/held/ENTRY with the identifier.
    """

    kind = "entry of queue"

    def __init__(
        self,
        name: Key,
        clock: Clock,
        *,
        ttl: int,
        lease: HeldLease | None = None,
        identifier: Key = b"",
    ) -> None:
        HolderRecipe.__init__(self, name, clock, ttl=ttl, lease=lease, identifier=identifier)
        EntriesRecipe.__init__(self, name)
        self._wait_queue = queue_prefix(self.name) + b"line"
        self._held = queue_prefix(self.name) + b"held/"
        self._entry: KeyValue | None = None

    def contenders(self) -> RecipeGenerator[tuple[Contender, ...]]:
        """Returns the consumers that hold an entry, followed by those that are waiting."""
        working = yield from contenders(self._held)
        return working + (yield from contenders(queue_prefix(self._wait_queue)))

    def get(self, timeout: float | None = None) -> RecipeGenerator[bytes | None]:
        """Locks the next available entry, waiting for one if necessary.

        Args:
            timeout: Maximum wait in seconds; 0 to not wait, or None to wait indefinitely.

        Returns:
            The entry's value, or None if the timeout expired.

        Raises:
            PreconditionError: This object already holds an entry. Consume or release it first.
            LockCanceledError: `cancel` was called.
            LeaseLostError: The lease was lost while waiting.
        """
        wait = timeout is None or timeout > 0
        try:
            yield from self.enter(
                lambda lease_id: self._take(lease_id, wait=wait), timeout if wait else None
            )
        except LockTimeoutError:
            return None
        return self._entry.value if self._claim is not None and self._entry else None

    def consume(self) -> RecipeGenerator[None]:
        """Acknowledges the locked entry and deletes it from the queue.

        Raises:
            LeaseLostError: The lease was lost, so the entry has returned to the queue.
            KvError: No entry is locked.
        """
        self.check()
        claim, entry = self.claim, self._entry
        assert entry is not None
        txn = (
            Txn()
            .when(self.guard())
            .then(Delete(entry.key), Delete(claim.key))
            .otherwise(Get(entry.key, keys_only=True))
        )
        result: TxnResult = yield txn.build().repeatable()
        consumed = result.succeeded
        if not consumed and not range_results(result, 1)[0].kvs:
            # If the lease is alive, an earlier attempt succeeded and its response was lost.
            lease: LeaseTimes = yield operations.lease_time_to_live(claim.lease_id)
            consumed = lease.ttl_s > 0
        self._entry = None
        self._drop_claim()
        yield from self.end_lease()
        if not consumed:
            raise LeaseLostError(
                f"{self._label}: lease {claim.lease_id:x} was lost, or its lock key was deleted; "
                "the entry has returned to the queue"
            )

    def release(self) -> RecipeGenerator[None]:
        """Unlocks the entry, which keeps its position in the queue. Does nothing if none is
        held."""
        self._entry = None
        return self.leave()

    def _take(self, lease_id: int, *, wait: bool) -> RecipeGenerator[Claim | None]:
        self._entry = None
        queue_entry = yield from claim(self._wait_queue, lease_id, self.identifier, wait=wait)
        if queue_entry is None:
            return None
        while True:
            entry, revision = yield from self._find_free()
            if entry is not None:
                held = yield from self._lock_entry(entry, queue_entry)
                if held is not None:
                    return held
            elif wait:
                # Watch from `entries/` to the end of `held/`, for a new or an unlocked entry.
                end = prefix_end(self._held)
                yield WaitChange(self.prefix, revision + 1, end)
            else:
                return None

    def _find_free(self) -> RecipeGenerator[tuple[KeyValue | None, int]]:
        """Returns the first unlocked entry, and the revision to watch from if there is none.

        The revision is that of the first page, so the watch sees any change between pages.
        """
        start, revision, limit = self.prefix, 0, SCAN_PAGE
        end = prefix_end(self.prefix)
        while True:
            txn = Txn().then(
                Get(start, range_end=end, limit=limit),
                Get(self._held, prefix=True, keys_only=True),
            )
            try:
                result: TxnResult = yield txn.build()
            except KvError as error:
                limit = smaller_page(limit, error)
                continue
            entries, held = range_results(result, 2)
            revision = revision or result.header.revision
            busy = {kv.key.removeprefix(self._held) for kv in held}
            for kv in entries:
                if kv.key.removeprefix(self.prefix) not in busy:
                    return kv, revision
            if not entries.more:
                return None, revision
            if not entries.kvs:
                raise unexpected_response()
            start = entries.kvs[-1].key + b"\0"

    def _lock_entry(self, entry: KeyValue, queue_entry: Claim) -> RecipeGenerator[Claim | None]:
        """Leaves the wait queue and locks the entry. Returns None if it is no longer available."""
        key = self._held + entry.key.removeprefix(self.prefix)
        txn = (
            Txn()
            .when(
                CreateRevision(queue_entry.key) == queue_entry.token,
                CreateRevision(key) == 0,
                ModRevision(entry.key) == entry.mod_revision,
            )
            .then(Put(key, self.identifier, lease=queue_entry.lease_id), Delete(queue_entry.key))
            .otherwise(Get(queue_entry.key))
        )
        self._entry = entry
        result: TxnResult = yield txn.build()
        revision = result.header.revision
        if result.succeeded:
            return Claim(key, revision, queue_entry.lease_id, True, revision)
        self._entry = None
        match result.responses:
            case (RangeResult(kvs=(own,)),) if own.create_revision == queue_entry.token:
                return None
            case _:
                raise LeaseLostError(
                    f"{self._label}: lease {queue_entry.lease_id:x} was lost while waiting"
                )

    def abandon(self, lease_id: int) -> RecipeGenerator[None]:
        yield from self._abandon_key(queue_key(self._wait_queue, lease_id), lease_id)
        if self._entry is not None:
            # The response was lost, so the lock key may have been created.
            key = self._held + self._entry.key.removeprefix(self.prefix)
            yield from self._abandon_key(key, lease_id)
