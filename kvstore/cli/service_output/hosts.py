"""Finds and drains all instances on one host."""

from __future__ import annotations

import ipaddress
import socket
from collections import Counter
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import TYPE_CHECKING, Final, NamedTuple

from kvstore.cli.service_output.arguments import EVERY_NAMESPACE
from kvstore.client import KvError
from kvstore.client.registry.results import AckSummary, DrainResult
from kvstore.client.registry.values import Health, Instance, Selection, Status
from kvstore.errors import Code
from kvstore.model.checks.addresses import is_ip

if TYPE_CHECKING:
    from kvstore.client.blocking import Client


_MAX_CONCURRENCY: Final = 64
"""Maximum number of concurrent drain requests. Each may wait for acknowledgments."""


def resolve_names(host: str) -> tuple[str, ...]:
    """Returns `host` along with the addresses or names that it resolves to."""
    host = _normal(host)
    names = [host]
    try:
        if is_ip(host):
            name, aliases, _ = socket.gethostbyaddr(host)
            names += [name, *aliases]
        else:
            names += [str(each[4][0]) for each in socket.getaddrinfo(host, None)]
    except OSError:
        pass  # instances may be registered under a name that does not resolve
    return tuple(dict.fromkeys(map(_normal, names)))


def _normal(host: str) -> str:
    host = host.strip().strip("[]").rstrip(".").lower()
    return str(ipaddress.ip_address(host)) if is_ip(host) else host


def instances_at(
    client: Client, names: Sequence[str], namespace: str | None
) -> tuple[list[Instance], bool]:
    """Returns the instances whose address is in `names`, and whether the user may read only some of
    the services. Without a `namespace`, it searches all namespaces."""
    selection = Selection(health=Health.ALL)
    with client.registry.watch(
        namespace=namespace or EVERY_NAMESPACE, selection=selection
    ) as watch:
        first = watch.get()
    if first is None:
        return [], False
    matching = [each for each in first.snapshot if _normal(each.address) in names]
    return sorted(matching, key=lambda each: each.name), first.is_filtered


def drain_targets(instances: Iterable[Instance], *, undo: bool) -> list[Instance]:
    """Returns the instances to drain or, with `undo`, those that are drained.

    Instances that an operator took out of service are skipped: they get no traffic anyway, and
    undoing the drain would put them back in service.
    """
    if undo:
        return [each for each in instances if each.override is Status.DRAINING]
    return [each for each in instances if each.override is not Status.OUT_OF_SERVICE]


class DrainOutcome(NamedTuple):
    """The successes and failures of draining several instances."""

    done: list[DrainResult]
    failed: list[tuple[Instance, Exception]]


def drain_all(
    client: Client, instances: Sequence[Instance], *, reason: str, wait: float | None, undo: bool
) -> DrainOutcome:
    """Drains or undrains the instances concurrently, ignoring any that no longer exist."""

    def drain(instance: Instance) -> DrainResult | KvError:
        try:
            return client.registry.drain(
                instance.service,
                instance.id,
                namespace=instance.namespace,
                reason=reason,
                wait=wait,
                undo=undo,
            )
        except KvError as error:
            return error

    result = DrainOutcome([], [])
    with ThreadPoolExecutor(_MAX_CONCURRENCY) as pool:
        for instance, outcome in zip(instances, pool.map(drain, instances), strict=True):
            if isinstance(outcome, DrainResult):
                result.done.append(outcome)
            elif outcome.code is not Code.NOT_FOUND:
                result.failed.append((instance, outcome))
    return result


def merge_results(results: Sequence[DrainResult]) -> DrainResult:
    """Merges several drain results into one."""
    summaries = []
    # A service's subscribers appear in the result for each of its instances; count them once.
    by_service: Counter[tuple[str, str]] = Counter()
    unable: Counter[str] = Counter()
    for each in results:
        if each.acknowledged is not None:
            summaries.append(each.acknowledged)
            name = each.instances[0].name
            by_service |= Counter({name[:2]: each.acknowledged.acknowledged})
            unable |= Counter(each.acknowledged.cannot_acknowledge)
    acknowledged = None
    if summaries:
        acknowledged = AckSummary(
            complete=all(each.complete for each in summaries),
            acknowledged=by_service.total(),
            laggards=tuple(dict.fromkeys(item for each in summaries for item in each.laggards)),
            silent_members=tuple(
                sorted({item for each in summaries for item in each.silent_members})
            ),
            cannot_acknowledge=dict(unable),
            waited_s=max(each.waited_s for each in summaries),
        )
    instances = tuple(one for each in results for one in each.instances)
    return replace(results[0], instances=instances, acknowledged=acknowledged)
