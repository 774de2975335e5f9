"""Jobs: generators that split long work into slices and yield to the event loop between them.

Slices are measured in records and bytes, not time, so a job is sliced identically on every node and
in every test. Close a job to abandon it.
"""

from __future__ import annotations

from collections.abc import Generator
from io import BytesIO

from kvstore.store.statemachine.limits import SLICE_BYTES

type Job[T] = Generator[None, None, T]
"""Yields None between slices of about 5 ms and returns a T. May raise EtcdError."""


def run[T](job: Job[T]) -> T:
    """Runs a job to completion without yielding and returns its result."""
    try:
        while True:
            next(job)
    except StopIteration as stop:
        result: T = stop.value
        return result


def joined(chunks: list[bytes]) -> Job[bytes]:
    """Concatenates chunks, each of which is copied without yielding."""
    if (size := sum(map(len, chunks))) <= SLICE_BYTES:
        return b"".join(chunks)
    buffer = BytesIO(bytes(size))  # Growing would copy it.
    for chunk in chunks:
        if buffer.tell() % SLICE_BYTES + buffer.write(chunk) >= SLICE_BYTES:
            yield
    return buffer.getvalue()  # not a copy
