"""Checks of quorum, versions, links and clocks."""

from __future__ import annotations

from typing import Final

from kvstore.extensions.doctor.findings import Finding, Findings, not_checked
from kvstore.extensions.doctor.observations import ClusterObservation, MemberObservation, latency

_SLOW_LINK_S: Final = 0.05
_CLOCK_SKEW_S: Final = 1.0
_ROUND_TRIP: Final = "etcd_network_peer_round_trip_time_seconds"
_RESTART: Final = "Start the member, or replace it with `kvstore member replace`."
_NO_QUORUM: Final = (
    "Start the missing members and check the network between them. If a majority is lost for good,"
    " follow the disaster recovery guide."
)


def _peers(member: MemberObservation) -> set[str]:
    active = member.metrics.by("etcd_network_active_peers", "Remote")
    return {peer for peer, value in active.items() if value}


def quorum(cluster: ClusterObservation) -> Findings:
    """Reports unavailable members, and how many more failures the cluster tolerates."""
    responding = cluster.responding
    connected = {peer for member in responding for peer in _peers(member)}
    # Only a read proves a quorum, because a member may not know yet that its leader is gone.
    reads = [each.serves_reads for each in responding if each.serves_reads is not None]
    # A learner holds no elections, so it may never find out.
    witnesses = [each for each in responding if not each.is_learner] or responding
    has_quorum = any(reads) if reads else any(each.has_leader for each in witnesses)
    for member in cluster.members:
        if not member.responds:
            message = f"does not respond ({member.errors.get('status', 'timed out')})"
            if not responding:
                remedy = "Check that the member is running, and --endpoints and the TLS flags."
                yield Finding("warning", member.name, message, remedy)
            elif member.id in connected:
                remedy = "Check that it is not hung, and that this host can reach its client URL."
                yield Finding("warning", member.name, f"{message}, but has peers", remedy)
            else:
                yield Finding("warning", member.name, message, _RESTART)
        elif has_quorum and not _serves(member):
            reason = member.errors.get("read", "it has no leader")
            remedy = "Check its log, its disk and its connections to the other members."
            yield Finding("warning", member.name, f"cannot serve reads: {reason}", remedy)
        elif has_quorum and cluster.has_member_list and "status" in member.errors:
            # Only its metrics have been read, and they do not show that it serves requests.
            yield not_checked(member, "the status", "status")
    for other in cluster.other_endpoints:
        reason = other.errors.get("status", "it is not in the member list")
        message = f"is not a responding member of this cluster: {reason}"
        yield Finding("warning", other.endpoint, message, "Correct --endpoints.")
    if not responding:
        return
    voters = [each for each in cluster.members if not each.is_learner]
    if not has_quorum:
        count = f" ({sum(each.responds for each in voters)} of {len(voters)} voters respond)"
        message = "no member that responds has a quorum" + count * cluster.has_member_list
        yield Finding("critical", "", message, _NO_QUORUM)
    elif not cluster.has_member_list:
        source = "members" if "members" in responding[0].errors else "status"
        yield not_checked(responding[0], "the member list", source)
    else:
        yield from _margin(voters)


def _serves(member: MemberObservation) -> bool:
    fenced = member.metrics.value("kvstore_member_fenced")
    return bool(member.has_leader) and member.serves_reads is not False and not fenced


