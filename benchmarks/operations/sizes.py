"""The data size and background load of an operation."""

from __future__ import annotations

from dataclasses import dataclass

from benchmarks import calls
from benchmarks.generator.jobs import Job
from benchmarks.sides import Side

__all__ = ("Sizes", "steady_puts")


@dataclass(frozen=True, slots=True)
class Sizes:
    """The values of the command-line flags."""

    data_mb: int
    value_bytes: int
    rate: int
    timeout_s: float
    keys: int = 100_000
    updates: int = 4

    @property
    def keys_of_data(self) -> int:
        """The number of keys needed to reach `data_mb`."""
        return self.data_mb * 1_000_000 // self.value_bytes


def steady_puts(side: Side, sizes: Sizes, keys: int) -> Job:
    """Returns a job that overwrites `keys` existing keys at `sizes.rate` puts per second."""
    return Job(
        kind="steady",
        ports=[side.leader.client_port],
        connections=1,
        inflight=1,
        seconds=0,
        warmup_s=0,
        methods=[calls.put(sizes.value_bytes).to_json()],
        keys=keys,
        options={"rate": sizes.rate},
    )
