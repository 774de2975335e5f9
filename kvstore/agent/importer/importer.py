"""Brings this registry in step with another one: once, or for as long as programs move over.

The instances here are read and written as plain keys, because a transaction can say what must not
have changed meanwhile. So a program that registers at this very moment is never overwritten.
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
    """All instances in the namespace to which everything is copied, or below another prefix."""
    found = {}
    async for pair in client.scan(prefix):
        try:
            name = split_key(pair.key)
            found[name] = Here(decode(pair.value, name), pair.mod_revision)
        except Invalid:
            continue  # this is no instance, so it is not ours
    return found


async def carry_out(client: AsyncClient, changes: Iterable[Change]) -> list[Change]:
    """Makes changes. Returns those that could not be made, because somebody else was faster."""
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
    """Copies from one other registry, which is known here by its `origin`."""

    def __init__(
        self,
        client: AsyncClient,
        origin: str,
        now_ms: Callable[[], int],
        prefix: bytes = _PREFIX,
    ) -> None:
        """`now_ms` returns Unix time. All copies are below `prefix`."""
        self._client = client
        self._prefix = prefix
        self._origin = origin
        self._now_ms = now_ms
        self._first = True
        """Whether no instance was seen there yet."""
        self._moved: set[InstanceName] = set()
        """The instances that have registered here at some time."""

    async def copy(self, seen: Seen, *, dry_run: bool = False) -> Plan:
        """Makes, changes and removes copies. With `dry_run` it only says which."""

        def planning(here: dict[InstanceName, Here]) -> Plan:
            return plan(seen, here, self._origin, self._now_ms(), self._moved, first=self._first)

        made = await self._make(planning, dry_run=dry_run)
        self._moved.update(made.moved)
        self._first = self._first and not seen.instances
        return made

    async def clean(self, *, dry_run: bool = False) -> Plan:
        """Removes the copies from that registry, or from all registries if there is no origin."""
        return await self._make(lambda here: plan_removal(here, self._origin), dry_run=dry_run)

    async def remaining(self) -> int:
        """How many copies from that registry are still here."""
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
        """Goes on copying for ever. While one of the two registries does not answer, nothing is
        removed, and `trouble` is called once."""
        clock = asyncio.get_running_loop().time
        pause_s = limits.PAUSE_MIN_S
        said = ""
        while True:
            began = clock()
            try:
                told(await self.copy(await source.read()))
                if said:
                    trouble("everybody answers again")
                said, pause_s = "", limits.PAUSE_MIN_S
                took_s = clock() - began
                await asyncio.sleep(max(limits.ROUND_PAUSE_S, took_s * limits.READING_SHARE))
                await source.changed()
                continue
            except SourceError as error:
                sentence = f"{error}; all copies stay as they are"
            except EtcdError as error:
                sentence = f"this registry does not answer: {error}"
            if not said:
                trouble(sentence)
            said = sentence
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, limits.PAUSE_MAX_S)
