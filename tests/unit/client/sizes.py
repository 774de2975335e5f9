"""Gives a test a small case for every change and a full-size case for nightly runs."""

from __future__ import annotations

import pytest
from hypothesis import given, settings


def sized(name: str, small: object, full: object):
    """Parametrizes the argument `name`."""
    return pytest.mark.parametrize(name, [small, pytest.param(full, marks=pytest.mark.nightly)])


def for_examples(small: int, full: int, /, *strategies, **named):
    """Like Hypothesis's `given`, with the number of examples in each case."""

    def decorate(test):
        @sized("examples", small, full)
        def run(examples: int) -> None:
            settings(max_examples=examples, deadline=None)(given(*strategies, **named)(test))()

        return run

    return decorate
