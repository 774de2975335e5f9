"""Lock, read/write lock, semaphore and election recipes. All are FIFO.

Locks and elections interoperate with `etcdctl lock` and `etcdctl elect`.
"""

from __future__ import annotations

from kvstore import errors as catalogue
from kvstore.client.errors import (
    ElectionError,
    KvError,
    LeaseLostError,
    LockTimeoutError,
    PreconditionError,
)
from kvstore.client.keys import Key
from kvstore.client.recipes.holder import Clock, HolderRecipe
from kvstore.client.recipes.steps import HeldLease, RecipeGenerator, WaitChange
from kvstore.client.recipes.wait_queue import (
    Claim,
    Contender,
    claim,
    contenders,
    create_claim,
    leader,
    proclaim,
    queue_key,
    queue_prefix,
    range_results,
    unexpected_response,
    wait_for_predecessors,
)
from kvstore.client.txn import CreateRevision, Delete, Get, Put, Txn, Value
from kvstore.client.values import KeyValue, RangeResult, TxnResult, WatchFilter

__all__ = (
    "ExclusiveRecipe",
    "LeadershipRecipe",
    "LockRecipe",
    "ReadLockRecipe",
    "SemaphoreRecipe",
    "WriteLockRecipe",
    "current_leader",
)


class ExclusiveRecipe(HolderRecipe):
    """Base class for recipes that are acquired and released. Subclasses implement `_take`."""

    def acquire(self, timeout: float | None = None) -> RecipeGenerator[None]:
        """Waits until the lock is acquired. Raises LockTimeoutError after `timeout` seconds."""
        yield from self.enter(lambda lease_id: self._take(lease_id, wait=True), timeout)

    def try_acquire(self) -> RecipeGenerator[bool]:
        """Acquires the lock if that is possible without waiting, and returns whether it did."""
        return self.enter(lambda lease_id: self._take(lease_id, wait=False), None)

    def release(self) -> RecipeGenerator[None]:
        """Releases the lock. Does nothing if it is not held."""
        return self.leave()

    def _take(self, lease_id: int, *, wait: bool) -> RecipeGenerator[Claim | None]:
        """Acquires a claim for the lease. Returns None if it would block and `wait` is false."""
        raise AssertionError(f"{type(self).__name__} must override this method")


class LockRecipe(ExclusiveRecipe):
    """A mutual exclusion lock. Its keys are NAME/LEASE, with the identifier as the value."""

    kind = "lock"

    def _take(self, lease_id: int, *, wait: bool) -> RecipeGenerator[Claim | None]:
        return (yield from claim(self.name, lease_id, self.identifier, wait=wait))


class _SideRecipe(ExclusiveRecipe):
    """One side of a read/write lock. Requests are served in FIFO order, so none starves.

    A reader waits for all earlier writers, and a writer for all earlier readers and writers. A
    reader that is queued behind a writer therefore waits even while other readers hold the lock.

    Keys: NAME/read/LEASE and NAME/write/LEASE, with the identifier as the value.
    """

    side = b""
    behind = b""
    """The prefix, relative to NAME/, of the keys that this side waits for."""

    def own_key(self, lease_id: int) -> bytes:
        return queue_prefix(self.name) + b"%s/%x" % (self.side, lease_id)

    def _take(self, lease_id: int, *, wait: bool) -> RecipeGenerator[Claim | None]:
        wait_prefix = queue_prefix(self.name) + self.behind
        entry = yield from create_claim(
            self.own_key(lease_id), wait_prefix, lease_id, self.identifier
        )
        if entry.owned:
            return entry
        return (yield from wait_for_predecessors(wait_prefix, entry)) if wait else None


class ReadLockRecipe(_SideRecipe):
    """The shared side of a read/write lock."""

    kind = "read lock"
    side, behind = b"read", b"write/"


class WriteLockRecipe(_SideRecipe):
    """The exclusive side of a read/write lock."""

    kind = "write lock"
    side, behind = b"write", b""


