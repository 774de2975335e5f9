"""Synchronizes this registry with a source registry, once or continuously.

Instances are read and written as raw keys so that each write can be conditional on the key's
revision. A concurrent direct registration is therefore never overwritten.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Final

from kvstore.agent.importer import limits
from kvstore.agent.importer.plan import Change, Here, Plan, is_copy, plan, plan_removal
from kvstore.agent.importer.source import Seen, Source, SourceError
from kvstore.client.aio import AsyncClient
from kvstore.client.txn import Delete, ModRevision, Put
from kvstore.errors import EtcdError
from kvstore.model.instances import decode, encode
from kvstore.model.names import (
    DEFAULT_NAMESPACE,
    SERVICES_PREFIX,
    InstanceName,
    Invalid,
    instance_key,
    split_key,
)

__all__ = ("Importer", "carry_out", "read_here")

_PREFIX: Final = SERVICES_PREFIX + f"{DEFAULT_NAMESPACE}/".encode()


async def read_here(client: AsyncClient, prefix: bytes = _PREFIX) -> dict[InstanceName, Here]:
    """Returns all local instances under `prefix`, by default those in the default namespace."""
    found = {}
    async for pair in client.scan(prefix):
        try:
            name = split_key(pair.key)
            found[name] = Here(decode(pair.value, name), pair.mod_revision)
        except Invalid:
            continue  # not an instance, so not an imported copy
    return found


async def carry_out(client: AsyncClient, changes: Iterable[Change]) -> list[Change]:
    """Applies the changes and returns those that failed because of a concurrent write."""
    slots = asyncio.Semaphore(limits.AT_ONCE)

    async def make(change: Change) -> bool:
        key = instance_key(change.name)
        after = change.after
        operation = Delete(key) if after is None else Put(key, encode(after))
        unchanged = ModRevision(key) == change.revision
        async with slots:
            return (await client.txn().when(unchanged).then(operation).commit()).succeeded

    wanted = list(changes)
    made = await asyncio.gather(*map(make, wanted))
    return [change for change, succeeded in zip(wanted, made, strict=True) if not succeeded]


_Planning = Callable[[dict[InstanceName, Here]], Plan]


class Importer:
    """Imports from one source registry, identified by `origin`."""

    def __init__(
        self,
        client: AsyncClient,
        origin: str,
        now_ms: Callable[[], int],
        prefix: bytes = _PREFIX,
    ) -> None:
        """`now_ms` returns the Unix time. All imported instances are stored under `prefix`."""
        self._client = client
        self._prefix = prefix
        self._origin = origin
        self._now_ms = now_ms
        self._first = True
        """True until the source has returned at least one instance."""
        self._moved: set[InstanceName] = set()
        """Instances that have registered directly at some point."""

    async def copy(self, seen: Seen, *, dry_run: bool = False) -> Plan:
        """Creates, updates and removes copies to match `seen`. With `dry_run`, only returns the
        plan."""

        def planning(here: dict[InstanceName, Here]) -> Plan:
            return plan(seen, here, self._origin, self._now_ms(), self._moved, first=self._first)

        made = await self._make(planning, dry_run=dry_run)
        self._moved.update(made.moved)
        self._first = self._first and not seen.instances
        return made

    async def clean(self, *, dry_run: bool = False) -> Plan:
        """Removes the copies from this source, or from all sources if the origin is empty."""
        return await self._make(lambda here: plan_removal(here, self._origin), dry_run=dry_run)

    async def remaining(self) -> int:
        """Returns the number of remaining copies from this source."""
        here = await read_here(self._client, self._prefix)
        return sum(is_copy(each.instance, self._origin) for each in here.values())

    async def _make(self, planning: _Planning, *, dry_run: bool) -> Plan:
        done: list[Change] = []
        for _ in range(limits.ATTEMPTS):
            made = planning(await read_here(self._client, self._prefix))
            if dry_run:
                return made
            lost = await carry_out(self._client, made.changes)
            done += [change for change in made.changes if change not in lost]
            if not lost:
                break
        made.changes = done
        return made

    async def follow(
        self, source: Source, told: Callable[[Plan], None], trouble: Callable[[str], None]
    ) -> None:
        """Synchronizes until canceled, passing each round's plan to `told`.

        While either registry is unavailable, nothing is removed. `trouble` is called once when an
        outage starts and once when it is over.
        """
        clock = asyncio.get_running_loop().time
        pause_s = limits.PAUSE_MIN_S
        said = ""
        while True:
            began = clock()
            try:
                told(await self.copy(await source.read()))
                if said:
                    trouble("both registries are reachable again")
                said, pause_s = "", limits.PAUSE_MIN_S
                took_s = clock() - began
                await asyncio.sleep(max(limits.ROUND_PAUSE_S, took_s * limits.READING_SHARE))
                await source.changed()
                continue
            except SourceError as error:
                sentence = f"{error}; keeping all imported instances"
            except EtcdError as error:
                sentence = f"the destination registry is unavailable: {error}"
            if not said:
                trouble(sentence)
            said = sentence
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, limits.PAUSE_MAX_S)
