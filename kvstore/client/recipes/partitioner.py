"""Partitioner recipe: divides items among live members, with one owner per item at a time.

Every member computes the same assignment from the member list, but owns an item only once it has
created the item's owner key. When the membership changes, items move in two phases. The current
owner sees the state RELEASE, stops working on the reassigned items and releases them; the new owner
waits until then. Other items remain owned throughout. An item returned by `acquire` is never
released automatically, because only the application knows when work on it has stopped.

The client watches the member list and passes it to `see`.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from enum import Enum
from hashlib import blake2b

from kvstore.client import operations
from kvstore.client.errors import KvError, LeaseLostError, LockTimeoutError
from kvstore.client.keys import Key, to_bytes
from kvstore.client.recipes.holder import Clock, HolderBase, HolderRecipe
from kvstore.client.recipes.steps import (
    Bounded,
    HeldLease,
    LeaseStop,
    Limits,
    RecipeGenerator,
    Sleep,
    WaitDeleted,
    Wakeup,
    deadline_of,
    within,
)
from kvstore.client.recipes.wait_queue import (
    Claim,
    Contender,
    contenders,
    queue_key,
    queue_prefix,
    unexpected_response,
)
from kvstore.client.transport.forks import reset_in_child
from kvstore.client.txn import Compare, CreateRevision, Delete, Get, Put, Txn
from kvstore.client.values import KeyValue, RangeResult, TxnResult

__all__ = ("Division", "PartitionState", "PartitionerBase", "PartitionerRecipe", "divide")

type Division = Callable[[Collection[bytes], Collection[bytes]], Mapping[bytes, frozenset[bytes]]]
"""Maps items and members to each member's items. Must be deterministic and order-independent."""


def divide(items: Collection[bytes], members: Collection[bytes]) -> dict[bytes, frozenset[bytes]]:
    """Assigns items to members evenly, using rendezvous hashing.

    Each (item, member) pair is scored by a hash, and pairs are assigned in score order until every
    member has its share. Members reach the same result without communicating, and a membership
    change moves little more than one member's share. The cost is proportional to items times
    members: tens of milliseconds for 1,000 items and 10 members.

    Args:
        items: The items to assign.
        members: The keys of the members.

    Returns:
        The items of each member. Their numbers differ by at most one.
    """
    shares: dict[bytes, set[bytes]] = {each: set() for each in members}
    if not shares:
        return {}
    unique_items = set(items)
    base_size, extras = divmod(len(unique_items), len(shares))
    assigned: set[bytes] = set()
    for _, item, member in sorted(_pairs(unique_items, shares)):
        share = shares[member]
        if item in assigned or len(share) > base_size or (len(share) == base_size and extras == 0):
            continue
        extras -= len(share) == base_size
        share.add(item)
        assigned.add(item)
    return {member: frozenset(share) for member, share in shares.items()}


def _pairs(
    items: Collection[bytes], members: Collection[bytes]
) -> Iterator[tuple[bytes, bytes, bytes]]:
    """Yields (score, item, member) for every pair."""
    for member in members:
        # Start with a fixed-size digest, so that the boundary between member and item is
        # unambiguous.
        seed = blake2b(blake2b(member).digest(), digest_size=8)
        for item in items:
            score = seed.copy()
            score.update(item)
            yield score.digest(), item, member


_BATCH = 50
"""Items per transaction. Servers allow 128 operations by default."""


class PartitionState(Enum):
    """The state of a partitioner, which determines what the application must do next."""

    ALLOCATING = "allocating"
    """Call `acquire` to wait for this member's items."""
    ACQUIRED = "acquired"
    """Work on the owned items."""
    RELEASE = "release"
    """The membership changed: stop working, then call `release` and `acquire`."""
    FAILED = "failed"
    """Not joined, or the lease and all items were lost: stop working and call `join`."""


class _MembersChangedError(KvError):
    """Interrupts a wait when the assignment changes."""


