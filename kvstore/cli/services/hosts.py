"""Finds and drains all instances on one host."""

from __future__ import annotations

import ipaddress
import socket
from collections import Counter
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import TYPE_CHECKING, Final, NamedTuple

from kvstore.agent.envoy.addresses import is_ip
from kvstore.cli.exits import CliError
from kvstore.cli.services.arguments import EVERY_NAMESPACE
from kvstore.client.registry.answers import Acknowledged, DrainResult
from kvstore.client.registry.values import DEFAULT_NAMESPACE, Health, Instance, Selection, Status

if TYPE_CHECKING:
    from kvstore.client.blocking import Client

__all__ = ("Drained", "concerned", "drain_all", "instances_at", "names_of", "together")

_AT_ONCE: Final = 64
"""Maximum number of concurrent drain requests. Each may wait for acknowledgments."""


def names_of(host: str) -> tuple[str, ...]:
    """Returns `host` along with the addresses or names that it resolves to."""
    host = _normal(host)
    found = [host]
    try:
        if is_ip(host):
            name, aliases, _ = socket.gethostbyaddr(host)
            found += [name, *aliases]
        else:
            found += [str(each[4][0]) for each in socket.getaddrinfo(host, None)]
    except OSError:
        pass  # instances may be registered under a name that does not resolve
    return tuple(dict.fromkeys(map(_normal, found)))


def _normal(host: str) -> str:
    host = host.strip().strip("[]").rstrip(".").lower()
    return str(ipaddress.ip_address(host)) if is_ip(host) else host


def instances_at(
    client: Client, names: Sequence[str], namespace: str | None
) -> tuple[list[Instance], list[str]]:
    """Returns the instances whose address is in `names`, and the namespaces that could not be read.

    A `namespace` of None searches all namespaces.
    """
    from kvstore.client import PermissionDeniedError

    hidden = []
    try:
        found = _read(client, namespace or EVERY_NAMESPACE)
    except PermissionDeniedError:
        if namespace is not None:
            raise
        found = []
        try:
            namespaces = {DEFAULT_NAMESPACE, *client.registry.list_namespaces()}
        except PermissionDeniedError:
            raise CliError(
                "permission denied for listing namespaces; select one with --namespace"
            ) from None
        for each in sorted(namespaces):
            try:
                found += _read(client, each)
            except PermissionDeniedError:
                hidden.append(each)
    there = [each for each in found if _normal(each.address) in names]
    return sorted(there, key=lambda each: each.name), hidden


def _read(client: Client, namespace: str) -> list[Instance]:
    everybody = Selection(health=Health.ALL)
    with client.registry.watch(namespace=namespace, selection=everybody) as watch:
        first = watch.get()
        return [] if first is None else list(first.snapshot)


def concerned(found: Iterable[Instance], *, undo: bool) -> list[Instance]:
    """Returns the instances to drain or, with `undo`, those that are drained.

    Instances that an operator took out of service are skipped: they get no traffic anyway, and
    undoing the drain would put them back in service.
    """
    if undo:
        return [each for each in found if each.override is Status.DRAINING]
    return [each for each in found if each.override is not Status.OUT_OF_SERVICE]


class Drained(NamedTuple):
    """The successes and failures of draining several instances."""

    done: list[DrainResult]
    refused: list[tuple[Instance, Exception]]


def drain_all(
    client: Client, instances: Iterable[Instance], *, reason: str, wait: float | None, undo: bool
) -> Drained:
    """Drains or undrains the instances concurrently, ignoring any that no longer exist."""
    from kvstore.client import KvError
    from kvstore.errors import Code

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

    given = list(instances)
    result = Drained([], [])
    with ThreadPoolExecutor(_AT_ONCE) as pool:
        for instance, answer in zip(given, pool.map(drain, given), strict=True):
            if isinstance(answer, DrainResult):
                result.done.append(answer)
            elif answer.code is not Code.NOT_FOUND:
                result.refused.append((instance, answer))
    return result


def together(results: Sequence[DrainResult]) -> DrainResult:
    """Merges several drain results into one."""
    heard = []
    # A service's subscribers appear in the result for each of its instances; count them once.
    by_service: Counter[tuple[str, str]] = Counter()
    deaf: Counter[str] = Counter()
    for each in results:
        if each.acknowledged is not None:
            heard.append(each.acknowledged)
            name = each.instances[0].name
            by_service |= Counter({name[:2]: each.acknowledged.acknowledged})
            deaf |= Counter(each.acknowledged.cannot_acknowledge)
    acknowledged = None
    if heard:
        acknowledged = Acknowledged(
            complete=all(each.complete for each in heard),
            acknowledged=by_service.total(),
            laggards=tuple(dict.fromkeys(who for each in heard for who in each.laggards)),
            silent_members=tuple(sorted({who for each in heard for who in each.silent_members})),
            cannot_acknowledge=dict(deaf),
            waited_s=max(each.waited_s for each in heard),
        )
    instances = tuple(one for each in results for one in each.instances)
    return replace(results[0], instances=instances, acknowledged=acknowledged)
