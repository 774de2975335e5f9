"""Base class for recipes that hold a key attached to a lease.

A holder either grants its own lease on entry and revokes it on exit, or uses the caller's lease and
only creates and deletes keys. If entry fails, it removes its key. If that also fails, the key is
deleted when the lease expires.
"""

from __future__ import annotations

import logging
import re
import shlex
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from kvstore.client import operations
from kvstore.client.errors import (
    ClientClosedError,
    KvError,
    LeaseLostError,
    LockCanceledError,
    LockTimeoutError,
    PermissionDeniedError,
    PreconditionError,
)
from kvstore.client.keys import Key, to_bytes
from kvstore.client.recipes.steps import (
    Bounded,
    Grant,
    HeldLease,
    LeaseStop,
    Limits,
    RecipeGenerator,
    Revoke,
    RunInBackground,
    Sleep,
    Wakeup,
    deadline_of,
    waiting_until,
    within,
)
from kvstore.client.recipes.wait_queue import (
    Claim,
    Contender,
    contenders,
    create_claim,
    queue_key,
    queue_prefix,
    resign,
)
from kvstore.client.retry import backoff_s
from kvstore.client.transport.forks import reset_in_child
from kvstore.client.txn import Compare, CreateRevision
from kvstore.client.values import RangeResult

__all__ = ("Clock", "HolderBase", "HolderRecipe")

logger = logging.getLogger("kvstore.client")

Clock = Callable[[], float]
"""Returns the client's current time in seconds."""


class _CleanupFinishedError(KvError):
    """Signals that a background cleanup has finished."""


type _Delete = Callable[[], RecipeGenerator[None]]
"""A function that deletes a holder's keys."""


def _sleep_until(until: float, lease: HeldLease) -> RecipeGenerator[None]:
    """Sleeps until the time `until`. Raises LeaseLostError if the lease is lost first."""
    with suppress(LockTimeoutError):
        yield Bounded(Sleep(), Limits(until, (LeaseStop(lease),)))


def _wait_for_cleanup(finished: Wakeup, limits: Limits) -> RecipeGenerator[None]:
    with suppress(_CleanupFinishedError):
        yield Bounded(Sleep(), limits.joined(Limits(stops=(finished,))))


