"""Lists the largest prefixes and the busiest clients."""

from __future__ import annotations

from typing import Final

from kvstore.cli.go_format import size
from kvstore.extensions.doctor.findings import Finding, Findings, not_checked
from kvstore.extensions.doctor.observations import ClusterObservation

_LISTED: Final = 5


def prefixes(cluster: ClusterObservation) -> Findings:
    """Lists the largest prefixes."""
    if cluster.prefixes_error:
        yield Finding("unknown", "", cluster.prefixes_error)
    for prefix, keys, size_bytes in (cluster.prefixes or [])[:_LISTED]:
        amount = f"{keys:,} {'key' if keys == 1 else 'keys'}"
        if size_bytes is not None:
            amount = f"{size(size_bytes)} in {amount}"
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
