"""The list of checks, and their overall result. Checks are pure functions of the observations."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Final

from kvstore.extensions.doctor import availability, exposure, storage, usage
from kvstore.extensions.doctor.findings import Finding, Findings
from kvstore.extensions.doctor.observations import ClusterObservation

CHECKS: Final[Mapping[str, Callable[[ClusterObservation], Findings]]] = {
    "quorum": availability.quorum,
    "versions": availability.versions,
    "disks": storage.disks,
    "links": availability.links,
    "clocks": availability.clocks,
    "quota": storage.quota,
    "fragmentation": storage.fragmentation,
    "compaction": storage.compaction,
    "certificates": exposure.certificates,
    "ports": exposure.ports,
    "backups": storage.backups,
    "prefixes": usage.prefixes,
    "clients": usage.clients,
}
_CLUSTER_WIDE: Final = ("quorum", "backups", "prefixes")
"""The checks that are complete even if some members do not respond."""

Results = dict[str, list[Finding]]


def run_checks(cluster: ClusterObservation, skip: Collection[str] = ()) -> Results:
    """Returns the findings of each check. What was not examined is reported as unknown."""
    missing = ", ".join(each.name for each in cluster.members if not each.responds)
    results: Results = {}
    for name, check in CHECKS.items():
        if name in skip:
            continue
        findings = results[name] = (
            list(check(cluster)) if cluster.responding or name == "quorum" else []
        )
        if not cluster.responding:
            findings.append(Finding("unknown", "", "no member responds"))
        elif name not in _CLUSTER_WIDE:
            if missing:
                findings.append(Finding("unknown", "", f"no response from {missing}"))
            if not cluster.has_member_list:
                findings.append(Finding("unknown", "", "only --endpoints were examined"))
    return results


def status_of(findings: Collection[Finding]) -> str:
    """Returns the worst severity, or `ok`."""
    severities = {each.severity for each in findings}
    return next((each for each in ("critical", "warning", "unknown") if each in severities), "ok")
