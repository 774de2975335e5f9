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


def sized(name: str, small: object, full: object) -> pytest.MarkDecorator:
    """Parametrizes the argument `name`."""
    return pytest.mark.parametrize(name, [small, nightly(full)])


def for_examples(
    small: int, full: int, /, *strategies: SearchStrategy[Any], **named: SearchStrategy[Any]
) -> Callable[[Callable[..., None]], Callable[[int], None]]:
    """Like Hypothesis's `given`, with the number of examples in each case. The test cannot use
    fixtures."""

    def decorate(test: Callable[..., None]) -> Callable[[int], None]:
        @sized("examples", small, full)
        def run(examples: int) -> None:
            settings(max_examples=examples)(given(*strategies, **named)(test))()

        return run

    return decorate
