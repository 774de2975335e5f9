"""Barrier and double barrier recipes."""

from __future__ import annotations

from uuid import uuid4

from kvstore.client import operations
from kvstore.client.errors import LeaseLostError, LockTimeoutError
from kvstore.client.keys import Key, to_bytes
from kvstore.client.recipes.holder import Clock, HolderRecipe
from kvstore.client.recipes.steps import (
    HeldLease,
    LeaseStop,
    Limits,
    RecipeGenerator,
    WaitChange,
    WaitDeleted,
    deadline_of,
    ensuring,
    waiting_until,
    within,
)
from kvstore.client.recipes.wait_queue import (
    Claim,
    Contender,
    contenders,
    queue_key,
    queue_prefix,
    range_results,
    resign,
    unexpected_response,
)
from kvstore.client.txn import CreateRevision, Delete, Get, Put, Txn
from kvstore.client.values import (
    RangeResult,
    SortOrder,
    SortTarget,
    TxnResult,
    WatchFilter,
)

__all__ = ("BarrierRecipe", "DoubleBarrierRecipe")


class BarrierRecipe:
    """Blocks all waiters while the key NAME exists. The key has no lease."""

    def __init__(self, name: Key, clock: Clock) -> None:
        self.name = to_bytes(name)
        self._clock = clock

    def create(self) -> RecipeGenerator[bool]:
        """Creates the barrier.

        Returns:
            False if the barrier already exists.
        """
        marker = uuid4().bytes  # identifies this write if the first response is lost
        txn = (
            Txn()
            .when(CreateRevision(self.name) == 0)
            .then(Put(self.name, marker))
            .otherwise(Get(self.name))
        )
        result: TxnResult = yield txn.build().repeatable()
        match result.responses:
            case (RangeResult(kvs=(existing,)),):
                return existing.value == marker
            case _:
                return result.succeeded

    def remove(self) -> RecipeGenerator[bool]:
        """Removes the barrier, which releases all waiters.

        Returns:
            False if the barrier did not exist.
        """
        current: RangeResult = yield operations.range(self.name)
        if current.first is None:
            return False
        # The comparison keeps a delayed attempt from removing a later barrier.
        is_same = CreateRevision(self.name) == current.first.create_revision
        result: TxnResult = yield Txn().when(is_same).then(Delete(self.name)).build().repeatable()
        return result.succeeded

    def wait(self, timeout: float | None = None) -> RecipeGenerator[bool]:
        """Waits until the barrier does not exist.

        Args:
            timeout: Maximum wait in seconds, or None to wait indefinitely.

        Returns:
            False if the timeout expired first.
        """
        limits = Limits(deadline_of(self._clock(), timeout))
        try:
            yield from within(self._wait(), limits)
        except LockTimeoutError:
            return False
        return True

    def _wait(self) -> RecipeGenerator[None]:
        while True:
            current: RangeResult = yield operations.range(self.name)
            if current.first is None:
                return
            yield WaitDeleted(self.name, current.header.revision + 1)


