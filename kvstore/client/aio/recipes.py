"""Locks, elections, barriers, queues and other recipes of the asyncio client."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable

from kvstore.client import recipes
from kvstore.client.aio.connection import AsyncConnection
from kvstore.client.aio.context_manager import ContextManagerBase
from kvstore.client.aio.lease import AsyncLease
from kvstore.client.aio.partitioner import AsyncPartitioner
from kvstore.client.aio.recipe_base import Acquirable, Holder, RecipeBase, awaited
from kvstore.client.aio.tree import AsyncTreeCache
from kvstore.client.aio.watch import AsyncWatch
from kvstore.client.base import ClientBase, connection_of
from kvstore.client.errors import WatchCompacted
from kvstore.client.keys import Key, to_bytes
from kvstore.client.limits import SESSION_TTL_S
from kvstore.client.recipes import Contender
from kvstore.client.requests import watch_request
from kvstore.client.values import KeyValue, WatchFilter

__all__ = (
    "AsyncBarrier",
    "AsyncCounter",
    "AsyncDoubleBarrier",
    "AsyncElection",
    "AsyncLeadership",
    "AsyncLock",
    "AsyncLockingQueue",
    "AsyncParty",
    "AsyncQueue",
    "AsyncReadLock",
    "AsyncRecipes",
    "AsyncSemaphore",
    "AsyncWriteLock",
)


# ruff: noqa: ASYNC109 - both clients take the same timeout arguments


class AsyncLock(Acquirable[recipes.LockRecipe]):
    """A distributed mutual exclusion lock; see `Client.lock`.

    Nothing stops a holder whose lease has expired. Pass `fencing_token` to the protected resource
    or add `guard()` to transactions, and check `lost`.
    """


class AsyncReadLock(Acquirable[recipes.ReadLockRecipe]):
    """The shared side of a read/write lock; see `Client.read_lock`."""


class AsyncWriteLock(Acquirable[recipes.WriteLockRecipe]):
    """The exclusive side of a read/write lock; see `Client.write_lock`."""


class AsyncSemaphore(Acquirable[recipes.SemaphoreRecipe]):
    """A distributed counting semaphore; see `Client.semaphore`."""

    holders = awaited(recipes.SemaphoreRecipe.holders)

    @property
    def max_leases(self) -> int:
        """The maximum number of concurrent holders."""
        return self._recipe.max_leases


class AsyncLeadership(ContextManagerBase, Holder[recipes.LeadershipRecipe]):
    """The leadership of an election. Used as a context manager, it resigns on exit."""

    proclaim = awaited(recipes.LeadershipRecipe.proclaim)
    resign = _on_exit = awaited(recipes.LeadershipRecipe.resign)


class AsyncElection:
    """A leader election; see `Client.election`."""

    def __init__(self, client: ClientBase[AsyncConnection] | AsyncConnection, name: Key) -> None:
        self._connection = connection_of(client)
        self.name = to_bytes(name)
        self._campaigns: list[recipes.LeadershipRecipe] = []

    async def campaign(
        self,
        value: Key,
        *,
        ttl: int = SESSION_TTL_S,
        lease: AsyncLease | None = None,
        timeout: float | None = None,
    ) -> AsyncLeadership:
        """Joins the election and waits to become the leader.

        Args:
            value: Value that observers see while this candidate is the leader.
            ttl: TTL in seconds of the lease that is granted if `lease` is None.
            lease: Existing lease to attach the candidate's key to.
            timeout: Maximum wait in seconds, or None to wait indefinitely.

        Returns:
            The leadership, which is held until it is resigned or the lease is lost.

        Raises:
            LockTimeoutError: The timeout expired.
            LockCanceledError: `cancel` was called.
            LeaseLostError: The lease was lost while waiting.
        """
        connection = self._connection
        candidate = recipes.LeadershipRecipe(
            self.name, connection.clock, ttl=ttl, lease=lease, identifier=value
        )
        self._campaigns.append(candidate)
        try:
            await connection.run(candidate.acquire(timeout))
        finally:
            self._campaigns.remove(candidate)
        return AsyncLeadership(connection, candidate)

    def cancel(self) -> None:
        """Interrupts this object's running campaigns, which then raise `LockCanceledError`."""
        for each in list(self._campaigns):
            each.cancel()

    async def run[T](
        self,
        value: Key,
        work: Callable[[AsyncLeadership], Awaitable[T]],
        *,
        ttl: int = SESSION_TTL_S,
    ) -> T:
        """Waits to become the leader, calls `work`, and then resigns.

        Args:
            value: Value that observers see while this candidate is the leader.
            work: Function that is called with the leadership.
            ttl: TTL of the candidate's lease in seconds.

        Returns:
            The result of `work`.
        """
        async with await self.campaign(value, ttl=ttl) as leadership:
            return await work(leadership)

    async def contenders(self) -> tuple[Contender, ...]:
        """Returns all candidates in order of arrival, starting with the leader."""
        return await self._connection.run(recipes.contenders(recipes.queue_prefix(self.name)))

    async def leader(self) -> KeyValue:
        """Returns the leader's key-value pair, whose `create_revision` is its fencing token.

        Raises:
            ElectionError: There is no leader.
        """
        return await self._connection.run(recipes.current_leader(self.name))

    async def observe(self) -> AsyncIterator[KeyValue]:
        """Yields the current leader's key-value pair, then every new leader and proclaimed value.

        Values that are replaced before they can be observed are skipped.
        """
        connection = self._connection
        while not connection.closed:
            result = await connection.call(recipes.leader(self.name))
            current, revision = result.first, result.header.revision + 1
            try:
                if current is None:
                    current = await self._wait_for_candidate(revision)
                    if current is None:
                        return
                    revision = current.mod_revision + 1
                yield current
                proclaimed = watch_request(current.key, start_revision=revision)
                async with AsyncWatch(connection, proclaimed) as changes:
                    async for event in changes.events():
                        if event.is_delete:
                            break
                        yield event.kv
            except WatchCompacted:
                continue

    async def _wait_for_candidate(self, revision: int) -> KeyValue | None:
        puts = watch_request(
            recipes.queue_prefix(self.name),
            prefix=True,
            start_revision=revision,
            filters=(WatchFilter.NO_DELETE,),
        )
        async with AsyncWatch(self._connection, puts) as arrivals:
            async for event in arrivals.events():
                return event.kv
        return None


