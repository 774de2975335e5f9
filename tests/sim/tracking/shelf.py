"""Per-world singletons for the state that invariants share."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.sim.world import World

__all__ = ("shared",)

Book = TypeVar("Book")


def shared(kind: Callable[[World], Book], world: World) -> Book:
    """Returns the world's instance of `kind`, creating it on first use."""
    books: dict[Any, Any] = world.books
    if kind not in books:
        books[kind] = kind(world)
    book: Book = books[kind]
    return book
