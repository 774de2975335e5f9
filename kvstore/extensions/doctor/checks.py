"""The list of checks, and their overall result. Checks are pure functions of the observations."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

from kvstore.base.extension import declared
from kvstore.extensions.doctor import availability, exposure, storage, usage
from kvstore.extensions.doctor.findings import Check, Finding
from kvstore.extensions.doctor.observations import ClusterObservation

_PARTS: Final[Sequence[tuple[str, Check]]] = (
    ("quorum", Check(availability.quorum, cluster_wide=True)),
    ("versions", Check(availability.versions)),
    ("disks", Check(storage.disks)),
    ("links", Check(availability.links)),
    ("clocks", Check(availability.clocks)),
    ("quota", Check(storage.quota)),
    ("fragmentation", Check(storage.fragmentation)),
    ("compaction", Check(storage.compaction)),
    ("certificates", Check(exposure.certificates)),
    ("ports", Check(exposure.ports)),
    *(each for checks in declared("checks") for each in checks.items()),
    ("prefixes", Check(usage.prefixes, cluster_wide=True)),
    ("clients", Check(usage.clients)),
)
CHECKS: Final = {name: [it for other, it in _PARTS if other == name] for name, _ in _PARTS}
"""The parts of each check, in the order of the report."""

Results = dict[str, list[Finding]]


def run_checks(cluster: ClusterObservation, skip: Collection[str] = ()) -> Results:
    """Returns the findings of each check. What was not examined is reported as unknown."""
    missing = ", ".join(each.name for each in cluster.members if not each.responds)
    results: Results = {}
    for name, parts in CHECKS.items():
        if name in skip:
            continue
        findings = results[name] = (
            [each for part in parts for each in part.run(cluster)]
            if cluster.responding or name == "quorum"
            else []
        )
        if not cluster.responding:
            findings.append(Finding("unknown", "", "no member responds"))
        elif not all(part.cluster_wide for part in parts):
            if missing:
                findings.append(Finding("unknown", "", f"no response from {missing}"))
            if not cluster.has_member_list:
                findings.append(Finding("unknown", "", "only --endpoints were examined"))
    return results


def status_of(findings: Collection[Finding]) -> str:
    """Returns the worst severity, or `ok`."""
    severities = {each.severity for each in findings}
    return next((each for each in ("critical", "warning", "unknown") if each in severities), "ok")
