"""The definition of a check, and its results."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Literal, NamedTuple

from kvstore.extensions.doctor.observations import ClusterObservation, MemberObservation

Severity = Literal["critical", "warning", "unknown", "info"]
"""`unknown` means that a check, or a part of it, could not be performed."""


class Finding(NamedTuple):
    """One result. `member` is empty if it concerns the whole cluster.

    Whatever needs a remedy is at least a warning.
    """

    severity: Severity
    member: str
    message: str
    remedy: str = ""


Findings = Iterator[Finding]


class Check(NamedTuple):
    """A pure function of the observations."""

    run: Callable[[ClusterObservation], Findings]
    cluster_wide: bool = False
    """Whether it is complete even if some members do not respond."""


def not_checked(member: MemberObservation, what: str, source: str) -> Finding:
    """Reports that `what` is unknown because a source in `member.errors` failed or omitted it."""
    reason = member.errors.get(source) or member.errors.get("status") or "not reported"
    return Finding("unknown", member.name, f"cannot read {what}: {reason}")