def _margin(voters: list[MemberObservation]) -> Findings:
    healthy = sum(map(_serves, voters))
    margin = healthy - (len(voters) // 2 + 1)
    count = f"{healthy} of {len(voters)} voters are healthy"
    if margin < 0:
        message = f"the cluster has a quorum, but only {count} as seen from this host"
        yield Finding("unknown", "", message)
    elif margin > 0:
        yield Finding("info", "", f"{count}; {margin} more can fail")
    elif healthy < len(voters):
        remedy = "Restore the other members before you restart or upgrade any."
        yield Finding("critical", "", f"{count}; one more failure stops the cluster", remedy)
    else:
        remedy = "Run three or five members in production (`kvstore member add`)."
        yield Finding("warning", "", f"{count}; any failure stops the cluster", remedy)
    if len(voters) > 2 and len(voters) % 2 == 0:
        message = f"{len(voters)} voters tolerate no more failures than {len(voters) - 1}"
        yield Finding("info", "", message)


def versions(cluster: ClusterObservation) -> Findings:
    """Reports members that run different releases."""
    names: dict[str, list[str]] = {}
    earlier = "a kvstore release without diagnostics"
    for member in cluster.responding:
        if member.release:
            release = f"kvstore {member.release}"
        elif member.metrics.by("etcd_server_go_version", "server_go_version"):
            release = f"etcd {member.api_version}"
        elif member.has_diagnostics is False and member.metrics:
            release = earlier
        else:
            yield not_checked(member, "the release", "diagnostics")
            continue
        names.setdefault(release, []).append(member.name)
    summary = "; ".join(f"{release} on {', '.join(each)}" for release, each in names.items())
    if len(names) > 1:
        yield Finding("warning", "", f"versions differ: {summary}", "Finish the rolling upgrade.")
    elif earlier in names:
        yield Finding("unknown", "", f"cannot compare versions: {summary}")
    elif names:
        yield Finding("info", "", summary)


def builds(cluster: ClusterObservation) -> Findings:
    """Mentions the faster build if members run as pure Python."""
    if names := [each.name for each in cluster.responding if each.build == "source"]:
        yield Finding(
            "info",
            "",
            f"pure Python on {', '.join(names)}; the compiled build is faster: use a release, "
            "or install with KVSTORE_COMPILE=1",
        )


def links(cluster: ClusterObservation) -> Findings:
    """Reports slow and missing connections between members that respond."""
    for member in cluster.responding:
        others = [each for each in cluster.responding if each is not member]
        if not cluster.has_member_list:
            yield not_checked(member, "the list of peers", "members")
        elif others and not member.metrics:
            yield not_checked(member, "the peer metrics", "metrics")
        else:
            for other in others:
                yield from _link(member, other)


def _link(member: MemberObservation, other: MemberObservation) -> Findings:
    if other.id not in _peers(member):
        # Learners need not be connected to every member.
        if not (member.is_learner or other.is_learner):
            remedy = "Check firewalls, peer URLs and peer certificates."
            yield Finding("warning", member.name, f"is not connected to {other.name}", remedy)
        return
    times = latency(member, _ROUND_TRIP, To=other.id)
    if times is None:
        yield Finding("unknown", member.name, f"has not timed its link to {other.name} yet")
    elif (median_s := times.exceeded_by(0.5)) >= _SLOW_LINK_S:
        yield Finding(
            "warning",
            member.name,
            f"round trips to {other.name} take over {median_s * 1000:.0f} ms ({times.period})",
            "Check the network and the CPU load. Between distant sites, raise --heartbeat-interval"
            " and --election-timeout.",
        )


def clocks(cluster: ClusterObservation) -> Findings:
    """Reports clocks that differ by more than the limit plus the measurement error."""
    readings = []
    for member in cluster.responding:
        if member.clock_offset_s is None:
            yield not_checked(member, "the clock", "metrics")
        else:
            readings.append((member.clock_offset_s, member.clock_error_s, member.name))
    if not readings:
        return
    ahead = max(readings, key=lambda each: each[0] - each[1])
    behind = min(readings, key=lambda each: each[0] + each[1])
    remedy = "Synchronize the clocks with NTP. Certificates, tokens and backups depend on them."
    if (ahead[0] - ahead[1]) - (behind[0] + behind[1]) > _CLOCK_SKEW_S:
        message = f"the clock of {ahead[2]} is {ahead[0] - behind[0]:.1f} s ahead of {behind[2]}"
        yield Finding("warning", "", message, remedy)
    elif all(abs(offset) - error > _CLOCK_SKEW_S for offset, error, _ in readings):
        message = f"the cluster's clocks differ from this host's by {ahead[0]:+.1f} s"
        yield Finding("warning", "", message, remedy)
