"""Catalog queries: the instances of a service, and the list of services.

A service can have 10,000 instances, and parsing one takes 10 to 30 µs. Entries are immutable, so a
lookup captures them atomically and then parses them in time slices.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from kvstore.model.names import ServiceName, service_prefix
from kvstore.model.routability import StandbyRule, routable
from kvstore.registry.catalog import Catalog, CatalogEntry, SelfPreservationRecord, Service
from kvstore.registry.limits import READING_SLICE_INSTANCES
from kvstore.registry.selection import Selection


class LookupResult(NamedTuple):
    """The result of looking up a service."""

    revision: int
    """The store revision that the result reflects."""
    service_revision: int
    entries: list[CatalogEntry]
    """The selected entries, in order. All are valid instances."""
    fell_back: bool
    self_preservation: SelfPreservationRecord | None
    invalid_keys: dict[bytes, str]
    standby: StandbyRule
    """Which of the healthy entries receive no traffic."""


@dataclass
class Summary:
    """A service's row in the service list."""

    name: ServiceName
    revision: int
    """The highest revision among the service's instances, which is the same on every member.
    `Catalog.service_revision` also reflects the removals that this member has observed."""
    instances: int
    routable: int
    stale: int
    by_status: dict[str, int]
    tags: list[str]
    versions: list[str]
    self_preservation: SelfPreservationRecord | None
    encoded: bytes = b""
    """The protobuf encoding, cached by the gRPC front end."""


async def read_entries(entries: Iterable[CatalogEntry]) -> None:
    """Parses entries, yielding to the event loop periodically."""
    for at, entry in enumerate(entries, 1):
        entry.instance  # noqa: B018 - parses and caches the value
        if at % READING_SLICE_INSTANCES == 0:
            await asyncio.sleep(0)


def chosen_entries(
    entries: Iterable[CatalogEntry], selection: Selection
) -> tuple[list[CatalogEntry], bool]:
    """Returns a service's selected entries, and whether the selection fell back to unhealthy
    ones."""
    by_name = {entry.name: entry for entry in entries if entry.instance is not None}
    chosen, fell_back = selection.choose(entry.valid_instance for entry in by_name.values())
    return [by_name[instance.name] for instance in chosen], fell_back


async def read_service(catalog: Catalog, name: ServiceName, selection: Selection) -> LookupResult:
    """Returns a service's current instances."""
    await catalog.wait_ready()
    revision, self_preservation = catalog.revision, catalog.self_preservation.get(name)
    service_revision = catalog.service_revision(name)
    entries = catalog.entries(name)
    prefix = service_prefix(name)
    invalid_keys = {
        key: reason for key, reason in catalog.invalid_keys.items() if key.startswith(prefix)
    }
    await read_entries(entries)
    chosen, fell_back = chosen_entries(entries, selection)
    for entry in entries:
        if entry.problem:
            invalid_keys[prefix + entry.name.id.encode()] = entry.problem
    standby = StandbyRule()
    if not selection.omits_standby:
        standby = selection.standby_rule(
            each.valid_instance for each in entries if not each.problem
        )
    return LookupResult(
        revision, service_revision, chosen, fell_back, self_preservation, invalid_keys, standby
    )


async def summarize(catalog: Catalog, namespace: str, prefix: str) -> list[Summary]:
    """Returns summaries of the matching services, sorted by name."""
    await catalog.wait_ready()
    summaries: list[Summary] = []
    work = 0
    for name in catalog.service_names(namespace, prefix):
        service = catalog.service(name)
        if service is None:
            continue
        summary: Summary | None = service.summary
        if summary is None or summary.self_preservation is not catalog.self_preservation.get(name):
            await read_entries(catalog.entries(name))
            summary = service.summary = _summary(service, catalog.self_preservation.get(name))
            work += len(service.entries)
        summaries.append(summary)
        if work >= READING_SLICE_INSTANCES or len(summaries) % READING_SLICE_INSTANCES == 0:
            work = 0
            await asyncio.sleep(0)
    return summaries


def _summary(service: Service, self_preservation: SelfPreservationRecord | None) -> Summary:
    found = list(service.instances())
    return Summary(
        service.name,
        max((entry.revision for entry in service.entries.values()), default=0),
        len(found),
        len(routable([each for each in found if each.routable])),
        sum(each.stale for each in found),
        dict(Counter(each.status for each in found)),
        sorted({tag for each in found for tag in each.tags}),
        sorted({each.version for each in found if each.version}),
        self_preservation,
    )
