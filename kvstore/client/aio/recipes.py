"""The recipes for asyncio: an object for each, and the client's methods that make them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from typing import TypeVar

from kvstore.client import recipes
from kvstore.client.aio.connection import AsyncConnection
from kvstore.client.aio.entered import Entered
from kvstore.client.aio.face import Exclusive, Face, Holder, awaited
from kvstore.client.aio.lease import AsyncLease
from kvstore.client.aio.partitioner import AsyncPartitioner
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


# ruff: noqa: ASYNC109 - a timeout argument is the shape that both clients share


T = TypeVar("T")


class AsyncLock(Exclusive[recipes.LockRecipe]):
    """A lock that one holder in the cluster has at a time; see `Client.lock`.

    A holder whose lease ended is not stopped by anybody: pass `fencing_token` on to what the lock
    protects, or put `guard()` into transactions, and watch `lost`.
    """


class AsyncReadLock(Exclusive[recipes.ReadLockRecipe]):
    """The readers' side of a read/write lock; see `Client.read_lock`."""


class AsyncWriteLock(Exclusive[recipes.WriteLockRecipe]):
    """The writers' side of a read/write lock; see `Client.write_lock`."""


class AsyncSemaphore(Exclusive[recipes.SemaphoreRecipe]):
    """One of a number of places; see `Client.semaphore`."""

    holders = awaited(recipes.SemaphoreRecipe.holders)

    @property
    def max_leases(self) -> int:
        return self._recipe.max_leases


class AsyncLeadership(Entered, Holder[recipes.LeadershipRecipe]):
    """An election that was won; as a context manager it resigns at the end."""

    proclaim = awaited(recipes.LeadershipRecipe.proclaim)
    resign = _go = awaited(recipes.LeadershipRecipe.resign)


class AsyncElection:
    """An election; see `Client.election`."""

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
        """Wait until we lead; raises LockTimeoutError after `timeout` seconds."""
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
        """End the campaigns of this object that are under way: they raise LockCanceledError."""
        for each in list(self._campaigns):
            each.cancel()

    async def run(
        self,
        value: Key,
        work: Callable[[AsyncLeadership], Awaitable[T]],
        *,
        ttl: int = SESSION_TTL_S,
    ) -> T:
        """Wait until we lead, do `work(leadership)`, resign; returns what `work` returned."""
        async with await self.campaign(value, ttl=ttl) as leadership:
            return await work(leadership)

    async def contenders(self) -> tuple[Contender, ...]:
        """The leader, then everyone who wants to lead after it."""
        return await self._connection.run(recipes.contenders(recipes.line_prefix(self.name)))

    async def leader(self) -> KeyValue:
        """The leader's key; `create_revision` is its token. Raises ElectionError if nobody is."""
        return await self._connection.run(recipes.current_leader(self.name))

    async def observe(self) -> AsyncIterator[KeyValue]:
        """The leader now, then every new leader and every new value a leader proclaims.

        Values that were replaced while nobody looked are left out.
        """
        connection = self._connection
        while not connection.closed:
            found = await connection.call(recipes.leader(self.name))
            current, revision = found.first, found.header.revision + 1
            try:
                if current is None:
                    current = await self._first_arrival(revision)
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

    async def _first_arrival(self, revision: int) -> KeyValue | None:
        puts = watch_request(
            recipes.line_prefix(self.name),
            prefix=True,
            start_revision=revision,
            filters=(WatchFilter.NO_DELETE,),
        )
        async with AsyncWatch(self._connection, puts) as arrivals:
            async for event in arrivals.events():
                return event.kv
        return None


class AsyncBarrier(Face[recipes.BarrierRecipe]):
    """Everybody who waits is held up until it is removed; see `Client.barrier`."""

    create = awaited(recipes.BarrierRecipe.create)
    remove = awaited(recipes.BarrierRecipe.remove)
    wait = awaited(recipes.BarrierRecipe.wait)


class AsyncDoubleBarrier(Entered, Holder[recipes.DoubleBarrierRecipe]):
    """Participants begin together and end together; see `Client.double_barrier`."""

    enter = _come = awaited(recipes.DoubleBarrierRecipe.begin)
    leave = _go = awaited(recipes.DoubleBarrierRecipe.end)

    @property
    def count(self) -> int:
        return self._recipe.count


