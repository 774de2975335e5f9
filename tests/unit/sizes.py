"""Gives a test a small case for every run, and its full size for `make nightly`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis.strategies import SearchStrategy


def nightly(*values: object) -> Any:
    """Returns a case for `parametrize` that only runs at night."""
    return pytest.param(*values, marks=pytest.mark.nightly)


def seeds(quick: int, total: int) -> list[Any]:
    """Returns `total` seeds, of which the first `quick` are part of every run."""
    return [*range(quick), *map(nightly, range(quick, total))]


def sampled(
    *strategies: SearchStrategy[Any], quick: int = 30, total: int = 200
) -> Callable[[Callable[..., None]], Callable[[int], None]]:
    """Like `given`, for examples that are expensive to draw. The test cannot use fixtures."""

    def decorate(test: Callable[..., None]) -> Callable[[int], None]:
        @pytest.mark.parametrize("examples", [quick, nightly(total)])
        def run(examples: int) -> None:
            settings(max_examples=examples)(given(*strategies)(test))()

        return run

    return decorate