class DoubleBarrierRecipe(HolderRecipe):
    """Lets a fixed number of participants enter together and leave together.

    The key `ready` is created once enough participants have arrived, and its create revision
    identifies the round. Later arrivals wait until the round is over. The last participant to leave
    deletes `ready` with its own key. If it crashes, the next arrival finds `ready` without
    participants and deletes it.

    Keys: NAME/ready, and NAME/inside/LEASE with the identifier as its value.
    """

    kind = "double barrier"

    def __init__(
        self,
        name: Key,
        clock: Clock,
        *,
        count: int,
        ttl: int,
        lease: HeldLease | None = None,
        identifier: Key = b"",
    ) -> None:
        super().__init__(name, clock, ttl=ttl, lease=lease, identifier=identifier)
        if count < 1:
            raise ValueError(f"{self._label}: count must be at least 1, not {count}")
        self.count = count
        self._ready = queue_prefix(self.name) + b"ready"
        self._inside = queue_prefix(self.name) + b"inside"
        self._round = 0

    def own_key(self, lease_id: int) -> bytes:
        return queue_key(self._inside, lease_id)

    def contenders(self) -> RecipeGenerator[tuple[Contender, ...]]:
        """Returns the participants that have entered or are waiting to enter."""
        return contenders(queue_prefix(self._inside))

    def begin(self, timeout: float | None = None) -> RecipeGenerator[None]:
        """Waits until `count` participants have arrived.

        Args:
            timeout: Maximum wait in seconds, or None to wait indefinitely.

        Raises:
            LockTimeoutError: The timeout expired.
            LockCanceledError: `cancel` was called.
            LeaseLostError: The lease was lost while waiting.
        """
        yield from self.enter(self._take, timeout)

    def end(self, timeout: float | None = None) -> RecipeGenerator[None]:
        """Waits until all participants of this round are leaving.

        This participant leaves the round even if the wait fails.

        Args:
            timeout: Maximum wait in seconds, or None to wait indefinitely.

        Raises:
            LockTimeoutError: The timeout expired.
            LockCanceledError: `cancel` was called.
            LeaseLostError: The lease was lost.
        """
        self.check()
        self._canceled.reset()
        deadline = deadline_of(self._clock(), timeout)
        stops = (LeaseStop(self.lease), self._canceled)
        limits = Limits(waiting_until(self._clock(), deadline), stops)
        try:
            yield from ensuring(
                within(self._wait_for_exit(), limits), lambda: self.leave_by(deadline)
            )
        except LockTimeoutError as error:
            raise LockTimeoutError(
                f"{self._label}: other participants did not leave within {timeout:g} s",
                outcome=error.outcome,
            ) from error

    # Entering.

    def _take(self, lease_id: int) -> RecipeGenerator[Claim]:
        key = self.own_key(lease_id)
        claim = yield from self._register_participant(key, lease_id)
        while True:
            txn = Txn().then(
                Get(self._ready), Get(key), Get(queue_prefix(self._inside), prefix=True)
            )
            result: TxnResult = yield txn.build()
            ready, own, inside = range_results(result, 3)
            if own.first is None or own.first.create_revision != claim.token:
                raise LeaseLostError(f"{self._label}: lease {lease_id:x} was lost while waiting")
            if ready.first is not None:
                self._round = ready.first.create_revision
                return claim
            if len(inside) >= self.count:
                yield from self._start_round(claim)
                continue
            try:
                yield WaitChange(
                    self._ready, result.header.revision + 1, filters=(WatchFilter.NO_DELETE,)
                )
            except LockTimeoutError as error:
                raise LockTimeoutError(
                    f"{len(inside)} of {self.count} participants have arrived",
                    outcome=error.outcome,
                ) from error

    def _register_participant(self, key: bytes, lease_id: int) -> RecipeGenerator[Claim]:
        """Creates this participant's key, first waiting for any running round to finish."""
        inside = queue_prefix(self._inside)
        oldest = Get(
            inside,
            prefix=True,
            sort_target=SortTarget.CREATE,
            sort_order=SortOrder.ASCEND,
            limit=1,
        )
        put = Txn().when(CreateRevision(key) == 0).then(Put(key, self.identifier, lease=lease_id))
        stale = Txn().when(CreateRevision(inside, prefix=True) == 0).then(Delete(self._ready))
        txn = (
            Txn()
            .when(CreateRevision(self._ready) == 0)
            .then(put, Get(key))
            .otherwise(oldest, stale)
        )
        while True:
            result: TxnResult = yield txn.build().repeatable()
            match result.responses:
                case (TxnResult(), RangeResult(kvs=(own,))) if result.succeeded:
                    revision = result.header.revision
                    return Claim(key, own.create_revision, lease_id, False, revision)
                case (RangeResult() as first, TxnResult()) if not result.succeeded:
                    if first.first is not None:
                        yield WaitDeleted(first.first.key, result.header.revision + 1)
                case _:
                    raise unexpected_response()

    def _start_round(self, claim: Claim) -> RecipeGenerator[None]:
        """Starts the round, unless it has already started or this participant's key is gone."""
        txn = (
            Txn()
            .when(CreateRevision(self._ready) == 0, CreateRevision(claim.key) == claim.token)
            .then(Put(self._ready, b"%d" % self.count))
        )
        yield txn.build().repeatable()

    # Leaving. The oldest participant leaves last, so that it can delete `ready`.

    def _wait_for_exit(self) -> RecipeGenerator[None]:
        claim = self.claim
        while True:
            current: RangeResult = yield operations.range(
                queue_prefix(self._inside),
                prefix=True,
                sort_target=SortTarget.CREATE,
                sort_order=SortOrder.ASCEND,
                max_create_revision=self._round,
            )
            keys = [kv.key for kv in current]
            revision = current.header.revision + 1
            if not keys:
                return
            if keys == [claim.key]:
                yield from self._finish_round(claim)
                return
            if keys[0] == claim.key:
                yield WaitDeleted(keys[-1], revision)
            elif claim.key in keys:
                yield from resign(claim)
            else:
                yield WaitDeleted(keys[0], revision)

    def _finish_round(self, claim: Claim) -> RecipeGenerator[None]:
        remove = Txn().when(CreateRevision(self._ready) == self._round).then(Delete(self._ready))
        txn = Txn().when(CreateRevision(claim.key) == claim.token).then(Delete(claim.key), remove)
        yield txn.build().repeatable()
