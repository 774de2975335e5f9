"""Synchronizes this registry with a source registry, once or continuously.

Instances are read and written as raw keys so that each write can be conditional on the key's
revision. A concurrent direct registration is therefore never overwritten.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from kvstore.agent.importer import limits
from kvstore.agent.importer.plan import (
    ImportPlan,
    InstanceChange,
    LocalInstance,
    is_copy,
    plan,
    plan_removal,
)
from kvstore.agent.importer.source import Source, SourceError, SourceSnapshot
from kvstore.base.backoff import exponential_s
from kvstore.client.aio import AsyncClient
from kvstore.client.txn import Delete, ModRevision, Put
from kvstore.errors import EtcdError
from kvstore.model.instances import decode, encode
from kvstore.model.names import (
    DEFAULT_NAMESPACE,
    SERVICES_PREFIX,
    InstanceName,
    ValidationError,
    instance_key,
    split_key,
)

DEFAULT_PREFIX: Final = SERVICES_PREFIX + f"{DEFAULT_NAMESPACE}/".encode()


async def read_local(
    client: AsyncClient, prefix: bytes = DEFAULT_PREFIX
) -> dict[InstanceName, LocalInstance]:
    """Returns all local instances under `prefix`, by default those in the default namespace."""
    instances = {}
    async for pair in client.scan(prefix):
        try:
            name = split_key(pair.key)
            instances[name] = LocalInstance(decode(pair.value, name), pair.mod_revision)
        except ValidationError:
            continue  # not an instance, so not an imported copy
    return instances


async def apply_changes(
    client: AsyncClient, changes: Iterable[InstanceChange]
) -> list[InstanceChange]:
    """Applies the changes and returns those that failed because of a concurrent write."""
    slots = asyncio.Semaphore(limits.MAX_CONCURRENCY)

    async def apply(change: InstanceChange) -> bool:
        key = instance_key(change.name)
        after = change.after
        operation = Delete(key) if after is None else Put(key, encode(after))
        unchanged = ModRevision(key) == change.revision
        async with slots:
            return (await client.txn().when(unchanged).then(operation).commit()).succeeded

    pending = list(changes)
    results = await asyncio.gather(*map(apply, pending))
    return [change for change, succeeded in zip(pending, results, strict=True) if not succeeded]


_Planner = Callable[[dict[InstanceName, LocalInstance]], ImportPlan]


class Importer:
    """Imports from one source registry, identified by `origin`."""

    def __init__(
        self,
        client: AsyncClient,
        origin: str,
        now_ms: Callable[[], int],
        namespace: str | None = DEFAULT_NAMESPACE,
        *,
        trust_empty: bool = False,
    ) -> None:
        """`now_ms` returns the Unix time. All instances are imported into `namespace`, or each
        into its own if that is None.

        Set `trust_empty` if the source reports missing permissions as an error, never as an empty
        list.
        """
        self._client = client
        self._namespace = namespace
        self._prefix = SERVICES_PREFIX + (f"{namespace}/".encode() if namespace else b"")
        self._origin = origin
        self._now_ms = now_ms
        self._trust_empty = trust_empty
        self._first = not trust_empty
        """True while an empty list from the source may mean that it hides its instances."""
        self._moved: set[InstanceName] = set()
        """Instances that have registered directly at some point."""

    async def copy(self, snapshot: SourceSnapshot, *, dry_run: bool = False) -> ImportPlan:
        """Creates, updates and removes copies to match `snapshot`. With `dry_run`, only returns the
        plan."""
        if self._namespace is not None:
            instances = (each._replace(namespace=self._namespace) for each in snapshot.instances)
            snapshot = snapshot._replace(instances=tuple(instances))

        def make_plan(local: dict[InstanceName, LocalInstance]) -> ImportPlan:
            return plan(
                snapshot, local, self._origin, self._now_ms(), self._moved, first=self._first
            )

        result = await self._execute(make_plan, dry_run=dry_run)
        if self._trust_empty:
            # Such a source lists all that exists, and may give a name to another instance later.
            self._moved.clear()
        # A host that has switched may return to the source.
        self._moved = self._moved.union(result.moved) - snapshot.switched
        self._first = self._first and not snapshot.instances
        if snapshot.after_copy is not None:
            await snapshot.after_copy()
        return result

    async def clean(self, *, dry_run: bool = False) -> ImportPlan:
        """Removes the copies from this source, or from all sources if the origin is empty."""
        return await self._execute(lambda local: plan_removal(local, self._origin), dry_run=dry_run)

    async def remaining(self) -> int:
        """Returns the number of remaining copies from this source."""
        local = await read_local(self._client, self._prefix)
        return sum(is_copy(each.instance, self._origin) for each in local.values())

    async def _execute(self, make_plan: _Planner, *, dry_run: bool) -> ImportPlan:
        done: list[InstanceChange] = []
        for _ in range(limits.ATTEMPTS):
            result = make_plan(await read_local(self._client, self._prefix))
            if dry_run:
                return result
            conflicts = await apply_changes(self._client, result.changes)
            done += [change for change in result.changes if change not in conflicts]
            if not conflicts:
                break
        result.changes = done
        return result

    async def sync(
        self,
        source: Source,
        on_round: Callable[[ImportPlan], None],
        on_problem: Callable[[str], None],
    ) -> None:
        """Synchronizes until canceled, passing each round's plan to `on_round`."""

        async def run_round() -> None:
            on_round(await self.copy(await source.read()))

        await run_rounds(run_round, source.changed, on_problem, "instances")


async def run_rounds(
    run_round: Callable[[], Awaitable[object]],
    changed: Callable[[], Awaitable[None]],
    on_problem: Callable[[str], None],
    items: str,
) -> None:
    """Runs a round after each change, until canceled. `items` names what the rounds copy.

    While either registry is unavailable, nothing is removed. `on_problem` is called once when an
    outage starts and once when it is over.
    """
    clock = asyncio.get_running_loop().time
    failures = 0
    while True:
        started_at = clock()
        try:
            await run_round()
            if failures:
                on_problem("both registries are reachable again")
            failures = 0
            delay_s = (clock() - started_at) * limits.ROUND_DELAY_FACTOR
            await asyncio.sleep(
                min(max(limits.ROUND_DELAY_MIN_S, delay_s), limits.ROUND_DELAY_MAX_S)
            )
            await changed()
            continue
        except SourceError as error:
            message = f"{error}; keeping all imported {items}"
        except EtcdError as error:
            message = f"the destination registry is unavailable: {error}"
        if not failures:
            on_problem(message)
        failures += 1
        await asyncio.sleep(exponential_s(failures, limits.BACKOFF_MIN_S, limits.BACKOFF_MAX_S))