class AsyncQueue(Face[recipes.QueueRecipe]):
    """Entries that are gone when they are taken; see `Client.queue`."""

    put = awaited(recipes.QueueRecipe.put)
    put_all = awaited(recipes.QueueRecipe.put_all)
    get = awaited(recipes.QueueRecipe.get)
    size = awaited(recipes.QueueRecipe.size)


class AsyncLockingQueue(Holder[recipes.LockingQueueRecipe]):
    """Entries that come back unless they are consumed; see `Client.locking_queue`."""

    put = awaited(recipes.LockingQueueRecipe.put)
    put_all = awaited(recipes.LockingQueueRecipe.put_all)
    get = awaited(recipes.LockingQueueRecipe.get)
    consume = awaited(recipes.LockingQueueRecipe.consume)
    release = awaited(recipes.LockingQueueRecipe.release)
    size = awaited(recipes.LockingQueueRecipe.size)


class AsyncCounter(Face[recipes.CounterRecipe]):
    """A number that many change at once; see `Client.counter`."""

    value = awaited(recipes.CounterRecipe.value)
    add = awaited(recipes.CounterRecipe.add)

    @property
    def pre_value(self) -> recipes.Number | None:
        """The number before the last change by this object."""
        return self._recipe.pre_value

    @property
    def post_value(self) -> recipes.Number | None:
        """The number after the last change by this object."""
        return self._recipe.post_value


class AsyncParty(Entered, Holder[recipes.PartyRecipe]):
    """The members who are here; as a context manager it joins and leaves. See `Client.party`."""

    join = _come = awaited(recipes.PartyRecipe.join)
    leave = _go = awaited(recipes.PartyRecipe.part)
    members = awaited(recipes.PartyRecipe.members)


class AsyncRecipes:
    """Each method makes an object and does not ask the cluster; see docs/reference/recipes.md.

    A place is held by `lease`, or by a lease of the object's own of `ttl` seconds. Others see
    `identifier`. A name must not be another one's with a slash and more behind it ("a" and "a/b"):
    keys of the one would count for the other.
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
        """The lock `name`, to be acquired: `async with client.lock("jobs") as lock: ...`.

        Works together with `etcdctl lock`.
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
        """The readers' side of the read/write lock `name`: shared with other readers.

        Readers and writers get it in the order of arrival: a reader that comes after a waiting
        writer waits for it.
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
        """The writers' side of the read/write lock `name`: one writer has it alone."""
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
        """One of the `max_leases` places of `name`; all users must give the same number."""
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
        """The barrier `name`: while it stands, `wait` waits. It outlives its creator."""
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
        """`count` participants enter together, and leave together."""
        recipe = recipes.DoubleBarrierRecipe(
            name, self._connection.clock, count=count, ttl=ttl, lease=lease, identifier=identifier
        )
        return AsyncDoubleBarrier(self._connection, recipe)

    def queue(
        self, name: Key, *, ttl: int = SESSION_TTL_S, lease: AsyncLease | None = None
    ) -> AsyncQueue:
        """The queue `name`. A consumer has the entry that it takes alone, and loses it if it
        dies."""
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
        """The queue `name`; entries come back unless they are consumed."""
        recipe = recipes.LockingQueueRecipe(
            name, self._connection.clock, ttl=ttl, lease=lease, identifier=identifier
        )
        return AsyncLockingQueue(self._connection, recipe)

    def counter(self, name: Key, default: recipes.Number = 0) -> AsyncCounter:
        """The number at `name`, an int or a float as `default` is."""
        return AsyncCounter(self._connection, recipes.CounterRecipe(name, default))

    def party(
        self,
        name: Key,
        identifier: Key = b"",
        *,
        ttl: int = SESSION_TTL_S,
        lease: AsyncLease | None = None,
    ) -> AsyncParty:
        """The party `name`: join it, leave it, see its members."""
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
        """`items` divided among the living members of `name`, each to one at a time.

        All members must give the same items and the same `division`.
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
        """The election `name`: `async with await client.election("jobs").campaign("me"): ...`.

        Works together with `etcdctl elect`.
        """
        return AsyncElection(self._connection, name)

    def tree_cache(self, prefix: Key) -> AsyncTreeCache:
        """A local copy of everything under `prefix`: `async with client.tree_cache("a/") as c`."""
        return AsyncTreeCache(self._connection, prefix)
