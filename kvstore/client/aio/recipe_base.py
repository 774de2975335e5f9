"""Base classes that expose a recipe's generators as methods of the asyncio client's objects."""

# ruff: noqa: ASYNC109 - both clients take the same timeout arguments

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, Concatenate, Protocol, Self, cast

from kvstore.client.aio.connection import AsyncConnection
from kvstore.client.aio.context_manager import ContextManagerBase
from kvstore.client.aio.lease import AsyncLease
from kvstore.client.aio.platform import Task, current_task
from kvstore.client.lazy import wraps_lazily
from kvstore.client.recipes.holder import HolderBase, HolderRecipe
from kvstore.client.recipes.lock import ExclusiveRecipe
from kvstore.client.recipes.steps import RecipeGenerator

__all__ = ("Acquirable", "RecipeBase", "Holder", "awaited")


class _Recipe(Protocol):
    """The interface common to all recipes."""

    name: bytes


class RecipeBase[R_co: _Recipe]:
    """Binds a recipe to the connection that runs its generators."""

    def __init__(self, connection: AsyncConnection, recipe: R_co) -> None:
        self._connection = connection
        self._recipe = recipe

    @property
    def name(self) -> bytes:
        return self._recipe.name


def awaited[R_co: _Recipe, **P, T](
    build: Callable[Concatenate[R_co, P], RecipeGenerator[T]],
) -> Callable[Concatenate[RecipeBase[R_co], P], Coroutine[Any, Any, T]]:
    """Wraps the recipe method `build` in a method that runs the generator it returns.

    The recipe method is looked up by name, so overrides in subclasses are used.
    """
    name = build.__name__

    async def method(self: RecipeBase[R_co], /, *args: P.args, **kwargs: P.kwargs) -> T:
        generator: RecipeGenerator[T] = getattr(self._recipe, name)(*args, **kwargs)
        return await self._connection.run(generator)

    return wraps_lazily(method, build)


class Holder[H: HolderRecipe](RecipeBase[H], HolderBase[H]):
    """Base class for objects that hold a key attached to a lease, such as locks."""

    contenders = awaited(HolderRecipe.contenders)

    @property
    def lease(self) -> AsyncLease:
        """The lease that `key` is attached to. Raises `KvError` if nothing is held."""
        return cast("AsyncLease", self._recipe.lease)


class Acquirable[E: ExclusiveRecipe](ContextManagerBase, Holder[E]):
    """Base class for locks and semaphores: acquires on entry and releases on exit.

    `async with await lock.acquire(timeout=5)` acquires only once: if the task that has just
    acquired the lock enters it, the `with` block only releases it.
    """

    _acquirer: Task | None = None

    release = _on_exit = awaited(ExclusiveRecipe.release)

    async def acquire(self, timeout: float | None = None) -> Self:
        """Waits until the lock is acquired.

        Args:
            timeout: Maximum wait in seconds, or None to wait indefinitely.

        Returns:
            This object, for use in a `with` statement.

        Raises:
            LockTimeoutError: The timeout expired.
            LockCanceledError: `cancel` was called.
            LeaseLostError: The lease was lost while waiting.
            PreconditionError: This object or its lease already holds or is acquiring the lock.
        """
        await self._connection.run(self._recipe.acquire(timeout))
        self._acquirer = current_task()
        return self

    async def try_acquire(self) -> bool:
        """Acquires the lock if that is possible without waiting.

        Returns:
            Whether the lock was acquired.

        Raises:
            PreconditionError: This object already holds or is acquiring the lock.
        """
        acquired = await self._connection.run(self._recipe.try_acquire())
        if acquired:
            self._acquirer = current_task()
        return acquired

    async def _on_enter(self) -> None:
        if not self.held or self._acquirer != current_task():
            await self.acquire()
        self._acquirer = None
