"""Reads latency histograms."""

from __future__ import annotations

from typing import Final, NamedTuple

from kvstore.extensions.doctor.observations import MemberObservation

_RECENT_MIN: Final = 20
"""With fewer observations during the sample, those since the member started are used."""


class Latency(NamedTuple):
    """A histogram with at least one observation."""

    cumulative: dict[float, float]
    """The number of observations up to each bound."""
    period: str

    def exceeded_by(self, share: float, at_least: int = 1) -> float:
        """Returns the highest bound that more than `share` of the observations exceed, or 0.

        Fewer than `at_least` slow observations are ignored, unless all are slow.
        """
        total = max(self.cumulative.values())
        needed = min(at_least, total)
        slower = {bound: total - count for bound, count in self.cumulative.items()}
        return max(
            (bound for bound, count in slower.items() if count > share * total and count >= needed),
            default=0.0,
        )


def latency(member: MemberObservation, name: str, **labels: str) -> Latency | None:
    """Returns the histogram `name`, or None if it is missing or empty."""
    now = member.metrics.by(f"{name}_bucket", "le", **labels)
    before = member.earlier_metrics.by(f"{name}_bucket", "le", **labels)
    if before.keys() == now.keys():
        recent = {float(bound): count - before[bound] for bound, count in now.items()}
        if max(recent.values(), default=0) >= _RECENT_MIN and min(recent.values()) >= 0:
            return Latency(recent, "during the sample")
    if not any(now.values()):
        return None
    return Latency({float(bound): count for bound, count in now.items()}, "since it started")
