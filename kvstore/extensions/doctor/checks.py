"""The list of checks, and their overall result. Checks are pure functions of the observations."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

from kvstore.base.extension import contributed
from kvstore.cli.go_format import size
from kvstore.extensions.doctor import availability, exposure, storage, usage
from kvstore.extensions.doctor.findings import Check, Finding, Findings, not_checked
from kvstore.extensions.doctor.observations import ClusterObservation

_LISTED: Final = 5


def prefixes(cluster: ClusterObservation) -> Findings:
    """Lists what takes the space: live data and history, by prefix, and who may write there."""
    if cluster.prefixes_error:
        yield Finding("unknown", "", cluster.prefixes_error)
    if space := cluster.space:
        yield Finding(
            "info",
            "",
            f"live data: {size(space['live_bytes'])}; history: {size(space['history_bytes'])}"
            f"{'' if space['history_complete'] else ' or more (raise --scan-timeout)'}; "
            f"service history: {size(space['service_history_bytes'])}",
        )
    for prefix, keys, size_bytes, history_bytes, writers in (cluster.prefixes or [])[:_LISTED]:
        amount = f"{keys:,} {'key' if keys == 1 else 'keys'}"
        if size_bytes is not None:
            amount = f"{size(size_bytes)} in {amount}"
        amount += f", and {size(history_bytes)} of history" if history_bytes else ""
        amount += f"; writable by {', '.join(writers)}" if writers else ""
        yield Finding("info", "", f"{prefix or '(other keys)'}: {amount}")


def clients(cluster: ClusterObservation) -> Findings:
    """Lists the hosts with the most gRPC traffic."""
    for member in cluster.responding:
        if member.clients is None:
            yield not_checked(member, "the clients", "diagnostics")
    active = [(each, member.name) for member in cluster.responding for each in member.clients or ()]
    active.sort(key=lambda pair: -pair[0].requests_per_s - pair[0].frames_per_s)
    for each, name in active[:_LISTED]:
        rates = f"{each.requests_per_s:,.1f} requests/s, {each.frames_per_s:,.1f} stream frames/s"
        yield Finding("info", name, f"{each.host}: {rates}, connections: {each.connections}")


_PARTS: Final[Sequence[tuple[str, Check]]] = (
    ("quorum", Check(availability.quorum, cluster_wide=True)),
    ("quorum", Check(storage.revisions)),
    ("versions", Check(availability.versions)),
    ("versions", Check(availability.builds)),
    ("disks", Check(storage.disks)),
    ("links", Check(availability.links)),
    ("clocks", Check(availability.clocks)),
    ("quota", Check(storage.quota)),
    ("usage", Check(usage.usage, cluster_wide=True)),
    ("fragmentation", Check(storage.fragmentation)),
    ("compaction", Check(storage.compaction)),
    ("certificates", Check(exposure.certificates)),
    ("ports", Check(exposure.ports)),
    *(each for checks in contributed("doctor.checks") for each in checks.items()),
    ("prefixes", Check(prefixes, cluster_wide=True)),
    ("clients", Check(clients)),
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
