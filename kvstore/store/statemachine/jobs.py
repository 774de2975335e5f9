"""Jobs: generators that split long work into slices and yield to the event loop between them.

Slices are measured in records, not time, so a job is sliced identically on every node and in every
test. Close a job to abandon it.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import TypeAlias, TypeVar

T = TypeVar("T")

Job: TypeAlias = Generator[None, None, T]
"""Yields None between slices of about 5 ms and returns a T. May raise EtcdError."""


def run(job: Job[T]) -> T:
    """Runs a job to completion without yielding and returns its result."""
    try:
        while True:
            next(job)
    except StopIteration as stop:
        result: T = stop.value
        return result
