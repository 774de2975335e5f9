"""Exports renamed metrics under both names, so that existing dashboards keep working."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from prometheus_client.metrics_core import Metric

_PREFERRED_NAMES: Final = {
    "kvstore_stands_aside": "kvstore_member_fenced",
    "kvstore_disk_hangs": "kvstore_disk_stalled",
    "kvstore_long_loop_turns": "kvstore_event_loop_stalls",
    "kvstore_gateway_calls": "kvstore_gateway_requests",
    "kvstore_gateway_grant_questions": "kvstore_gateway_grant_requests",
}
"""The preferred name of each metric family, by its original name. Counters omit `_total`."""


def with_aliases(families: Iterable[Metric]) -> Iterator[Metric]:
    """Yields every family, followed by a copy under its preferred name if it has one."""
    for family in families:
        yield family
        if name := _PREFERRED_NAMES.get(family.name):
            alias = Metric(name, family.documentation, family.type)
            alias.samples = [
                sample._replace(name=name + sample.name.removeprefix(family.name))
                for sample in family.samples
            ]
            yield alias