class PartitionerRecipe(HolderRecipe):
    """One member of a partitioned group.

    Keys: NAME/members/LEASE and NAME/owners/ITEM, with the identifier as the value.
    """

    kind = "partitioner"

    def __init__(
        self,
        name: Key,
        clock: Clock,
        *,
        items: Iterable[Key],
        ttl: int,
        lease: HeldLease | None = None,
        identifier: Key = b"",
        division: Division = divide,
    ) -> None:
        super().__init__(name, clock, ttl=ttl, lease=lease, identifier=identifier)
        self.items = frozenset(map(to_bytes, items))
        self.members_name = queue_prefix(self.name) + b"members"
        self._owners = queue_prefix(self.name) + b"owners/"
        self._divide = division
        self._tokens: dict[bytes, int] = {}
        self._returned: frozenset[bytes] = frozenset()
        """Items that the caller may be working on."""
        self._releasing: dict[bytes, int] = {}
        """Released items whose owner keys may not have been deleted yet."""
        self._target: frozenset[bytes] = frozenset()
        self._member_keys: frozenset[bytes] = frozenset()
        """The member keys from which the current assignment was computed."""
        self._revision = 0
        """The revision of the latest member list."""
        self._acquired = False
        self._members_lock = reset_in_child(threading.Lock())
        self._changed = Wakeup(lambda: _MembersChangedError("the membership has changed"))

    # Local state.

    @property
    def state(self) -> PartitionState:
        """The current state, which determines the method to call next."""
        if self._claim is None or self.lost:
            return PartitionState.FAILED
        if not self._acquired:
            return PartitionState.ALLOCATING
        if self._target != self._tokens.keys():
            return PartitionState.RELEASE
        return PartitionState.ACQUIRED

    @property
    def owned(self) -> frozenset[bytes]:
        """The items that this member owns; empty once the lease is lost."""
        return frozenset() if self.lost else frozenset(self._tokens)

    @property
    def leaving(self) -> frozenset[bytes]:
        """The owned items that have been reassigned and should be released."""
        return self.owned - self._target

    def item_token(self, item: Key) -> int:
        """Returns the fencing token of an owned item, which is larger for every later owner."""
        token = self._tokens.get(to_bytes(item))
        if token is None:
            raise KvError(f"{self._label}: item {item!r} is not owned by this member")
        return token

    def item_guard(self, item: Key) -> list[Compare]:
        """Returns transaction conditions that are true only while this member owns the item."""
        return [CreateRevision(self._owners + to_bytes(item)) == self.item_token(item)]

    def see(self, members: Collection[bytes], revision: int, *, reloaded: bool = False) -> None:
        """Updates the assignment from the member keys at `revision`.

        An older list is ignored unless `reloaded` is set, because a cluster that was
        restored from a backup restarts at a lower revision.
        """
        with self._members_lock:
            if self._claim is None or (revision <= self._revision and not reloaded):
                return
            self._revision = revision
            member_keys = frozenset(members)
            if member_keys != self._member_keys:
                shares = self._divide(self.items, member_keys)
                self._member_keys, self._target = (
                    member_keys,
                    shares.get(self.claim.key, frozenset()),
                )
        if self._target != self._tokens.keys():
            self._changed.trigger()

    def own_key(self, lease_id: int) -> bytes:
        return queue_key(self.members_name, lease_id)

    # Generators.

    def members(self) -> RecipeGenerator[tuple[Contender, ...]]:
        """Returns the members of the group, in order of joining."""
        return contenders(queue_prefix(self.members_name))

    def join(self, timeout: float | None = None) -> RecipeGenerator[None]:
        """Joins the group. Call `acquire` afterwards to obtain items."""
        self._tokens = {}
        if self._external_lease is None:
            self._releasing = {}  # the old owner keys are deleted with the old lease
        self._target = self._returned = self._member_keys = frozenset()
        self._acquired = False
        self._revision = 0
        yield from self.enter(self.take_own_key, timeout)

    def acquire(self, timeout: float | None = None) -> RecipeGenerator[frozenset[bytes]]:
        """Waits until this member owns all items that are assigned to it.

        If items returned earlier have been reassigned, this returns immediately and the state is
        `RELEASE`. Items acquired before a timeout remain owned; call this again to continue.

        Args:
            timeout: Maximum wait in seconds, or None to wait indefinitely.

        Returns:
            The owned items.

        Raises:
            LockTimeoutError: The timeout expired.
            LockCanceledError: `cancel` was called.
            LeaseLostError: The lease was lost.
        """
        self.check()
        self._canceled.reset()
        limits = Limits(
            deadline_of(self._clock(), timeout), (LeaseStop(self.lease), self._canceled)
        )
        try:
            yield from within(self._acquire(), limits)
        except LockTimeoutError as error:
            raise LockTimeoutError(
                f"{self._label}: not all assigned items were acquired within {timeout:g} s: "
                f"{error.message}",
                outcome=error.outcome,
            ) from error
        self._acquired = True
        self._returned = frozenset(self._tokens)
        return self._returned

    def release(self, items: Iterable[Key] | None = None) -> RecipeGenerator[None]:
        """Releases reassigned items once work on them has stopped. Call `acquire` next.

        Args:
            items: The items in `leaving` on which work has stopped. By default, all work must have
                stopped, and all of `leaving` is released.

        Raises:
            LeaseLostError: The lease was lost.
        """
        self.check()
        if items is None:
            self._returned, releasing = frozenset(), self.leaving
        else:
            releasing = frozenset(map(to_bytes, items)) & self._tokens.keys()
            self._returned -= releasing
        self._acquired = False
        yield from self._delete_owner_keys(releasing)

    def wait_change(self, timeout: float | None = None) -> RecipeGenerator[bool]:
        """Waits until the state is no longer `ACQUIRED`.

        Args:
            timeout: Maximum wait in seconds, or None to wait indefinitely.

        Returns:
            False if the timeout expired first.

        Raises:
            LockCanceledError: `cancel` was called.
        """
        self._changed.reset()
        self._canceled.reset()
        if self.state is not PartitionState.ACQUIRED:
            return True
        stops = (self._changed, LeaseStop(self.lease), self._canceled)
        limits = Limits(deadline_of(self._clock(), timeout), stops)
        try:
            yield Bounded(Sleep(), limits)
        except LockTimeoutError:
            return False
        except _MembersChangedError, LeaseLostError:
            pass
        return True

    def part(self) -> RecipeGenerator[None]:
        """Releases all items and leaves the group."""
        self._releasing |= self._tokens
        self._tokens = {}
        self._acquired = False
        yield from self.leave()

    def depart(self, claim: Claim) -> RecipeGenerator[None]:
        yield from self._delete_owner_keys(())
        yield from super().depart(claim)

    def _acquire(self) -> RecipeGenerator[None]:
        while True:
            self._changed.reset()
            yield from self._read_members()
            target = self._target
            yield from self._delete_owner_keys(self._tokens.keys() - target - self._returned)
            if self._returned - target:
                return  # waiting could deadlock with members that need these items
            try:
                yield from within(self._claim_items(target), Limits(stops=(self._changed,)))
            except _MembersChangedError:
                continue
            if target == self._target:
                return

    def _read_members(self) -> RecipeGenerator[None]:
        """Reads the member list and updates the assignment."""
        before = self._revision
        result: RangeResult = yield operations.range(
            queue_prefix(self.members_name), prefix=True, keys_only=True
        )
        keys = [kv.key for kv in result]
        if self.claim.key not in keys:
            raise LeaseLostError(f"{self._label}: lease {self.lease.id:x} is no longer a member")
        self.see(keys, result.header.revision, reloaded=result.header.revision < before)

    def _claim_items(self, target: frozenset[bytes]) -> RecipeGenerator[None]:
        """Acquires every item in `target`, waiting for previous owners to release them."""
        while missing := sorted(target - self._tokens.keys())[:_BATCH]:
            owner, revision = yield from self._claim_batch(missing)
            if owner is None:
                continue
            try:
                yield WaitDeleted(owner.key, revision + 1)
            except LockTimeoutError as error:
                raise LockTimeoutError(
                    f"{owner.key.decode(errors='backslashreplace')} is still owned by another "
                    f"member (lease {owner.lease:x})",
                    outcome=error.outcome,
                ) from error

    def _claim_batch(
        self, items: Collection[bytes]
    ) -> RecipeGenerator[tuple[KeyValue | None, int]]:
        """Acquires the free items. Returns the owner key of a busy item, if any, and the
        revision."""
        membership = self.claim
        claims = []
        for item in items:
            key = self._owners + item
            put = Put(key, self.identifier, lease=membership.lease_id)
            claims.append(Txn().when(CreateRevision(key) == 0).then(put).otherwise(Get(key)))
        txn = Txn().when(CreateRevision(membership.key) == membership.token).then(*claims)
        # Safe to retry: a second attempt finds this lease's own keys.
        txn_result: TxnResult = yield txn.build().repeatable()
        revision = txn_result.header.revision
        if not txn_result.succeeded:
            raise LeaseLostError(
                f"{self._label}: lease {membership.lease_id:x} is no longer a member"
            )
        if len(txn_result.responses) != len(items):
            raise unexpected_response()
        tokens, busy_owner = dict(self._tokens), None
        for item, item_result in zip(items, txn_result.responses, strict=True):
            match item_result:
                case TxnResult(succeeded=True):
                    tokens[item] = revision
                case TxnResult(responses=(RangeResult(kvs=(owner,)),)):
                    if owner.lease == membership.lease_id:
                        tokens[item] = owner.create_revision
                    else:
                        busy_owner = owner
                case _:
                    raise unexpected_response()
        self._tokens = tokens
        return busy_owner, revision

    def _delete_owner_keys(self, items: Iterable[bytes]) -> RecipeGenerator[None]:
        """Deletes the owner keys of `items`, and any whose deletion failed earlier."""
        # Update local state first, so that an item never appears owned after another member could
        # have taken it.
        tokens = self._tokens
        self._releasing |= {item: tokens[item] for item in items}
        self._tokens = {item: tokens[item] for item in tokens.keys() - self._releasing.keys()}
        while batch := sorted(self._releasing)[:_BATCH]:
            deletes = []
            for item in batch:
                key = self._owners + item
                is_owner = CreateRevision(key) == self._releasing[item]
                deletes.append(Txn().when(is_owner).then(Delete(key)))
            yield Txn().then(*deletes).build().repeatable()
            for item in batch:
                del self._releasing[item]


class PartitionerBase(HolderBase[PartitionerRecipe]):
    """The methods of a partitioner that send no requests, shared by both clients."""

    @property
    def state(self) -> PartitionState:
        """The current state, which determines the method to call next."""
        return self._recipe.state

    @property
    def owned(self) -> frozenset[bytes]:
        """The items that this member owns; empty once the lease is lost."""
        return self._recipe.owned

    @property
    def leaving(self) -> frozenset[bytes]:
        """The owned items that have been reassigned and should be released."""
        return self._recipe.leaving

    def item_token(self, item: Key) -> int:
        """Returns the fencing token of an owned item, which is larger for every later owner.

        Args:
            item: An item in `owned`.

        Raises:
            KvError: This member does not own the item.
        """
        return self._recipe.item_token(item)

    def item_guard(self, item: Key) -> list[Compare]:
        """Returns conditions for `Txn.when` that are true only while this member owns an item.

        Args:
            item: An item in `owned`.

        Raises:
            KvError: This member does not own the item.
        """
        return self._recipe.item_guard(item)