class HolderRecipe:
    """Holds a key attached to a lease. Subclasses define how the key is acquired."""

    kind = "place"
    """The name of the recipe in error messages."""

    def __init__(
        self,
        name: Key,
        clock: Clock,
        *,
        ttl: int,
        lease: HeldLease | None = None,
        identifier: Key = b"",
    ) -> None:
        self.name = to_bytes(name)
        self.identifier = to_bytes(identifier)
        self._clock = clock
        self._ttl_s = ttl
        self._external_lease = lease
        self._lease: HeldLease | None = None
        self._claim: Claim | None = None
        self._enter_lock = reset_in_child(threading.Lock())
        self._canceled = Wakeup(
            lambda: LockCanceledError(f"{self._label}: cancel() was called while waiting")
        )

    # Local state.

    @property
    def _label(self) -> str:
        return f"{self.kind} {self.name.decode(errors='backslashreplace')!r}"

    @property
    def claim(self) -> Claim:
        """The current claim. Raises KvError if nothing is held."""
        if self._claim is None:
            raise KvError(f"{self._label} is not held by this object")
        return self._claim

    @property
    def lease(self) -> HeldLease:
        """The lease of the current claim. Raises KvError if nothing is held."""
        assert self.claim is not None
        assert self._lease is not None
        return self._lease

    @property
    def lost(self) -> bool:
        """Whether the lease has expired or been revoked, so that another client may be the
        holder."""
        return self._claim is not None and self._lease is not None and self._lease.lost

    @property
    def held(self) -> bool:
        return self._claim is not None and not self.lost

    def guard(self) -> list[Compare]:
        """Returns transaction conditions that are true only while the claim is held."""
        return [CreateRevision(self.claim.key) == self.claim.token]

    def check(self) -> None:
        """Raises LeaseLostError if the lease is lost, or KvError if nothing is held."""
        if self.lost:
            raise LeaseLostError(
                f"{self._label}: lease {self.lease.id:x} was lost; another client may be the "
                "holder now"
            )
        assert self.claim is not None

    def cancel(self) -> None:
        """Interrupts a wait in another thread or task, which then raises LockCanceledError."""
        self._canceled.trigger()

    # Generators.

    def contenders(self) -> RecipeGenerator[tuple[Contender, ...]]:
        """Returns all holders and waiters, in order of arrival."""
        return contenders(queue_prefix(self.name))

    def enter(
        self, take: Callable[[int], RecipeGenerator[Claim | None]], timeout: float | None
    ) -> RecipeGenerator[bool]:
        """Acquires a claim by running `take(lease_id)`. Returns False if that returns None.

        Raises LockTimeoutError after `timeout` seconds, LeaseLostError or LockCanceledError.
        """
        if not self._enter_lock.acquire(blocking=False):
            raise PreconditionError(
                f"{self._label} is already being acquired through this object; use a separate "
                "object in each thread or task"
            )
        try:
            if self.held:
                raise PreconditionError(
                    f"{self._label} is already held by this object (token {self.claim.token}) and "
                    "is not reentrant; release it first, or use another object"
                )
            self._claim = None
            self._canceled.reset()
            return (yield from self._enter(take, timeout))
        except LockTimeoutError as error:
            raise LockTimeoutError(
                f"{self._label} was not acquired within {timeout:g} s: {error.message}",
                outcome=error.outcome,
            ) from error
        finally:
            self._enter_lock.release()

    def _enter(
        self, take: Callable[[int], RecipeGenerator[Claim | None]], timeout: float | None
    ) -> RecipeGenerator[bool]:
        deadline = deadline_of(self._clock(), timeout)
        limits = Limits(waiting_until(self._clock(), deadline), (self._canceled,))
        lease: HeldLease = self._external_lease or (yield Bounded(Grant(self._ttl_s), limits))
        if lease.id == 0:
            raise ValueError(f"{self._label}: the lease has not been granted yet; await it first")
        while pending := list(lease._cleanups):
            yield from _wait_for_cleanup(pending[0], limits)
        self._lease = lease
        limits = replace(limits, stops=(LeaseStop(lease), *limits.stops))
        try:
            self._claim = yield from within(take(lease.id), limits)
        except GeneratorExit:
            raise
        except BaseException as error:
            if isinstance(error, PermissionDeniedError):
                error.detail = _denial_for_all_entries(error.detail, self.name)
            yield from self._clean_up(lease, lambda: self.abandon(lease.id), deadline)
            raise
        if self._claim is None:
            yield from self._clean_up(lease, lambda: self.abandon(lease.id), deadline)
            return False
        lease._held_keys.add((self._claim.key, self._claim.token))
        return True

    def _drop_claim(self) -> Claim | None:
        """Marks this object as not holding anything, and returns its previous claim."""
        claim, self._claim = self._claim, None
        if claim is not None and self._lease is not None:
            self._lease._held_keys.discard((claim.key, claim.token))
        return claim

    def own_key(self, lease_id: int) -> bytes:
        """Returns the key of the holder that uses this lease."""
        return queue_key(self.name, lease_id)

    def take_own_key(self, lease_id: int) -> RecipeGenerator[Claim]:
        """Creates the holder's key without waiting for other holders."""
        key = self.own_key(lease_id)
        return (yield from create_claim(key, key, lease_id, self.identifier))

    def abandon(self, lease_id: int) -> RecipeGenerator[None]:
        """Deletes any keys that a failed `enter` left on a lease that the caller supplied."""
        return self._abandon_key(self.own_key(lease_id), lease_id)

    def _abandon_key(self, key: bytes, lease_id: int) -> RecipeGenerator[None]:
        """Deletes `key` if it is attached to the lease and no other object holds it.

        The delete compares the create revision, because a stalled member may apply it after the
        next `enter` has created the key again.
        """
        assert self._lease is not None
        current: RangeResult = yield operations.range(key)
        for kv in current:
            if kv.lease == lease_id and (key, kv.create_revision) not in self._lease._held_keys:
                yield from resign(Claim(key, kv.create_revision, lease_id, False, 0))

    def _clean_up(
        self, lease: HeldLease, delete: _Delete, deadline: float
    ) -> RecipeGenerator[None]:
        """Cleans up, continuing in the background if that does not finish by `deadline`."""
        try:
            yield from within(self._release_keys(lease, delete), Limits(deadline))
        except GeneratorExit:
            raise
        except BaseException as error:
            # The deadline has passed, the cluster is unreachable, or the caller was canceled.
            yield self._release_in_background(lease, delete)
            if not isinstance(error, KvError):
                raise

    def _release_keys(self, lease: HeldLease, delete: _Delete) -> RecipeGenerator[None]:
        if self._external_lease is None:
            yield Revoke(lease)
        else:
            yield from delete()

    def _release_in_background(self, lease: HeldLease, delete: _Delete) -> RunInBackground:
        finished = Wakeup(lambda: _CleanupFinishedError("cleanup has finished"))
        lease._cleanups.append(finished)

        def on_done() -> None:
            lease._cleanups.remove(finished)
            finished.trigger()

        return RunInBackground(self._release_with_retries(lease, delete, on_done))

    def _release_with_retries(
        self, lease: HeldLease, delete: _Delete, on_done: Callable[[], None]
    ) -> RecipeGenerator[None]:
        """Runs the cleanup, retrying until it succeeds if the caller supplied the lease.

        The recipe's own lease expires on its own. The caller's lease stays alive, so its key would
        block all other clients indefinitely.
        """
        attempts = 0
        try:
            while True:
                try:
                    yield from self._release_keys(lease, delete)
                    return
                except KvError as error:
                    if self._external_lease is None or not error.retryable:
                        raise
                attempts += 1
                yield from _sleep_until(self._clock() + backoff_s(attempts, lambda: 0.5), lease)
        except LeaseLostError:
            pass  # the key was deleted with the lease
        except KvError as error:
            logger.warning("%s: failed to leave the wait queue: %s", self._label, error)
        finally:
            on_done()

    def end_lease(self) -> RecipeGenerator[None]:
        """Revokes the recipe's own lease after its keys are gone. Failures are only logged."""
        if self._external_lease is None and self._lease is not None:
            try:
                yield Revoke(self._lease)
            except KvError as error:
                logger.warning("%s: failed to revoke the lease: %s", self._label, error)

    def leave_by(self, deadline: float) -> RecipeGenerator[None]:
        """Like `leave`, but continues in the background if it does not finish by `deadline`."""
        claim = self._drop_claim()
        if claim is not None:
            assert self._lease is not None
            yield from self._clean_up(self._lease, lambda: self.depart(claim), deadline)

    def leave(self) -> RecipeGenerator[None]:
        """Releases the claim, if there is one.

        If that fails for a lease that the caller supplied, it is retried in the background.
        """
        claim = self._drop_claim()
        if claim is None:
            return
        assert self._lease is not None
        try:
            yield from self._release_keys(self._lease, lambda: self.depart(claim))
        except GeneratorExit, ClientClosedError:
            raise
        except BaseException:
            if self._external_lease is not None:
                yield self._release_in_background(self._lease, lambda: self.depart(claim))
            raise

    def depart(self, claim: Claim) -> RecipeGenerator[None]:
        """Deletes the keys of `claim` from a lease that the caller supplied."""
        return resign(claim)


