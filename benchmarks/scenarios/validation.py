"""The rules that decide whether a benchmark run is valid."""

from __future__ import annotations

from benchmarks.generator.jobs import Outcome

__all__ = ("BUSY", "reasons_void")

BUSY = 0.95
"""The fraction of a core at which a process is considered saturated."""


def reasons_void(
    run: Outcome,
    *,
    revisions: int | None,
    response_bytes: int,
    single_core: bool = True,
) -> list[str]:
    """Returns the reasons why a run is invalid, or an empty list.

    `revisions` is how far the store's revision advanced, or None to skip that check.
    `response_bytes` is the minimum size of a response. `single_core` means that the generator used
    one thread, and may therefore have been the bottleneck.
    """
    reasons = [f"{count} × {reason}" for reason, count in sorted(run.failures.items())]
    if run.count == 0:
        reasons.append("no request completed in the measured time")
    if revisions is not None and revisions != run.writes:
        reasons.append(
            f"the revision advanced by {revisions:,}, but there were {run.writes:,} writes"
        )
    if run.received_bytes < run.calls * response_bytes:
        reasons.append(
            f"{run.calls:,} responses contain {run.received_bytes:,} bytes, less than "
            f"{response_bytes:,} each"
        )
    if single_core and run.seconds:
        own = run.generator_cpu_s / run.seconds
        busiest = max(run.server_cpu_s, default=0.0) / run.seconds
        if own >= BUSY > busiest:
            reasons.append(
                f"the generator was the bottleneck: {own:.0%} of a core, "
                f"the busiest member {busiest:.0%}"
            )
    return reasons