class SemaphoreRecipe(ExclusiveRecipe):
    """A counting semaphore that admits holders in FIFO order.

    Clients join a wait queue. The first in the queue watches the holders, and each of the others
    waits for its predecessor. One transaction moves a client from the queue to the holders. Because
    only the first in the queue can add a holder, it can safely count the holders beforehand.

    The first client stores the limit. A client with a different limit is rejected while the
    semaphore is in use.

    Keys: NAME/limit, and NAME/line/LEASE and NAME/holders/LEASE with the identifier as the value.
    """

    kind = "semaphore"

    def __init__(
        self,
        name: Key,
        clock: Clock,
        *,
        max_leases: int,
        ttl: int,
        lease: HeldLease | None = None,
        identifier: Key = b"",
    ) -> None:
        super().__init__(name, clock, ttl=ttl, lease=lease, identifier=identifier)
        if max_leases < 1:
            raise ValueError(f"{self._label}: max_leases must be at least 1, not {max_leases}")
        self.max_leases = max_leases
        self._limit = queue_prefix(self.name) + b"limit"
        self._wait_queue = queue_prefix(self.name) + b"line"
        self._holders = queue_prefix(self.name) + b"holders"
        self._acquiring_slot = False

    def holders(self) -> RecipeGenerator[tuple[Contender, ...]]:
        """Returns the current holders, in order of acquisition."""
        return contenders(queue_prefix(self._holders))

    def contenders(self) -> RecipeGenerator[tuple[Contender, ...]]:
        """Returns the holders, followed by the waiters."""
        holders = yield from self.holders()
        return holders + (yield from contenders(queue_prefix(self._wait_queue)))

    def _take(self, lease_id: int, *, wait: bool) -> RecipeGenerator[Claim | None]:
        self._acquiring_slot = False
        yield from self._check_limit()
        entry = yield from claim(self._wait_queue, lease_id, self.identifier, wait=wait)
        if entry is None:
            return None
        while True:
            revision = yield from self._revision_if_full(lease_id)
            if revision == 0:
                return (yield from self._acquire_slot(entry))
            if not wait:
                return None
            try:
                yield WaitChange.under(
                    queue_prefix(self._holders), revision + 1, (WatchFilter.NO_PUT,)
                )
            except LockTimeoutError as error:
                raise LockTimeoutError(
                    f"all {self.max_leases} slots are taken", outcome=error.outcome
                ) from error

    def _check_limit(self) -> RecipeGenerator[None]:
        """Stores the limit. Raises PreconditionError if the semaphore is in use with another."""
        limit = b"%d" % self.max_leases
        unused = (
            CreateRevision(queue_prefix(self._wait_queue), prefix=True) == 0,
            CreateRevision(queue_prefix(self._holders), prefix=True) == 0,
        )
        replace = Txn().when(unused).then(Put(self._limit, limit)).otherwise(Get(self._limit))
        txn = Txn().when(Value(self._limit) == limit).otherwise(replace)
        result: TxnResult = yield txn.build().repeatable()
        match result.responses:
            case () if result.succeeded:
                return
            case (TxnResult(succeeded=True),):
                return
            case (TxnResult(responses=(RangeResult() as stored,)),):
                raise self._limit_mismatch(stored)
            case _:
                raise unexpected_response()

    def _limit_mismatch(self, stored: RangeResult) -> KvError:
        value = stored.first.value.decode(errors="backslashreplace") if stored.first else "none"
        return PreconditionError(
            f"{self._label} is in use with max_leases {value}, not {self.max_leases}; all clients "
            "must use the same value"
        )

    def _revision_if_full(self, lease_id: int) -> RecipeGenerator[int]:
        """Returns 0 if a slot is free, otherwise the revision at which all slots were taken.

        The limit cannot change while this client's entry is in the queue, so the result stays
        valid.
        """
        txn = Txn().then(Get(self._limit), Get(queue_prefix(self._holders), prefix=True))
        result: TxnResult = yield txn.build()
        limit, holders = range_results(result, 2)
        if limit.first is None or limit.first.value != b"%d" % self.max_leases:
            raise self._limit_mismatch(limit)
        if any(kv.key == queue_key(self._holders, lease_id) for kv in holders):
            raise PreconditionError(
                f"{self._label}: lease {lease_id:x} already holds a slot; use a separate lease for "
                "each slot"
            )
        return result.header.revision if len(holders) >= self.max_leases else 0

    def _acquire_slot(self, entry: Claim) -> RecipeGenerator[Claim]:
        key = queue_key(self._holders, entry.lease_id)
        txn = (
            Txn()
            .when(CreateRevision(entry.key) == entry.token)
            .then(Put(key, self.identifier, lease=entry.lease_id), Delete(entry.key))
        )
        self._acquiring_slot = True
        result: TxnResult = yield txn.build()
        if not result.succeeded:
            raise LeaseLostError(f"{self._label}: lease {entry.lease_id:x} was lost while waiting")
        revision = result.header.revision
        return Claim(key, revision, entry.lease_id, True, revision)

    def abandon(self, lease_id: int) -> RecipeGenerator[None]:
        yield from self._abandon_key(queue_key(self._wait_queue, lease_id), lease_id)
        if self._acquiring_slot:
            # The response was lost, so the holder key may have been created.
            yield from self._abandon_key(queue_key(self._holders, lease_id), lease_id)


class LeadershipRecipe(LockRecipe):
    """An election candidate or leader. Its key is NAME/LEASE, with the proclaimed value."""

    kind = "leadership"

    def proclaim(self, value: Key) -> RecipeGenerator[int]:
        """Updates the leader's value without a new election.

        Args:
            value: The new value, which observers receive.

        Returns:
            The revision of the update.

        Raises:
            LeaseLostError: The lease has expired or been revoked.
            ElectionError: The leader's key no longer exists.
        """
        self.check()
        return (yield from proclaim(self.claim, value))

    def resign(self) -> RecipeGenerator[None]:
        """Gives up leadership, so that the next candidate leads. Does nothing if not the leader."""
        return self.leave()


def current_leader(name: Key) -> RecipeGenerator[KeyValue]:
    """Returns the leader's key-value pair. Raises ElectionError if there is no leader."""
    result: RangeResult = yield leader(name)
    if result.first is None:
        raise ElectionError(catalogue.ELECTION_NO_LEADER.message)
    return result.first
