"""Atomic counter recipe.

Each update is a compare-and-swap on the key's revision. A transaction that loses a race returns the
new value and is retried immediately, so one of the competing updates always succeeds.
"""

from __future__ import annotations

import math

from kvstore.client import operations
from kvstore.client.errors import PreconditionError
from kvstore.client.keys import Key, to_bytes
from kvstore.client.recipes.steps import RecipeGenerator
from kvstore.client.recipes.wait_queue import range_results
from kvstore.client.txn import Get, ModRevision, Put, Txn
from kvstore.client.values import KeyValue, RangeResult, TxnResult

__all__ = ("CounterRecipe", "Number")

Number = int | float


class CounterRecipe:
    """Stores a number as text in the key NAME. Its type, int or float, is that of `default`."""

    def __init__(self, name: Key, default: Number = 0) -> None:
        self.name = to_bytes(name)
        self.default = default
        self.pre_value: Number | None = None
        """The value before this object's last update."""
        self.post_value: Number | None = None
        """The value after this object's last update."""
        if isinstance(default, bool) or not isinstance(default, (int, float)):
            raise TypeError(f"{self._label}: default must be int or float, not {default!r}")

    @property
    def _label(self) -> str:
        return f"counter {self.name.decode(errors='backslashreplace')!r}"

    def value(self) -> RecipeGenerator[Number]:
        """Reads the counter.

        Returns:
            The current value, or `default` if the key does not exist.

        Raises:
            PreconditionError: The key does not contain a number of the counter's type.
        """
        current: RangeResult = yield operations.range(self.name)
        return self._parse(current.first)

    def add(self, delta: Number) -> RecipeGenerator[Number]:
        """Adds a number to the counter atomically.

        Args:
            delta: Amount to add; may be negative.

        Returns:
            The new value.

        Raises:
            TypeError: `delta` is not finite, or is a float and the counter is an integer.
            PreconditionError: The key does not contain a number of the counter's type.
            KvError: The request failed. If its `outcome` is `UNKNOWN`, the update may have been
                applied.
        """
        kinds = (int,) if isinstance(self.default, int) else (int, float)
        if isinstance(delta, bool) or not isinstance(delta, kinds) or not math.isfinite(delta):
            expected = "integers" if kinds == (int,) else "finite numbers"
            raise TypeError(f"{self._label} accepts only {expected}, not {delta!r}")
        current: RangeResult = yield operations.range(self.name)
        while True:
            stored = current.first
            before = self._parse(stored)
            after = before + delta
            txn = (
                Txn()
                .when(ModRevision(self.name) == (stored.mod_revision if stored else 0))
                .then(Put(self.name, repr(after)))
                .otherwise(Get(self.name))
            )
            result: TxnResult = yield txn.build()
            if result.succeeded:
                self.pre_value, self.post_value = before, after
                return after
            (current,) = range_results(result, 1)

    def _parse(self, stored: KeyValue | None) -> Number:
        if stored is None:
            return self.default
        kind = type(self.default)
        try:
            return kind(stored.value)
        except ValueError:
            text = stored.value[:40].decode(errors="backslashreplace")
            raise PreconditionError(
                f"{self._label}: value {text!r} is not a valid {kind.__name__}; the key may belong "
                "to a counter of another type or to another application"
            ) from None
