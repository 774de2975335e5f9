"""Property tests that try few examples in CI and many at night."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given, settings

__all__ = ("given_examples",)


def given_examples(count: int, nightly_count: int, *strategies: Any) -> Callable[..., Any]:
    """Like Hypothesis's `given`, for a test without fixtures. Adds a `nightly` case."""

    def decorate(test: Callable[..., None]) -> Callable[[int], None]:
        nightly = pytest.param(nightly_count, marks=pytest.mark.nightly)

        @pytest.mark.parametrize("examples", [count, nightly])
        def run(examples: int) -> None:
            settings(max_examples=examples)(given(*strategies)(test))()

        return run

    return decorate
