"""Finds out whose resources a change of documents can touch. Pure.

Most changes are about the calls to a single host, and most clients do not call it. Making
everything anew for all of them would take seconds when there are thousands.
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

__all__ = ("Touched", "touched_by")


_ABOUT_ACCESS: Final = (AuthorizationPolicy, RequestAuthentication)


class Touched(NamedTuple):
    """What a change of documents is about. Hosts may be patterns."""

    routes: frozenset[str]
    """The hosts whose VirtualServices differ."""
    rules: frozenset[str]
    """The hosts whose DestinationRules or EndpointSlices differ."""
    regrouped: frozenset[str]
    """The hosts about which there is a document more or less. Clients may share the resources of
    these with others than before."""
    access: bool
    """Whether documents differ that say who may call a program."""


def touched_by(before: Policies, after: Policies) -> Touched | None:
    """Compares all documents. None means that anything may differ, since documents of other kinds
    have changed, or since clients are told apart in another way."""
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
        if isinstance(versions[0].spec, _ABOUT_ACCESS):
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
    return Touched(routes, rules, frozenset(regrouped), access)


def _hosts_of(document: AnyDocument) -> Iterable[str]:
    """Returns the hosts that a document is about. There are none if it is about something else, or
    if other documents use its routes."""
    match document.spec:
        case VirtualService(hosts=hosts):
            return [host.name for host in hosts]
        case DestinationRule(host=host):
            return [host.name]
    return ()
