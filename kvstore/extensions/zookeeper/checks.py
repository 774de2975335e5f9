"""What `kvstore doctor` checks about the ZooKeeper port."""

from __future__ import annotations

from typing import Final

from kvstore.extensions.doctor.exposure import exposed_urls, without_certificates
from kvstore.extensions.doctor.findings import Check, Finding, Findings
from kvstore.extensions.doctor.observations import ClusterObservation


def default_user(cluster: ClusterObservation) -> Findings:
    """Reports ports at which clients without credentials get a user's permissions, or avoid the
    authentication that other members require."""
    metric = "kvstore_zookeeper_auth_required"
    secured = [each.name for each in cluster.responding if each.metrics.value(metric)]
    for member in cluster.responding:
        if member.name in secured:
            continue
        flags = member.flags or {}
        if secured and member.metrics and "listen-zookeeper" in flags:
            message = f"ZooKeeper clients need no SASL or certificate here, unlike on {secured[0]}"
            remedy = "Give all members the same --zookeeper-jaas-file and --zookeeper-require-auth."
            yield Finding("warning", member.name, message, remedy)
        exposed = exposed_urls(without_certificates(flags, "listen-zookeeper"))
        if exposed and member.auth_enabled and "zookeeper-user" in flags:
            message = f"any ZooKeeper client at {exposed} has the permissions of --zookeeper-user"
            remedy = "Give the clients passwords or certificates, and remove --zookeeper-user."
            yield Finding("warning", member.name, message, remedy)


def missing_user(cluster: ClusterObservation) -> Findings:
    """Reports what enabling authentication would change for ZooKeeper's clients and keys."""
    for member in cluster.responding:
        flags = member.flags or {}
        if "listen-zookeeper" in flags and not member.auth_enabled:
            if "zookeeper-user" not in flags:
                message = "with authentication, ZooKeeper clients need a login or --zookeeper-user"
                yield Finding("info", member.name, message)
            message = "with authentication, other APIs need the role zookeeper-keys for the tree"
            yield Finding("info", member.name, message)


def ports(cluster: ClusterObservation) -> Findings:
    """Reports who can use the tree, with and without authentication."""
    yield from default_user(cluster)
    yield from missing_user(cluster)


def compaction_by_size(cluster: ClusterObservation) -> Findings:
    """Reports members whose quota a client can fill by rewriting one node."""
    for member in cluster.responding:
        flags = member.flags or {}
        has_quota = not flags.get("quota-backend-bytes", "").startswith("-")
        is_off = flags.get("auto-compaction-quota-percent") == "0"
        if "listen-zookeeper" in flags and has_quota and is_off:
            message = "ZooKeeper clients that rewrite large nodes can fill the quota with history"
            remedy = "Use kvstore 2.0 or later with the default compaction by size."
            yield Finding("warning", member.name, message, remedy)


CHECKS: Final = {"ports": Check(ports), "compaction": Check(compaction_by_size)}
