"""Prometheus metrics of the usage and the quotas.

A cluster may have thousands of users and namespaces. For each kind of subject and of resource, only
those that use the most and those that are closest to their limit are exported, so an alert on a
limit misses none of the worst.

Scrapes are anonymous. With authentication, the names are therefore replaced by ranks, unless the
operator has made them public.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from heapq import nlargest
from typing import TYPE_CHECKING, Final, NamedTuple

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from kvstore.base.metrics import by_label
from kvstore.registry.usage.reports import UsageReports
from kvstore.registry.usage.rows import RowBuilder, UsageRow
from kvstore.store.statemachine.quotas.table import UNLIMITED, SubjectKind, Usage

if TYPE_CHECKING:
    from kvstore.store.member.member import Member

SUBJECTS_MAX: Final = 20
_RECOUNT_MIN_S: Final = 10.0
_RECOUNT_FACTOR: Final = 100
"""Namespaces without a quota are counted again after this multiple of the time that it took."""
_LABELS: Final = ("kind", "name", "resource")


class _Resource(NamedTuple):
    name: str
    is_stored: bool
    used: Callable[[UsageRow], float]


_RESOURCES: Final = (
    _Resource("bytes", True, lambda row: row.stored.size_bytes),
    _Resource("keys", True, lambda row: row.stored.keys),
    _Resource("instances", True, lambda row: row.stored.instances),
    _Resource("leases", False, lambda row: row.leases),
    _Resource("watches", False, lambda row: row.watches),
    _Resource("rate", False, lambda row: row.requests_per_s),
)
"""In the order of the fields of `Limits`."""


class UsageCollector(Collector):
    """Exports the stored usage and the leases of the cluster, and this member's activity."""

    def __init__(self, member: Member, reports: UsageReports, names_are_public: bool) -> None:
        self._member = member
        self._names_are_public = names_are_public
        self._reports = reports
        self._counted: dict[bytes, Usage] = {}
        self._was_scraped = asyncio.Event()
        member.supervisor.start("usage of namespaces", self._count_while_scraped)

    async def _count_while_scraped(self) -> None:
        member, counted_revision = self._member, 0
        while True:
            await self._was_scraped.wait()
            began, revision = member.clock(), member.revision
            namespaces = self._reports.namespaces()
            is_complete = all(
                each.name in self._counted or each in member.machine.usage for each in namespaces
            )
            if revision != counted_revision or not is_complete:
                self._counted, counted_revision = await self._reports.count(namespaces), revision
            self._was_scraped.clear()
            await asyncio.sleep(max(_RECOUNT_FACTOR * (member.clock() - began), _RECOUNT_MIN_S))

    def collect(self) -> Iterator[Metric]:
        """Yields the metrics. Namespaces without a quota are missing from the first scrape."""
        self._was_scraped.set()
        machine, accounts = self._member.machine, self._member.accounts
        builder = RowBuilder(machine, [self._reports.local_activity()], self._counted, {})
        namespaces = (each for each in self._reports.namespaces() if each.name in self._counted)
        subjects = sorted({*namespaces, *builder.users(), *machine.quotas.limits})
        rows = [builder.row(each) for each in subjects]
        used = GaugeMetricFamily(
            "kvstore_usage", "What a prefix, namespace, user or role uses.", labels=_LABELS
        )
        limits = GaugeMetricFamily("kvstore_usage_limit", "The quota for it.", labels=_LABELS)
        shows_names = self._names_are_public or not machine.auth.enabled
        for kind in SubjectKind:
            of_kind = [row for row in rows if row.subject.kind == kind]
            _add_samples(kind, of_kind, used, limits, shows_names)
        yield used
        yield limits
        yield by_label(
            CounterMetricFamily,
            "kvstore_rate_limited_requests",
            "Requests that the rate limit of a user or role has delayed or rejected.",
            "outcome",
            {"delayed": accounts.delayed, "rejected": accounts.rejected},
        )
        yield CounterMetricFamily(
            "kvstore_fair_share_delayed_requests",
            "Requests that have waited because their client had its share of the work in flight.",
            value=self._member.work.delayed,
        )


def _add_samples(
    kind: SubjectKind,
    rows: list[UsageRow],
    used: GaugeMetricFamily,
    limits: GaugeMetricFamily,
    shows_names: bool,
) -> None:
    for position, resource in enumerate(_RESOURCES):
        has_keys = kind in (SubjectKind.PREFIX, SubjectKind.NAMESPACE)
        if resource.is_stored != has_keys and (resource.is_stored or kind is SubjectKind.PREFIX):
            continue
        samples = [(resource.used(row), row.limits[position], row.subject.name) for row in rows]
        limited = [each for each in samples if each[1] != UNLIMITED]
        fullest = nlargest(SUBJECTS_MAX, limited, key=lambda each: each[0] / max(each[1], 1))
        # The fullest come first, so that an alert keeps its rank while others change.
        ranked = dict.fromkeys([*fullest, *nlargest(SUBJECTS_MAX, samples)])
        for rank, (amount, limit, name) in enumerate(ranked, 1):
            shown = name.decode(errors="backslashreplace") if shows_names else f"#{rank}"
            labels = kind.name.lower(), shown, resource.name
            used.add_metric(labels, amount)
            if limit != UNLIMITED:
                limits.add_metric(labels, limit)
