"""Decides which namespaces may direct a gateway to its own host.

Applications behind sidecars and the ports of members listen on loopback, and expect only local
callers. A team that registered such an address would reach them through a shared gateway, past
their policies. Any host name can resolve to such an address, and Envoy cannot filter the results
for TCP routes.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache
from typing import Final

from kvstore.extensions.mesh.address_scopes import AddressScope, ForbiddenAddressError, scope_of
from kvstore.extensions.mesh.envoy.limits import ENDPOINT_CACHE_SIZE
from kvstore.extensions.mesh.resources.common_types import Labels, is_visible

TRUSTED_KEY: Final = "kvstore/trusted-namespaces"
"""The label that lists the namespaces that a gateway trusts. A gateway without it trusts all."""


def trust_labels(own: str, others: Iterable[str]) -> Labels:
    """Returns the labels of a gateway in the namespace `own` that also trusts `others`."""
    return {TRUSTED_KEY: ",".join(sorted({own, *others}))}


def trusts(labels: Labels, namespace: str) -> bool:
    """Returns whether a gateway with these labels trusts a namespace."""
    return is_visible(tuple(labels.get(TRUSTED_KEY, "*").split(",")), namespace)


@lru_cache(maxsize=ENDPOINT_CACHE_SIZE)
def may_be_local(host: str) -> bool:
    """Returns whether an address or a host name can lead to something that only the caller's own
    host is meant to reach."""
    try:
        return scope_of(host) is AddressScope.THIS_HOST
    except ForbiddenAddressError, ValueError:
        return True
