"""Catalog queries: the instances of a service, and the list of services.

A service can have 10,000 instances, and parsing one takes 10 to 30 µs. Entries are immutable, so a
query captures them atomically and then parses them in time slices.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, NamedTuple

from kvstore.model.names import ServiceName, service_prefix
from kvstore.model.routability import StandbyRule, routable
from kvstore.registry.catalog import Catalog, CatalogEntry, SelfPreservationRecord
from kvstore.registry.limits import READING_SLICE_INSTANCES
from kvstore.registry.selection import Selection
from kvstore.registry.visibility import ServiceFilter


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


async def summarize(
    catalog: Catalog, namespace: str, prefix: str, visible: ServiceFilter | None = None
) -> list[Summary]:
    """Returns summaries of the matching services as of the call, sorted by name."""
    await catalog.wait_ready()
    names, records = catalog.service_names(namespace, prefix), catalog.self_preservation
    if visible is not None:
        names = [name for name in names if visible.includes(name)]
    summaries: list[Any] = [catalog.services[name].summary for name in names]
    outdated = [
        (at, catalog.services[name], catalog.entries(name), records.get(name))
        for at, name in enumerate(names)
        if summaries[at] is None or summaries[at].self_preservation is not records.get(name)
    ]
    work = 0
    for at, service, entries, record in outdated:
        await read_entries(entries)
        summaries[at] = _summary(service.name, entries, record)
        if entries == list(service.entries.values()):
            service.summary = summaries[at]
        if (work := work + len(entries)) >= READING_SLICE_INSTANCES:
            work = 0
            await asyncio.sleep(0)
    return summaries


def _summary(
    name: ServiceName, entries: list[CatalogEntry], self_preservation: SelfPreservationRecord | None
) -> Summary:
    found = [entry.instance for entry in entries if entry.instance is not None]
    return Summary(
        name,
        max((entry.revision for entry in entries), default=0),
        len(found),
        len(routable([each for each in found if each.routable])),
        sum(each.stale for each in found),
        dict(Counter(each.status for each in found)),
        sorted({tag for each in found for tag in each.tags}),
        sorted({each.version for each in found if each.version}),
        self_preservation,
    )
