"""Determines which xDS resources a mesh configuration change can affect. Performs no I/O.

Most changes concern a single host that most clients never call, and rebuilding everything would
take seconds with thousands of clients.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from kvstore.mesh.access import AuthorizationPolicy, RequestAuthentication
from kvstore.mesh.endpoint_slices import EndpointSlice
from kvstore.mesh.envoy.translation import traits_of
from kvstore.mesh.model import AnyDocument, of_kind
from kvstore.mesh.names import host_of_service
from kvstore.mesh.policies import Policies
from kvstore.mesh.routing import VirtualService
from kvstore.mesh.traffic import DestinationRule
from kvstore.model.names import ServiceName

__all__ = ("ChangeScope", "scope_of_change")


_AUTH_POLICIES: Final = (AuthorizationPolicy, RequestAuthentication)


class ChangeScope(NamedTuple):
    """The scope of a configuration change. Hosts may be wildcards."""

    routes: frozenset[str]
    """Hosts whose VirtualServices changed."""
    rules: frozenset[str]
    """Hosts whose DestinationRules or EndpointSlices changed."""
    regrouped: frozenset[str]
    """Hosts that gained or lost a resource, which may alter how clients share their cache
    entries."""
    access: bool
    """Whether authorization or request authentication policies changed."""


def scope_of_change(before: Policies, after: Policies) -> ChangeScope | None:
    """Compares two configurations.

    Returns None if anything may be affected, because other kinds of resource changed or clients are
    now distinguished by different attributes.
    """
    old = {each.key: each for each in before.documents}
    new = {each.key: each for each in after.documents}
    touched: dict[type, set[str]] = {VirtualService: set(), DestinationRule: set()}
    regrouped: set[str] = set()
    access = False
    for key in old.keys() | new.keys():
        was, now = old.get(key), new.get(key)
        if was == now:
            continue
        versions = [each for each in (was, now) if each is not None]
        if isinstance(versions[0].spec, _AUTH_POLICIES):
            access = True
            continue
        if slices := of_kind(versions, EndpointSlice):
            services = (ServiceName(each.name.namespace, each.spec.service) for each in slices)
            touched[DestinationRule].update(
                host_of_service(it, after.domain).name for it in services
            )
            continue
        named = [set(_hosts_of(each)) for each in versions]
        if not all(named):
            return None
        touched[type(versions[0].spec)].update(*named)
        if len(named) == 1 or named[0] != named[1]:
            regrouped.update(*named)
    if traits_of(before) != traits_of(after):
        return None
    routes, rules = map(frozenset, touched.values())
    return ChangeScope(routes, rules, frozenset(regrouped), access)


def _hosts_of(resource: AnyDocument) -> Iterable[str]:
    """Returns the hosts that a resource applies to. Empty for other kinds and for delegate
    VirtualServices."""
    match resource.spec:
        case VirtualService(hosts=hosts):
            return [host.name for host in hosts]
        case DestinationRule(host=host):
            return [host.name]
    return ()