class HolderBase[H: HolderRecipe]:
    """The methods of a lock or other holder that send no requests, shared by both clients."""

    _recipe: H

    @property
    def key(self) -> bytes:
        """The key that represents this holder. Raises `KvError` if nothing is held."""
        return self._recipe.claim.key

    @property
    def fencing_token(self) -> int:
        """The create revision of `key`, which is larger for every later holder."""
        return self._recipe.claim.token

    @property
    def token(self) -> int:
        """An alias of `fencing_token`."""
        return self._recipe.claim.token

    @property
    def lost(self) -> bool:
        """Whether the lease has expired or been revoked, so that another client may be the
        holder."""
        return self._recipe.lost

    @property
    def held(self) -> bool:
        """Whether this object is the holder and its lease has not been lost."""
        return self._recipe.held

    def guard(self) -> list[Compare]:
        """Returns conditions for `Txn.when` that are true only while this object is the holder.

        Raises:
            KvError: Nothing is held.
        """
        return self._recipe.guard()

    def check(self) -> None:
        """Checks locally that this object is still the holder.

        No request is sent. Only a transaction that uses `guard()` gives a guarantee.

        Raises:
            LeaseLostError: The lease has expired or been revoked.
            KvError: Nothing is held.
        """
        self._recipe.check()

    def cancel(self) -> None:
        """Interrupts a wait in another thread or task, which then raises `LockCanceledError`."""
        self._recipe.cancel()


def _denial_for_all_entries(detail: str, name: Key) -> str:
    """Replaces the remedy for one entry's key, which would not help the next attempt, with that for
    all keys of a recipe."""
    match = re.fullmatch(
        r"(.* lacks) \w+ permission on the key .*; (.* grant-permission \S+) .*`", detail
    )
    prefix = shlex.quote(queue_prefix(name).decode(errors="surrogateescape"))
    if match is None or not prefix.isprintable():
        return detail
    missing = f"read and write permission on the prefix {prefix}"
    return f"{match[1]} {missing}; {match[2]} readwrite {prefix} --prefix`"