class AsyncBarrier(RecipeBase[recipes.BarrierRecipe]):
    """A barrier that blocks all waiters until it is removed; see `Client.barrier`."""

    create = awaited(recipes.BarrierRecipe.create)
    remove = awaited(recipes.BarrierRecipe.remove)
    wait = awaited(recipes.BarrierRecipe.wait)


class AsyncDoubleBarrier(ContextManagerBase, Holder[recipes.DoubleBarrierRecipe]):
    """A barrier that synchronizes both entry and exit; see `Client.double_barrier`."""

    enter = _on_enter = awaited(recipes.DoubleBarrierRecipe.begin)
    leave = _on_exit = awaited(recipes.DoubleBarrierRecipe.end)

    @property
    def count(self) -> int:
        """The number of participants required to enter."""
        return self._recipe.count


class AsyncQueue(RecipeBase[recipes.QueueRecipe]):
    """A priority queue with at-most-once delivery; see `Client.queue`."""

    put = awaited(recipes.QueueRecipe.put)
    put_all = awaited(recipes.QueueRecipe.put_all)
    get = awaited(recipes.QueueRecipe.get)
    size = awaited(recipes.QueueRecipe.size)


class AsyncLockingQueue(Holder[recipes.LockingQueueRecipe]):
    """A priority queue with at-least-once delivery; see `Client.locking_queue`."""

    put = awaited(recipes.LockingQueueRecipe.put)
    put_all = awaited(recipes.LockingQueueRecipe.put_all)
    get = awaited(recipes.LockingQueueRecipe.get)
    consume = awaited(recipes.LockingQueueRecipe.consume)
    release = awaited(recipes.LockingQueueRecipe.release)
    size = awaited(recipes.LockingQueueRecipe.size)


class AsyncCounter(RecipeBase[recipes.CounterRecipe]):
    """A distributed atomic counter; see `Client.counter`."""

    value = awaited(recipes.CounterRecipe.value)
    add = awaited(recipes.CounterRecipe.add)

    @property
    def pre_value(self) -> recipes.Number | None:
        """The value before this object's last `add`, or None if there was none."""
        return self._recipe.pre_value

    @property
    def post_value(self) -> recipes.Number | None:
        """The value after this object's last `add`, or None if there was none."""
        return self._recipe.post_value


class AsyncParty(ContextManagerBase, Holder[recipes.PartyRecipe]):
    """A membership in a group of live clients; see `Client.party`.

    Used as a context manager, it joins on entry and leaves on exit.
    """

    join = _on_enter = awaited(recipes.PartyRecipe.join)
    leave = _on_exit = awaited(recipes.PartyRecipe.part)
    members = awaited(recipes.PartyRecipe.members)


