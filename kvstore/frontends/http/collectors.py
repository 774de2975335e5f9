"""Prometheus collectors that read the member's state at scrape time."""

from __future__ import annotations

import os
import resource
from collections.abc import Callable, Iterator
from operator import attrgetter

from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from kvstore.base.memory import MEMORY
from kvstore.base.metrics import Metrics, by_label
from kvstore.base.network.listeners import connection_counts
from kvstore.errors import DISK_STALLED
from kvstore.frontends.http.flow_control import RESPONSE_BUDGET
from kvstore.frontends.http.site import served_by_port
from kvstore.pb.names import alarm_name
from kvstore.store.member.member import Member
from kvstore.store.member.results import MemberStatus

GaugeReader = Callable[[Member, MemberStatus], float]

_GAUGES: tuple[tuple[str, str, GaugeReader], ...] = (
    (
        "etcd_server_has_leader",
        "Whether or not a leader exists. 1 is existence, 0 is not.",
        lambda member, _: bool(member.leader_id),
    ),
    (
        "etcd_server_is_leader",
        "Whether or not this member is a leader. 1 if is, 0 otherwise.",
        lambda member, _: member.is_leader,
    ),
    (
        "etcd_server_is_learner",
        "Whether or not this member is a learner. 1 if is, 0 otherwise.",
        lambda member, _: member.cluster.is_learner,
    ),
    (
        "etcd_debugging_auth_revision",
        "The current revision of auth store.",
        lambda member, _: member.machine.auth.revision,
    ),
    (
        "etcd_server_proposals_committed_total",
        "The total number of consensus proposals committed.",
        lambda _, status: status.raft_index,
    ),
    (
        "etcd_server_proposals_applied_total",
        "The total number of consensus proposals applied.",
        lambda _, status: status.applied_index,
    ),
    (
        "etcd_server_proposals_pending",
        "The current number of pending proposals to commit.",
        lambda member, _: member.status.pending_proposals,
    ),
    (
        "etcd_server_quota_backend_bytes",
        "Current backend storage quota size in bytes.",
        lambda _, status: max(status.quota, 0),
    ),
    (
        "etcd_mvcc_db_total_size_in_bytes",
        "Total size of the underlying database physically allocated in bytes.",
        lambda _, status: status.db_size,
    ),
    (
        "etcd_mvcc_db_total_size_in_use_in_bytes",
        "Total size of the underlying database logically in use in bytes.",
        lambda _, status: status.db_in_use,
    ),
    (
        "kvstore_quota_charged_bytes",
        "Estimated part of the quota that this member cannot free by discarding history.",
        lambda member, _: member.maintenance.quota.charged_bytes,
    ),
    (
        "etcd_debugging_mvcc_current_revision",
        "The current revision of store.",
        lambda member, _: member.revision,
    ),
    (
        "etcd_debugging_mvcc_compact_revision",
        "The revision of the last compaction in store.",
        lambda member, _: max(member.machine.compact_revision, 0),
    ),
    (
        "etcd_debugging_mvcc_watch_stream_total",
        "Total number of watch streams.",
        lambda member, _: member.kv.watches.streams,
    ),
    (
        "etcd_debugging_mvcc_watcher_total",
        "Total number of watchers.",
        lambda member, _: member.kv.watches.watchers,
    ),
    (
        "etcd_debugging_mvcc_slow_watcher_total",
        "Total number of unsynced slow watchers.",
        lambda member, _: member.kv.watches.slow_watchers,
    ),
    (
        "kvstore_watch_responses_pending",
        "Number of watch responses waiting to be read by clients.",
        lambda member, _: member.kv.watches.pending,
    ),
    ("kvstore_raft_term", "The current Raft term.", lambda _, status: status.raft_term),
    (
        "kvstore_disk_free_bytes",
        "Free disk space in bytes on the data or WAL volume, whichever has less.",
        lambda member, _: member.maintenance.disk.free_bytes,
    ),
    (
        "kvstore_disk_missing_bytes",
        "Disk space in bytes that the member lacks for its quota, counting its own files as free.",
        lambda member, _: member.maintenance.disk.missing_bytes,
    ),
    (
        "kvstore_member_fenced",
        (
            "1 if this member has stopped participating in the cluster because its disk is full "
            "or stalled."
        ),
        lambda member, _: member.maintenance.disk.fenced,
    ),
    (
        "kvstore_disk_stalled",
        "1 if disk operations on this member are stalled.",
        lambda member, _: member.maintenance.disk.problem is DISK_STALLED,
    ),
    (
        "kvstore_member_repairing",
        "1 if this member is recovering a lost part of its log from its peers.",
        lambda member, _: member.status.repairing,
    ),
    ("kvstore_leases", "Current number of leases.", lambda member, _: len(member.machine.leases)),
)


