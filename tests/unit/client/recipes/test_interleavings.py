"""Property tests for exclusion and fairness under arbitrary interleavings and client crashes.

The recipes' generators run against the real state machine, one step at a time, in an order that
Hypothesis chooses.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import strategies as st

from kvstore.client.errors import LeaseLostError
from kvstore.client.recipes import (
    DoubleBarrierRecipe,
    ExclusiveRecipe,
    LockingQueueRecipe,
    LockRecipe,
    QueueRecipe,
    ReadLockRecipe,
    SemaphoreRecipe,
    WriteLockRecipe,
)
from kvstore.client.recipes.steps import RecipeGenerator
from tests.support.client.recipe_actors import Actor, Store
from tests.support.sizes import for_examples

CLIENTS = 6
choices = st.lists(st.integers(0, 1 << 16), max_size=120)
STEPS = 5000


def clock() -> float:
    """Returns a constant, because these tests have no deadlines."""
    return 0.0


class Client:
    """An actor that repeatedly acquires and releases a recipe."""

    def __init__(self, store: Store, recipe: ExclusiveRecipe) -> None:
        self.actor = Actor(store)
        self.recipe = recipe

    @property
    def inside(self) -> bool:
        """Whether the client is the holder and has no operation in progress."""
        return self.recipe.held and not self.actor.busy

    def act(self, dies: bool) -> None:
        """Performs the next step: crash, continue, acquire or release."""
        if dies and self.actor.lease is not None:
            self.actor.die()
        elif self.actor.runnable:
            self.actor.go()
        elif not self.actor.busy:
            again = self.recipe.release if self.inside else self.recipe.acquire
            self.actor.begin(again())


def run(
    picks: list[int], clients: list[Client], check: Callable[[], None], *, deaths: bool = True
) -> None:
    """Steps the clients in the picked order, then until all have released. Checks each step."""
    for pick in picks:
        client = clients[pick % len(clients)]
        client.act(dies=deaths and pick // len(clients) % 23 == 22)
        check()
    for _ in range(STEPS):
        moving = [each for each in clients if each.actor.runnable or each.inside]
        if not moving:
            break
        moving[0].act(dies=False)
        check()
    assert not [each for each in clients if each.actor.busy], "a client is blocked forever"
    for each in clients:
        assert each.actor.error is None or isinstance(each.actor.error, LeaseLostError)


@for_examples(12, 50, picks=choices)
def test_lock_is_exclusive_and_tokens_increase(picks: list[int]) -> None:
    store = Store()
    clients = [Client(store, LockRecipe("l", clock, ttl=60)) for _ in range(CLIENTS)]
    tokens: list[int] = []

    def check() -> None:
        inside = [each for each in clients if each.inside]
        assert len(inside) <= 1
        tokens.extend(each.recipe.claim.token for each in inside)
        # No thundering herd: no two clients watch the same key.
        watched = [each.actor.waits_for for each in clients]
        assert not [key for key, count in Counter(watched).items() if key and count > 1]

    run(picks, clients, check)
    assert tokens == sorted(tokens)


@for_examples(12, 60, picks=choices, writers=st.integers(0, CLIENTS))
def test_read_write_lock_is_exclusive_for_writers_and_fifo(picks: list[int], writers: int) -> None:
    store = Store()
    clients = [
        Client(store, (WriteLockRecipe if i < writers else ReadLockRecipe)("rw", clock, ttl=60))
        for i in range(CLIENTS)
    ]
    entered: list[tuple[int, bool]] = []

    def check() -> None:
        inside = [each for each in clients if each.inside]
        writing = [each for each in inside if isinstance(each.recipe, WriteLockRecipe)]
        assert len(inside) == 1 or not writing
        for each in inside:
            entry = (each.recipe.claim.token, each in writing)
            if entry not in entered:
                entered.append(entry)

    run(picks, clients, check)
    # FIFO: of any two holders that include a writer, the earlier arrival acquired first.
    for i, (token, writes) in enumerate(entered):
        for later, also_writes in entered[i + 1 :]:
            assert later > token or not (writes or also_writes)


@for_examples(12, 50, picks=choices, limit=st.integers(1, 4))
def test_semaphore_never_exceeds_its_limit(picks: list[int], limit: int) -> None:
    store = Store()
    clients = [
        Client(store, SemaphoreRecipe("s", clock, max_leases=limit, ttl=60)) for _ in range(CLIENTS)
    ]

    def check() -> None:
        assert sum(each.inside for each in clients) <= limit
        # No thundering herd: one client watches the holders, and the others their predecessors.
        watched = [each.actor.waits_for for each in clients]
        assert not [key for key, count in Counter(watched).items() if key and count > 1]

    run(picks, clients, check)


def drain(actors: list[Actor], picks: list[int]) -> None:
    """Steps the actors in the picked order, then until none is runnable."""
    for pick in picks:
        moving = [each for each in actors if each.runnable]
        if moving:
            moving[pick % len(moving)].go()
    for _ in range(STEPS):
        moving = [each for each in actors if each.runnable]
        if not moving:
            return
        moving[0].go()
    raise AssertionError("the actors did not terminate")


@pytest.mark.integration
@for_examples(
    15, 50, picks=choices, locking=st.booleans(), consumers=st.integers(1, 4), full=st.booleans()
)
def test_queues_deliver_each_entry_once(
    picks: list[int], locking: bool, consumers: int, full: bool
) -> None:
    """With `full`, all entries are added before the first consumer starts."""
    store = Store()
    queues = [
        (LockingQueueRecipe if locking else QueueRecipe)("q", clock, ttl=60)
        for _ in range(consumers + 2)
    ]
    taken: list[bytes] = []

    def consume(queue: Any) -> RecipeGenerator[None]:
        while True:
            value = yield from queue.get()
            if locking:
                yield from queue.consume()
            if value == b"end":
                return
            taken.append(value)

    def produce(queue: Any, number: int) -> RecipeGenerator[None]:
        for turn in range(3):
            yield from queue.put(b"%d-%d" % (number, turn))
        yield from queue.put_all([b"end"] * (consumers if number == 0 else 0), 999)

    actors = [Actor(store) for _ in queues]
    for number, actor in enumerate(actors[consumers:]):
        actor.begin(produce(queues[consumers + number], number))
    if full:
        drain(actors, [])
    for actor, queue in zip(actors[:consumers], queues, strict=False):
        actor.begin(consume(queue))
    drain(actors, picks)
    # "end" can precede the other producer's last entries, so consume those separately.
    rest = Actor(store)
    rest.begin(_rest(queues[-1], locking, taken))
    drain([rest], [])
    assert sorted(taken) == [b"%d-%d" % (i, j) for i in range(2) for j in range(3)]
    assert all(each.error is None for each in (*actors, rest))


def _rest(queue: Any, locking: bool, taken: list[bytes]) -> RecipeGenerator[None]:
    while True:
        value = yield from queue.get(timeout=0)
        if value is None:
            return
        if locking:
            yield from queue.consume()
        if value != b"end":
            taken.append(value)


@pytest.mark.integration
@for_examples(12, 40, picks=choices, rounds=st.integers(1, 3))
def test_double_barrier_rounds_do_not_overlap(picks: list[int], rounds: int) -> None:
    store = Store()
    came, went = Counter[int](), Counter[int]()

    def take_part() -> RecipeGenerator[None]:
        barrier = DoubleBarrierRecipe("b", clock, count=3, ttl=60)
        for turn in range(rounds):
            came[turn] += 1
            yield from barrier.begin()
            assert came[turn] == 3
            went[turn] += 1
            yield from barrier.end()
            assert went[turn] == 3

    actors = [Actor(store) for _ in range(3)]
    for each in actors:
        each.begin(take_part())
    drain(actors, picks)
    assert not [each for each in actors if each.busy or each.error]
