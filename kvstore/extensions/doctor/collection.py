"""Finds the members of a cluster and examines them concurrently, within a time limit."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import partial

from kvstore.cli.context import Session
from kvstore.client.transport.endpoints import Endpoint
from kvstore.extensions.doctor.observations import ClusterObservation, MemberObservation
from kvstore.extensions.doctor.probe import BACKUP_LISTING_S, Probe
from kvstore.extensions.doctor.redaction import without_credentials
from kvstore.pb import rpc_pb2


def collect(
    session: Session, sample_s: float, scan_s: float, backup_s: float = 0.0, *, usage: bool = True
) -> ClusterObservation:
    """Examines the cluster. A `scan_s` of 0 omits the prefixes, and a `backup_s` of 0 the backup.

    Each of the five steps takes at most twice the command timeout, plus its sample, scan or read.
    """
    limit_s = 2 * session.timeout_s
    named = tuple(dict.fromkeys(map(without_credentials, session.endpoints)))
    with ExitStack() as stack:

        def identify(endpoints: Iterable[str]) -> list[Probe]:
            probes = [
                stack.enter_context(closing(Probe(session, each, named))) for each in endpoints
            ]
            _run([job for each in probes for job in (each.read_status, each.read_http)], limit_s)
            for each in probes:
                each.complete_status()
            return probes

        given = identify(named)
        cluster = ClusterObservation(time.time())
        listing = [each for each in given if each.member_list]
        if listing:
            source = max(listing, key=lambda each: bool(each.member.has_leader))
            reached = {_bare(each.member.endpoint) for each in given}
            found = {each.member.id for each in given}
            advertised = identify(
                url
                for entry in source.member_list
                if f"{entry.ID:x}" not in found
                for url in _client_urls(entry, secure=_uses_tls(session))
                if _bare(url) not in reached
            )
            probes = _match(cluster, source, given, advertised)
        else:
            probes = list({each.member.id or each.member.endpoint: each for each in given}.values())
            cluster.members = [each.member for each in probes]

        probes = [each for each in probes if each.member.responds]
        jobs = [partial(each.sample, sample_s) for each in probes]
        if usage:
            jobs.append(partial(_sample_usage, cluster, probes, sample_s))
        _run([*jobs, *(each.read_through_quorum for each in probes)], limit_s + sample_s)
        if scan_s:
            _scan(cluster, probes, scan_s, limit_s)
        if backup_s:
            scheduled = [each for each in probes if each.member.has_backup is not None]
            jobs = [partial(each.read_backup, backup_s) for each in scheduled]
            _run(jobs, limit_s + backup_s + BACKUP_LISTING_S)
        # Closing the clients fails the requests that are still in flight. Ignore their results.
        members = [replace(each, errors=dict(each.errors)) for each in cluster.members]
        return replace(cluster, members=members)


def _run(jobs: Iterable[Callable[[], None]], limit_s: float) -> None:
    """Runs the jobs concurrently, and abandons those that exceed the limit."""
    deadline = time.monotonic() + limit_s
    threads = [threading.Thread(target=job, daemon=True) for job in jobs]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))


def _bare(url: str) -> str:
    return without_credentials(url).rpartition("://")[2]


def _uses_tls(session: Session) -> bool:
    tls = session.tls
    secure = any(each.startswith(("https:", "unixs:")) for each in session.endpoints)
    return secure or bool(tls["ca"] or tls["cert"])


def _client_urls(entry: rpc_pb2.Member, *, secure: bool) -> list[str]:
    """Returns the usable URLs. If the user chose TLS, credentials are never sent without it."""
    urls = []
    for url in map(without_credentials, entry.clientURLs):
        with suppress(ValueError):
            if Endpoint.parse(url).secure or not secure:
                urls.append(url)
    return urls


def _match(
    cluster: ClusterObservation, source: Probe, given: list[Probe], advertised: list[Probe]
) -> list[Probe]:
    """Adds the listed members to `cluster`, and returns the probes that reached them."""
    cluster.has_member_list = True
    probes = []
    everything = sorted((*given, *advertised), key=lambda each: "status" in each.member.errors)
    for entry in sorted(source.member_list, key=lambda each: (each.name, each.ID)):
        member_id = f"{entry.ID:x}"
        probe = next((each for each in everything if _is_listed_as(each.member, entry)), None)
        if probe is not None:
            probes.append(probe)
            member = probe.member
        else:
            member = _unreached(entry, everything)
        member.id, member.name, member.is_learner = (
            member_id,
            entry.name or member_id,
            entry.isLearner,
        )
        member.peer_urls = tuple(map(without_credentials, entry.peerURLs))
        member.client_urls = tuple(map(without_credentials, entry.clientURLs))
        cluster.members.append(member)
    ids = {each.id for each in cluster.members}
    urls = {_bare(url) for each in cluster.members for url in each.client_urls}
    cluster.other_endpoints = [
        each.member
        for each in given
        if each.member.id not in ids and (each.member.id or _bare(each.member.endpoint) not in urls)
    ]
    return probes


def _is_listed_as(member: MemberObservation, entry: rpc_pb2.Member) -> bool:
    """Without a login or metrics, a member that responds does not reveal its ID."""
    if member.id or not member.responds:
        return member.id == f"{entry.ID:x}"
    return _bare(member.endpoint) in map(_bare, entry.clientURLs)


def _unreached(entry: rpc_pb2.Member, probes: list[Probe]) -> MemberObservation:
    urls = {_bare(url) for url in entry.clientURLs}
    tried = next((each.member for each in probes if _bare(each.member.endpoint) in urls), None)
    if tried is None:
        reason = "it advertises no usable client URL" if urls else "it has never started"
    elif tried.responds:
        reason = f"another member responds at {tried.endpoint}"
    else:
        reason = f"{tried.endpoint}: {tried.errors.get('status', 'timed out')}"
    return MemberObservation("", tried.endpoint if tried else "", errors={"status": reason})


def _sample_usage(cluster: ClusterObservation, probes: list[Probe], sample_s: float) -> None:
    """Reads the usage from the first voter that reports it. A member of version 1.1 cannot."""
    for probe in sorted(probes, key=lambda each: not each.member.is_leader):
        member = probe.member
        if "status" in member.errors or member.is_learner or not member.has_leader:
            continue
        cluster.usage_error = "timed out"
        cluster.usage, cluster.usage_error = probe.sample_usage(sample_s)
        if cluster.usage is not None:
            return


def _scan(cluster: ClusterObservation, probes: list[Probe], scan_s: float, limit_s: float) -> None:
    """Measures the prefixes on one member, preferably a healthy follower."""
    usable = [each for each in probes if "status" not in each.member.errors]
    if not usable:
        cluster.prefixes_error = "no member accepted requests"
        return
    probe = max(
        usable,
        key=lambda each: (
            bool(each.member.has_diagnostics),
            bool(each.member.serves_reads),
            not each.member.is_leader,
        ),
    )
    cluster.prefixes_error = f"{probe.member.name}: timed out"

    def scan() -> None:
        cluster.prefixes, cluster.space, cluster.prefixes_error = probe.scan_prefixes(scan_s)

    _run([scan], limit_s + scan_s)
