"""Answers from the catalog: the instances of a service, and what services there are.

A service can have ten thousand instances, and reading one for the first time takes 10 to 30 µs. So
the entries of an answer are chosen at once (they never change), and then read in slices.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from kvstore.model.names import ServiceName, service_prefix
from kvstore.model.routability import StandbyRule, routable
from kvstore.registry.catalog import Catalog, Entry, GuardNote, Service
from kvstore.registry.limits import READING_SLICE_INSTANCES
from kvstore.registry.selection import Selection

__all__ = ("Answer", "Summary", "chosen_entries", "read_entries", "read_service", "summarise")


class Answer(NamedTuple):
    """The instances of a service."""

    revision: int
    """The store's revision that it is as of."""
    service_revision: int
    entries: list[Entry]
    """Those that were wanted, in order; each is an instance."""
    fell_back: bool
    guard: GuardNote | None
    strays: dict[bytes, str]
    standby: StandbyRule
    """Which of the healthy entries receive no traffic."""


class Summary(NamedTuple):
    """One service in a list."""

    name: ServiceName
    revision: int
    """The newest revision of its instances. That follows from the store, so it is the same at every
    member. `Catalog.service_revision` also counts instances that went, as far as this member has
    seen it."""
    instances: int
    routable: int
    stale: int
    by_status: dict[str, int]
    tags: list[str]
    versions: list[str]
    guard: GuardNote | None


async def read_entries(entries: Iterable[Entry]) -> None:
    """Reads the JSON of entries, in slices."""
    for at, entry in enumerate(entries, 1):
        entry.instance  # noqa: B018 - reads it
        if at % READING_SLICE_INSTANCES == 0:
            await asyncio.sleep(0)


def chosen_entries(entries: Iterable[Entry], selection: Selection) -> tuple[list[Entry], bool]:
    """The entries that a selection chooses of a service, and whether it fell back."""
    by_name = {entry.name: entry for entry in entries if entry.instance is not None}
    chosen, fell_back = selection.choose(entry.known for entry in by_name.values())
    return [by_name[instance.name] for instance in chosen], fell_back


async def read_service(catalog: Catalog, name: ServiceName, selection: Selection) -> Answer:
    """The instances of one service as of now."""
    await catalog.wait_ready()
    revision, guard = catalog.revision, catalog.guards.get(name)
    service_revision = catalog.service_revision(name)
    entries = catalog.entries(name)
    prefix = service_prefix(name)
    strays = {key: why for key, why in catalog.strays.items() if key.startswith(prefix)}
    await read_entries(entries)
    chosen, fell_back = chosen_entries(entries, selection)
    for entry in entries:
        if entry.problem:
            strays[prefix + entry.name.id.encode()] = entry.problem
    standby = StandbyRule()
    if not selection.omits_standby:
        standby = selection.standby_rule(each.known for each in entries if not each.problem)
    return Answer(revision, service_revision, chosen, fell_back, guard, strays, standby)


async def summarise(catalog: Catalog, namespace: str, prefix: str) -> list[Summary]:
    """Services by name."""
    await catalog.wait_ready()
    found = [
        (service, list(service.entries.values()), catalog.guards.get(name))
        for name, service in sorted(catalog.services.items())
        if namespace in ("", name.namespace) and name.service.startswith(prefix)
    ]
    summaries = []
    for service, entries, guard in found:
        await read_entries(entries)
        summaries.append(_summary(service, entries, guard))
    return summaries


def _summary(service: Service, entries: list[Entry], guard: GuardNote | None) -> Summary:
    found = [entry.instance for entry in entries if entry.instance is not None]
    return Summary(
        service.name,
        max((entry.revision for entry in entries), default=0),
        len(found),
        len(routable([each for each in found if each.routable])),
        sum(each.stale for each in found),
        dict(Counter(each.status for each in found)),
        sorted({tag for each in found for tag in each.tags}),
        sorted({each.version for each in found if each.version}),
        guard,
    )