class MemberCollector(Collector):
    """Exports the member's state, using etcd's metric names where they exist."""

    def __init__(self, member: Member) -> None:
        self._member = member

    def collect(self) -> Iterator[Metric]:
        member = self._member
        status, machine = member.status.endpoint(), member.machine
        for name, text, read in _GAUGES:
            yield GaugeMetricFamily(name, text, value=read(member, status))
        for name, text, count in (
            ("etcd_mvcc_put", "Total number of puts seen by this member.", machine.puts),
            ("etcd_mvcc_delete", "Total number of deletes seen by this member.", machine.deletes),
        ):
            yield CounterMetricFamily(name, text, value=count)
        text = "Total number of repairs of this member's files, including those before a restart."
        yield by_label(
            CounterMetricFamily, "kvstore_repairs", text, "kind", member.status.repairs.totals
        )
        if (keys := member.status.keys.read()) is not None:
            yield GaugeMetricFamily(
                "etcd_debugging_mvcc_keys_total", "Total number of keys.", value=keys
            )
        applied = HistogramMetricFamily(
            "etcd_server_apply_duration_seconds",
            "Latency distribution of applying committed entries, measured per batch.",
            labels=["version", "op", "success"],
        )
        durations = member.status.apply_durations
        applied.add_metric(["v3", "Batch", "true"], durations.buckets(), durations.sum_s)
        yield applied
        version = member.machine.cluster_version
        member_id = f"{member.member_id:x}"
        for name, text, labels, rows in (
            ("etcd_server_id", "Server or member ID in hexadecimal.", ["server_id"], [[member_id]]),
            (
                "etcd_server_version",
                "The etcd API version that this member implements. 1 for the version in the label.",
                ["server_version"],
                [[status.version]],
            ),
            (
                "etcd_cluster_version",
                "The cluster version. 1 for the version in the label.",
                ["cluster_version"],
                [[version.rpartition(".")[0]]] if version else [],
            ),
            (
                "etcd_network_known_peers",
                "The current number of known peers.",
                ["Local", "Remote"],
                [[member_id, f"{remote:x}"] for remote in member.cluster.remote_members],
            ),
            (
                "etcd_network_active_peers",
                "The current number of active peer connections.",
                ["Local", "Remote"],
                [[member_id, f"{remote:x}"] for remote in member.cluster.connected_members],
            ),
            (
                "etcd_debugging_server_alarms",
                "Alarms for every member in cluster. 1 for the active ones.",
                ["server_id", "alarm_type"],
                [[f"{owner:x}", alarm_name(alarm)] for owner, alarm in member.status.alarms()],
            ),
        ):
            family = GaugeMetricFamily(name, text, labels=labels)
            for row in rows:
                family.add_metric(row, 1)
            yield family


class HealthCollector(Collector):
    """Exports /health results. etcd's names lack the `_total` suffix that the library adds to
    counters."""

    def __init__(self, metrics: Metrics) -> None:
        self._metrics = metrics

    def collect(self) -> Iterator[Metric]:
        for name, text, value in (
            (
                "etcd_server_health_success",
                "The total number of successful health checks.",
                self._metrics.health_successes,
            ),
            (
                "etcd_server_health_failures",
                "The total number of failed health checks.",
                self._metrics.health_failures,
            ),
        ):
            family = Metric(name, text, "unknown")
            family.add_sample(name, {}, value)
            yield family


class OsCollector(Collector):
    """Exports file descriptor usage and its limit."""

    def collect(self) -> Iterator[Metric]:
        soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        yield GaugeMetricFamily("os_fd_limit", "The file descriptor limit.", value=soft)
        yield GaugeMetricFamily(
            "os_fd_used", "The number of used file descriptors.", value=_open_files()
        )


class AccountCollector(Collector):
    """Exports the shares of the member's account: memory, and the work and growth of writes."""

    def __init__(self, member: Member) -> None:
        self._shares = [*MEMORY.shares, member.work.measured_work, member.work.measured_growth]

    def collect(self) -> Iterator[Metric]:
        for family, name, text, value in (
            (
                GaugeMetricFamily,
                "kvstore_account_reserved_bytes",
                "Bytes that are reserved for clients",
                attrgetter("used_bytes"),
            ),
            (
                GaugeMetricFamily,
                "kvstore_account_limit_bytes",
                "Bytes that may be reserved for clients",
                attrgetter("limit_bytes"),
            ),
            (
                GaugeMetricFamily,
                "kvstore_account_waiting",
                "Requests that are waiting for a reservation",
                lambda share: len(share.waiting),
            ),
            (
                CounterMetricFamily,
                "kvstore_account_rejections",
                "Requests rejected for lack of a reservation",
                attrgetter("rejections"),
            ),
            (
                CounterMetricFamily,
                "kvstore_account_evictions",
                "Connections and streams closed to reclaim memory",
                attrgetter("evictions"),
            ),
        ):
            values = {share.name: value(share) for share in self._shares}
            yield by_label(family, name, f"{text}, by share.", "share", values)


class PortsCollector(Collector):
    """Exports client connections and shared responses by listener type, and unsent responses."""

    def collect(self) -> Iterator[Metric]:
        yield by_label(
            GaugeMetricFamily,
            "kvstore_port_connections",
            "Open client connections, by listener type.",
            "port",
            {each.port: each.connected for each in connection_counts()},
        )
        yield by_label(
            CounterMetricFamily,
            "kvstore_port_refused_connections",
            "Connections rejected because too many files were open, by listener type.",
            "port",
            {each.port: each.refused for each in connection_counts()},
        )
        yield by_label(
            CounterMetricFamily,
            "kvstore_http_fast_path_responses",
            "HTTP responses sent without running a handler, by listener type.",
            "port",
            dict(sorted(served_by_port().items())),
        )
        yield GaugeMetricFamily(
            "kvstore_http_unsent_bytes",
            "Memory held by HTTP responses that clients have not read yet.",
            value=RESPONSE_BUDGET.bytes,
        )
        yield CounterMetricFamily(
            "kvstore_http_evicted_connections",
            "HTTP connections closed because unsent responses exceeded their memory budget.",
            value=RESPONSE_BUDGET.closed,
        )


def _open_files() -> int:
    try:
        return len(os.listdir("/proc/self/fd"))
    except FileNotFoundError:
        return len(os.listdir("/dev/fd"))
