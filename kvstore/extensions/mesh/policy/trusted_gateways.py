"""Decides whose gateways a sidecar believes about a client's address and API key.

Every namespace can run a service named `gateway`, so the name alone proves nothing. A sidecar
trusts the gateways of its own namespace and of the two that operators use by default. An ALLOW
rule of the workload adds a gateway by naming its identity in full.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Final

from kvstore.extensions.mesh.names import ROOT_NAMESPACE
from kvstore.extensions.mesh.resources.access import Action, AuthorizationPolicy
from kvstore.extensions.mesh.resources.common_types import GATEWAY_SERVICE, Match
from kvstore.extensions.mesh.resources.model import MeshResource
from kvstore.model.fields import DEFAULT_NAMESPACE

_PRINCIPAL: Final = re.compile(rf"[^/]*/ns/([^/]+)/sa/{GATEWAY_SERVICE}")


def trusted_gateways(
    namespace: str, resources: Iterable[MeshResource[AuthorizationPolicy]]
) -> list[str]:
    """Returns the sorted namespaces of the gateways that a workload with these policies trusts."""
    named = (each for resource in resources for each in _named_gateways(resource.spec))
    return sorted({namespace, DEFAULT_NAMESPACE, ROOT_NAMESPACE, *named})


def gateway_namespace(principal: str) -> str:
    """Returns the namespace of a gateway's principal, or an empty string for any other."""
    found = _PRINCIPAL.fullmatch(principal)
    return found[1] if found else ""


def _named_gateways(policy: AuthorizationPolicy) -> Iterator[str]:
    if policy.action is not Action.ALLOW or policy.dry_run:
        return
    for source in (each for rule in policy.rules for each in rule.sources):
        for how, text in source.principals:
            if how in (Match.EXACT, Match.SUFFIX) and (namespace := gateway_namespace(text)):
                yield namespace
        yield from (it.namespace for it in source.service_accounts if it.service == GATEWAY_SERVICE)