class AsyncRecipes:
    """Factory methods for recipes; see docs/reference/recipes.md.

    These methods send no requests. A recipe's name must not be nested under another's, such as
    "a/b" under "a", because the keys of one would be treated as keys of the other.
    """

    _connection: AsyncConnection

    def lock(
        self,
        name: Key,
        *,
        ttl: int = SESSION_TTL_S,
        lease: AsyncLease | None = None,
        identifier: Key = b"",
    ) -> AsyncLock:
        """Creates a distributed lock that interoperates with `etcdctl lock`.

        Example: `async with client.lock("jobs") as lock: ...`.

        Args:
            name: Name of the lock, used as the prefix of its keys.
            ttl: TTL in seconds of the lease that is granted if `lease` is None.
            lease: Existing lease to attach the key to.
            identifier: Label that other clients see in `contenders`.

        Returns:
            The lock, not yet acquired.
        """
        recipe = recipes.LockRecipe(
            name, self._connection.clock, ttl=ttl, lease=lease, identifier=identifier
        )
        return AsyncLock(self._connection, recipe)

    def read_lock(
        self,
        name: Key,
        *,
        ttl: int = SESSION_TTL_S,
        lease: AsyncLease | None = None,
        identifier: Key = b"",
    ) -> AsyncReadLock:
        """Creates the shared side of a read/write lock.

        Readers and writers acquire the lock in order of arrival, so a reader waits for any writer
        that is queued before it.

        Args:
            name: Name of the lock, used as the prefix of its keys.
            ttl: TTL in seconds of the lease that is granted if `lease` is None.
            lease: Existing lease to attach the key to.
            identifier: Label that other clients see in `contenders`.

        Returns:
            The lock, not yet acquired.
        """
        recipe = recipes.ReadLockRecipe(
            name, self._connection.clock, ttl=ttl, lease=lease, identifier=identifier
        )
        return AsyncReadLock(self._connection, recipe)

    def write_lock(
        self,
        name: Key,
        *,
        ttl: int = SESSION_TTL_S,
        lease: AsyncLease | None = None,
        identifier: Key = b"",
    ) -> AsyncWriteLock:
        """Creates the exclusive side of a read/write lock.

        Args:
            name: Name of the lock, used as the prefix of its keys.
            ttl: TTL in seconds of the lease that is granted if `lease` is None.
            lease: Existing lease to attach the key to.
            identifier: Label that other clients see in `contenders`.

        Returns:
            The lock, not yet acquired.
        """
        recipe = recipes.WriteLockRecipe(
            name, self._connection.clock, ttl=ttl, lease=lease, identifier=identifier
        )
        return AsyncWriteLock(self._connection, recipe)

    def semaphore(
        self,
        name: Key,
        max_leases: int,
        *,
        ttl: int = SESSION_TTL_S,
        lease: AsyncLease | None = None,
        identifier: Key = b"",
    ) -> AsyncSemaphore:
        """Creates a counting semaphore.

        Args:
            name: Name of the semaphore, used as the prefix of its keys.
            max_leases: Maximum number of concurrent holders. All clients must use the same value.
            ttl: TTL in seconds of the lease that is granted if `lease` is None.
            lease: Existing lease to attach the key to.
            identifier: Label that other clients see in `contenders` and `holders`.

        Returns:
            The semaphore, not yet acquired.

        Raises:
            ValueError: `max_leases` is less than 1.
        """
        recipe = recipes.SemaphoreRecipe(
            name,
            self._connection.clock,
            max_leases=max_leases,
            ttl=ttl,
            lease=lease,
            identifier=identifier,
        )
        return AsyncSemaphore(self._connection, recipe)

    def barrier(self, name: Key) -> AsyncBarrier:
        """Creates a handle for a barrier, which blocks `wait` while its key exists.

        The key has no lease, so the barrier outlives the client that created it.

        Args:
            name: Key of the barrier.

        Returns:
            The barrier. Call its `create` method to start blocking waiters.
        """
        return AsyncBarrier(self._connection, recipes.BarrierRecipe(name, self._connection.clock))

    def double_barrier(
        self,
        name: Key,
        count: int,
        *,
        ttl: int = SESSION_TTL_S,
        lease: AsyncLease | None = None,
        identifier: Key = b"",
    ) -> AsyncDoubleBarrier:
        """Creates a double barrier, which its participants enter together and leave together.

        Args:
            name: Name of the barrier, used as the prefix of its keys.
            count: Number of participants required to enter.
            ttl: TTL in seconds of the lease that is granted if `lease` is None.
            lease: Existing lease to attach the key to.
            identifier: Label that other clients see in `contenders`.

        Returns:
            The barrier, not yet entered.

        Raises:
            ValueError: `count` is less than 1.
        """
        recipe = recipes.DoubleBarrierRecipe(
            name, self._connection.clock, count=count, ttl=ttl, lease=lease, identifier=identifier
        )
        return AsyncDoubleBarrier(self._connection, recipe)

    def queue(
        self, name: Key, *, ttl: int = SESSION_TTL_S, lease: AsyncLease | None = None
    ) -> AsyncQueue:
        """Creates a handle for a queue with at-most-once delivery.

        Each entry goes to one consumer, and is lost if that consumer crashes.

        Args:
            name: Name of the queue, used as the prefix of its keys.
            ttl: TTL in seconds of the lease that a waiting consumer is granted if `lease` is None.
            lease: Existing lease for waiting consumers to use.

        Returns:
            The queue.
        """
        recipe = recipes.QueueRecipe(name, self._connection.clock, ttl=ttl, lease=lease)
        return AsyncQueue(self._connection, recipe)

    def locking_queue(
        self,
        name: Key,
        *,
        ttl: int = SESSION_TTL_S,
        lease: AsyncLease | None = None,
        identifier: Key = b"",
    ) -> AsyncLockingQueue:
        """Creates a handle for a queue with at-least-once delivery.

        An entry returns to the queue unless its consumer acknowledges it with `consume`.

        Args:
            name: Name of the queue, used as the prefix of its keys.
            ttl: TTL in seconds of the lease that is granted if `lease` is None.
            lease: Existing lease to lock entries with.
            identifier: Label that other clients see in `contenders`.

        Returns:
            The queue.
        """
        recipe = recipes.LockingQueueRecipe(
            name, self._connection.clock, ttl=ttl, lease=lease, identifier=identifier
        )
        return AsyncLockingQueue(self._connection, recipe)

    def counter(self, name: Key, default: recipes.Number = 0) -> AsyncCounter:
        """Creates a handle for an atomic counter.

        Args:
            name: Key that stores the value.
            default: Value while the key does not exist. Its type, int or float, is the counter's
                type.

        Returns:
            The counter.

        Raises:
            TypeError: `default` is neither an int nor a float.
        """
        return AsyncCounter(self._connection, recipes.CounterRecipe(name, default))

    def party(
        self,
        name: Key,
        identifier: Key = b"",
        *,
        ttl: int = SESSION_TTL_S,
        lease: AsyncLease | None = None,
    ) -> AsyncParty:
        """Creates a handle for a group whose live members can be listed.

        Args:
            name: Name of the group, used as the prefix of its keys.
            identifier: Label that other clients see in `members`.
            ttl: TTL in seconds of the lease that is granted if `lease` is None.
            lease: Existing lease to attach the key to.

        Returns:
            The party, not yet joined.
        """
        recipe = recipes.PartyRecipe(
            name, self._connection.clock, ttl=ttl, lease=lease, identifier=identifier
        )
        return AsyncParty(self._connection, recipe)

    def partitioner(
        self,
        name: Key,
        items: Iterable[Key],
        *,
        ttl: int = SESSION_TTL_S,
        lease: AsyncLease | None = None,
        identifier: Key = b"",
        division: recipes.Division = recipes.divide,
    ) -> AsyncPartitioner:
        """Creates a partitioner, which divides items among the live members of a group.

        An item has at most one owner at a time. All members must use the same `items` and
        `division`.

        Args:
            name: Name of the group, used as the prefix of its keys.
            items: Items to divide.
            ttl: TTL in seconds of the lease that is granted if `lease` is None.
            lease: Existing lease to attach the keys to.
            identifier: Label that other clients see in `members`.
            division: Deterministic function that assigns the items to the members.

        Returns:
            The partitioner, not yet joined.
        """
        recipe = recipes.PartitionerRecipe(
            name,
            self._connection.clock,
            items=items,
            ttl=ttl,
            lease=lease,
            identifier=identifier,
            division=division,
        )
        return AsyncPartitioner(self._connection, recipe)

    def election(self, name: Key) -> AsyncElection:
        """Creates a handle for a leader election that interoperates with `etcdctl elect`.

        Example: `async with await client.election("jobs").campaign("me"): ...`.

        Args:
            name: Name of the election, used as the prefix of its keys.

        Returns:
            The election.
        """
        return AsyncElection(self._connection, name)

    def tree_cache(self, prefix: Key) -> AsyncTreeCache:
        """Creates a local cache of all keys with a prefix, which a watch keeps up to date.

        Example: `async with client.tree_cache("a/") as cache: ...`.

        Args:
            prefix: Key prefix to cache.

        Returns:
            The cache, not yet started.
        """
        return AsyncTreeCache(self._connection, prefix)
