"""Tests for requests that are applied late, and for objects that share a lease."""

from __future__ import annotations

from typing import Any

import pytest

from kvstore.client import operations, recipes
from kvstore.client.call import Effect, Unary
from kvstore.client.errors import LeaseLostError, LockTimeoutError
from tests.support.client.recipe_actors import Actor, Store


class RecordingStore(Store):
    """Records the writes, so that a test can apply them again."""

    def __init__(self) -> None:
        super().__init__()
        self.writes: list[Unary[Any]] = []

    def call(self, call: Unary[Any]) -> Any:
        if call.effect is not Effect.READ:
            self.writes.append(call)
        return super().call(call)

    def run(self, generator: recipes.RecipeGenerator[Any]) -> Any:
        actor = Actor(self)
        actor.begin(generator)
        while actor.busy:
            actor.go()
        if actor.error:
            raise actor.error
        return actor.result

    def count(self, prefix: str) -> int:
        return int(self.call(operations.range(prefix, prefix=True)).count)


def clock() -> float:
    return 0.0


def test_late_cleanup_keeps_the_next_acquisition() -> None:
    store = RecordingStore()
    other = recipes.LockRecipe("l", clock, ttl=9)
    lock = recipes.LockRecipe("l", clock, ttl=9, lease=store.grant())
    assert store.run(other.try_acquire())
    assert not store.run(lock.try_acquire())
    assert store.count("l/") == 1
    cleanup = store.writes[-1]
    store.run(other.release())
    assert store.run(lock.try_acquire())
    store.call(cleanup)
    assert not store.run(other.try_acquire())


def test_failed_acquire_keeps_the_key_that_another_object_holds() -> None:
    store = RecordingStore()
    lease = store.grant()
    assert store.run(recipes.LockRecipe("l", clock, ttl=9, lease=lease).try_acquire())
    second = recipes.LockRecipe("l", clock, ttl=9, lease=lease).acquire(1)
    next(second)
    cleanup: Any = second.throw(LockTimeoutError("timed out"))
    with pytest.raises(LockTimeoutError):
        second.send(store.call(cleanup.step))
    assert store.count("l/") == 1


def test_late_remove_keeps_the_next_barrier() -> None:
    store, barrier = RecordingStore(), recipes.BarrierRecipe("b", clock)
    assert not store.run(barrier.remove())
    store.run(barrier.create())
    assert store.run(barrier.remove())
    removal = store.writes[-1]
    assert store.run(barrier.create())
    store.call(removal)
    assert store.count("b") == 1


def test_consume_fails_if_the_lock_key_was_deleted() -> None:
    store = RecordingStore()
    queue = recipes.LockingQueueRecipe("q", clock, ttl=9)
    store.run(queue.put("x"))
    assert store.run(queue.get()) == b"x"
    store.call(operations.delete("q/held/", prefix=True))
    with pytest.raises(LeaseLostError, match="returned to the queue"):
        store.run(queue.consume())
    assert store.run(queue.get()) == b"x"
