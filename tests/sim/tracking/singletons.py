"""Per-world singletons for the state that invariants share."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.sim.world import World

__all__ = ("shared",)


def shared[T](kind: Callable[[World], T], world: World) -> T:
    """Returns the world's instance of `kind`, creating it on first use."""
    instances: dict[Any, Any] = world.shared_state
    if kind not in instances:
        instances[kind] = kind(world)
    instance: T = instances[kind]
    return instance
