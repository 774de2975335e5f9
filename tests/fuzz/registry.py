"""The definition of a fuzz target: its input function, allowed errors and resource limits."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass

__all__ = ("Feed", "Open", "RejectedError", "Target", "stateless")

Feed = Callable[[bytes], None]
"""Processes one input. Returns if it is accepted, and raises a declared error if it is rejected."""

Open = Callable[[], AbstractContextManager[Feed]]
"""Sets up a target's event loop, node or directory for one campaign."""


class RejectedError(Exception):
    """A rejection by a target that returns an error response instead of raising."""


@dataclass(frozen=True, slots=True)
class Target:
    """A parser under test. Any exception that is not in `declared` is a bug."""

    name: str
    open: Open
    declared: tuple[type[Exception], ...]
    seeds: Callable[[], Sequence[bytes]]
    """Mostly well-formed inputs, from which the others are derived."""
    words: tuple[bytes, ...] = ()
    """Tokens of the format that random mutation is unlikely to produce."""
    repair: Callable[[bytes], bytes] | None = None
    """Repairs the checksums of a mutated input, so that it reaches the code after verification."""
    label: Callable[[Exception], str] = lambda error: type(error).__name__
    """Returns the category under which a rejection is counted."""
    time_s: float = 1.0
    """Maximum CPU time per input."""
    memory_mib: int = 32
    """Maximum allocation per input, excluding the input itself."""
    cost: int = 1
    """Relative cost of an input. The number of inputs is divided by it."""
    accepts: bool = True
    """Whether the target is expected to accept some inputs."""
    rejects: bool = True
    """Whether the target is expected to reject some inputs."""


def stateless(function: Feed) -> Open:
    """Wraps a feed that needs no setup."""

    @contextmanager
    def opened() -> Iterator[Feed]:
        yield function

    return opened
