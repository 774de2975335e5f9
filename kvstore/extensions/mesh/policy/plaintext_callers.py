"""Keeps a caller from skipping a rule on its identity by connecting without a certificate.

A plaintext caller could be any workload, so a DENY or CUSTOM rule on identities also applies to it.
A PeerAuthentication overrides that: it either rejects plaintext or allows it explicitly. Gateways
are exempt, because their clients normally have no identity.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.policy.precedence import (
    authorization_policies_of,
    mode_of,
    peer_authentication_of,
)
from kvstore.extensions.mesh.resources.access import (
    Action,
    AuthorizationPolicy,
    AuthorizationRule,
    Condition,
    MutualTls,
    Source,
)
from kvstore.extensions.mesh.resources.common_types import Labels, Match, StringMatch
from kvstore.extensions.mesh.resources.model import MeshResource

_IDENTITY_KEYS: Final = frozenset(
    ("source.principal", "source.namespace", "source.serviceAccount", "source.trustDomain")
)
_NO_IDENTITY: Final = Condition("source.principal", not_values=(StringMatch(Match.PRESENT),))


def workload_policies_of(
    policies: Policies, namespace: str, labels: Labels, port: int
) -> list[MeshResource[AuthorizationPolicy]]:
    """Returns the AuthorizationPolicies of an application's port, with the rules that they imply
    for plaintext callers."""
    found = authorization_policies_of(policies, namespace, labels)
    if not found or _has_explicit_mode(policies, namespace, labels, port):
        return found
    return [_with_implied_rules(each) for each in found]


def _has_explicit_mode(policies: Policies, namespace: str, labels: Labels, port: int) -> bool:
    """Returns whether a PeerAuthentication decides what happens to the port's plaintext callers.

    During a rollout of modes, the newest version decides, as it does for the port's listener. An
    earlier DISABLE counts too, because callers may still follow it.
    """
    chosen = [
        peer_authentication_of(version, namespace, labels, port).resource
        for version in policies.mtls_versions or (policies,)
    ]
    modes = [mode_of(each.spec, port) for each in chosen if each]
    return chosen[-1] is not None or MutualTls.DISABLE in modes


def _with_implied_rules(
    resource: MeshResource[AuthorizationPolicy],
) -> MeshResource[AuthorizationPolicy]:
    spec = resource.spec
    if spec.action not in (Action.DENY, Action.CUSTOM):
        return resource
    implied = [each for rule in spec.rules for each in _for_plaintext(rule)]
    if not implied:
        return resource
    rules = (*spec.rules, *implied)
    return replace(resource, spec=replace(spec, rules=rules), parts=resource.parts or (resource,))


def _for_plaintext(rule: AuthorizationRule) -> Iterator[AuthorizationRule]:
    """Yields a rule for each source that only callers with certain identities match."""
    others = tuple(each for each in rule.conditions if each.key not in _IDENTITY_KEYS)
    for source in rule.sources or (Source(),):
        conditions = (*source.conditions, *rule.conditions)
        if any(each.key in _IDENTITY_KEYS and each.values for each in conditions):
            rest = replace(
                source, principals=(), namespaces=(), service_accounts=(), trust_domains=()
            )
            sources = (rest,) if rest.conditions else ()
            yield AuthorizationRule(sources, rule.operations, (*others, _NO_IDENTITY))
