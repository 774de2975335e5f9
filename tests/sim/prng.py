"""The simulator's random number generator, which is stable across Python versions.

It is splitmix64 (Steele, Lea and Flood, 2014), with a single 64-bit state. The standard library's
helper methods may change between versions, which would invalidate all recorded seeds.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Final

__all__ = ("Prng",)


_MASK: Final = (1 << 64) - 1
_STEP: Final = 0x9E3779B97F4A7C15


class Prng:
    """A random stream determined entirely by its seed."""

    __slots__ = ("_state", "seed")

    def __init__(self, seed: int) -> None:
        self.seed = seed & _MASK
        self._state = self.seed

    def fork(self, name: str) -> Prng:
        """Returns an independent stream.

        The stream depends only on the seed and `name`, so additional draws from this stream do not
        affect it.
        """
        digest = hashlib.blake2b(name.encode(), digest_size=8, key=self.seed.to_bytes(8, "big"))
        return Prng(int.from_bytes(digest.digest(), "big"))

    def copy(self) -> Prng:
        """Returns a stream that continues identically."""
        clone = Prng(self.seed)
        clone._state = self._state
        return clone

    def next64(self) -> int:
        """Returns 64 random bits."""
        self._state = mixed = (self._state + _STEP) & _MASK
        mixed = ((mixed ^ (mixed >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
        mixed = ((mixed ^ (mixed >> 27)) * 0x94D049BB133111EB) & _MASK
        return mixed ^ (mixed >> 31)

    def below(self, limit: int) -> int:
        """Returns an integer in [0, limit), for a limit far below 2⁶⁴."""
        assert limit > 0, limit
        return (self.next64() * limit) >> 64

    def between(self, low: int, high: int) -> int:
        """Returns an integer in [low, high]."""
        return low + self.below(high - low + 1)

    def chance(self, numerator: int, denominator: int) -> bool:
        """Returns True with probability `numerator` / `denominator`."""
        return self.below(denominator) < numerator

    def pick[T](self, choices: Sequence[T]) -> T:
        """Returns a random element."""
        return choices[self.below(len(choices))]

    def shuffled[T](self, items: Sequence[T]) -> list[T]:
        """Returns the items in random order."""
        result = list(items)
        for last in range(len(result) - 1, 0, -1):
            other = self.below(last + 1)
            result[last], result[other] = result[other], result[last]
        return result

    def weighted[T](self, choices: Sequence[tuple[int, T]]) -> T:
        """Picks from (weight, choice) pairs. A choice with weight 0 is never picked."""
        left = self.below(sum(weight for weight, _ in choices))
        for weight, choice in choices:
            left -= weight
            if left < 0:
                return choice
        raise AssertionError("weights must not be negative")
