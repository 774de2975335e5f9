"""What `kvstore doctor` has learned about a cluster. None means that something is unknown."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

from kvstore.cli.divergence import AppliedState

if TYPE_CHECKING:
    from kvstore.client.quotas import Usage


class MetricSamples:
    """One scrape of a member's metrics."""

    def __init__(self, text: str = "") -> None:
        """Raises ValueError unless `text` is in the Prometheus format."""
        from prometheus_client.parser import text_string_to_metric_families

        self.text = text
        self._samples: dict[str, list[tuple[Mapping[str, str], float]]] = {}
        # The gRPC counters are most of the lines, and no check uses them.
        lines = (line for line in text.split("\n") if line.startswith(("etcd_", "kvstore_")))
        for family in text_string_to_metric_families("\n".join(lines)):
            for sample in family.samples:
                if math.isfinite(sample.value):
                    self._samples.setdefault(sample.name, []).append((sample.labels, sample.value))

    def __bool__(self) -> bool:
        return bool(self._samples)

    def value(self, name: str) -> float | None:
        """Returns the value of a metric that has no labels."""
        return next((value for _, value in self._samples.get(name, ())), None)

    def by(self, name: str, label: str, **where: str) -> dict[str, float]:
        """Returns the values of the samples whose labels include `where`, keyed by `label`."""
        return {
            labels[label]: value
            for labels, value in self._samples.get(name, ())
            if label in labels and where.items() <= labels.items()
        }


class BackupCheck(NamedTuple):
    """A member's attempt to read the cluster's newest backup in its destination."""

    name: str
    """Empty if it found none."""
    revision: int
    error: str
    complete: bool


class ClientActivity(NamedTuple):
    """The gRPC traffic between one host and one member."""

    host: str
    connections: int
    requests_per_s: float
    frames_per_s: float


class PrefixSize(NamedTuple):
    """The keys with a prefix. The empty prefix stands for keys that have none."""

    prefix: str
    keys: int
    size_bytes: int | None
    """Of the current keys and values."""
    history_bytes: int | None = None
    writers: tuple[str, ...] = ()
    """The first of the users, other than administrators, that may write such keys."""


@dataclass
class MemberObservation:
    """One member, or an endpoint that could not be matched to a member (its `id` is empty)."""

    name: str
    endpoint: str
    id: str = ""
    is_learner: bool = False
    peer_urls: tuple[str, ...] = ()
    client_urls: tuple[str, ...] = ()
    errors: dict[str, str] = field(default_factory=dict)
    """Why a source is missing, by source, such as status, read, diagnostics, metrics or backup."""

    # From the etcd API.
    cluster_id: str = ""
    api_version: str = ""
    has_leader: bool | None = None
    is_leader: bool = False
    serves_reads: bool | None = None
    """Whether a linearizable read succeeded, which requires a quorum."""
    revision: int | None = None
    applied: AppliedState | None = None
    """The applied index and its revision, unless they changed while they were read."""
    db_bytes: int | None = None
    db_in_use_bytes: int | None = None
    quota_bytes: int | None = None
    alarms: list[str] | None = None
    auth_enabled: bool | None = None

    # From the diagnostics RPC, or from HTTP as far as possible.
    has_diagnostics: bool | None = None
    """Whether the member implements the RPC."""
    release: str = ""
    platform: str = ""
    build: str = ""
    """`compiled`, or `source` for pure Python."""
    flags: dict[str, str] | None = None
    clock_offset_s: float | None = None
    """How far the member's clock is ahead of this host's."""
    clock_error_s: float = 0.0
    certificate_expiry: float | None = None
    """When the certificate that the endpoint presented expires."""
    has_backup: bool | None = None
    backup_revision: int = 0
    """The revision of the last good backup that the member knows of."""
    backup: BackupCheck | None = None
    clients: list[ClientActivity] | None = None
    earlier_metrics: MetricSamples = field(default_factory=MetricSamples)
    """The metrics before the sample."""
    metrics: MetricSamples = field(default_factory=MetricSamples)

    @property
    def responds(self) -> bool:
        return self.has_leader is not None


@dataclass
class ClusterObservation:
    """The input of all checks."""

    time: float
    members: list[MemberObservation] = field(default_factory=list)
    other_endpoints: list[MemberObservation] = field(default_factory=list)
    """The given endpoints at which no listed member responded."""
    has_member_list: bool = False
    """If false, `members` holds the given endpoints."""
    prefixes: list[PrefixSize] | None = None
    space: dict[str, int] | None = None
    """The fields of the diagnostics RPC's `Space`."""
    prefixes_error: str = ""
    """Why `prefixes` is missing or covers only some keys."""
    usage: list[Usage] | None = None
    """Its `delayed` and `rejected` count only the requests during the sample."""
    usage_error: str = ""
    """Why the request for `usage` failed, if one was sent."""

    @property
    def responding(self) -> list[MemberObservation]:
        return [member for member in self.members if member.responds]


# ---- latency ------------------------------------------------------------------------------------
# Reads latency histograms.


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
