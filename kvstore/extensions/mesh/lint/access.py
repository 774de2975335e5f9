"""Warnings about security policies, such as selectors that match nothing and callers without an
identity."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Final
from urllib.parse import urlsplit

from kvstore.extensions.mesh.lint.host_index import HostDirectory
from kvstore.extensions.mesh.lint.warning import LintWarning, describe_label_values, format_list
from kvstore.extensions.mesh.names import ROOT_NAMESPACE
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.policy.precedence import authorization_policies_of
from kvstore.extensions.mesh.policy.workloads import Workload
from kvstore.extensions.mesh.resources.access import (
    Action,
    AuthorizationPolicy,
    AuthorizationRule,
    MutualTls,
    PeerAuthentication,
    RequestAuthentication,
)
from kvstore.extensions.mesh.resources.common_types import (
    APP_PORTS_KEY,
    GATEWAY_LABELS,
    GATEWAY_NAME,
    Match,
    StringMatch,
    protocol_of,
)
from kvstore.extensions.mesh.resources.egress_policy import EgressPolicy
from kvstore.extensions.mesh.resources.model import AnyResource, MeshResource
from kvstore.model.fields import ServiceName

type _SecurityPolicy = (
    PeerAuthentication | AuthorizationPolicy | RequestAuthentication | EgressPolicy
)
_PROTECTS_NOTHING: Final = "the policy protects nothing"
_NO_EFFECT: Final = "the resource has no effect"
_ACCOUNT: Final = re.compile(r"[^/]+/ns/([^/]+)/sa/([^/]+)")


def check_access(policies: Policies, directory: HostDirectory) -> Iterator[LintWarning]:
    """Yields all warnings about security policies."""
    security_policies: list[MeshResource[_SecurityPolicy]] = [
        *policies.peer_authentications,
        *policies.authorization_policies,
        *policies.request_authentications,
        *policies.egress_policies,
    ]
    for each in security_policies:
        if text := _unmatched_selector(each, directory):
            name = "workloadSelector" if isinstance(each.spec, EgressPolicy) else "selector"
            yield LintWarning(each, f"spec.{name}" if each.spec.selector else "", text)
        elif text := _unenforced(each, directory):
            yield LintWarning(each, "", text)
    yield from _check_older(policies)
    for resource in policies.authorization_policies:
        yield from check_requests(resource)
        for at, rule in enumerate(resource.spec.rules):
            for text in _check_rule(resource, rule, directory):
                yield LintWarning(resource, f"spec.rules[{at}]", text)
    for found in policies.request_authentications:
        yield from without_keys(found)
        yield from _with_plaintext_keys(found)
        if found.spec.jwt_rules and not _requires_token(found, policies):
            yield LintWarning(
                found,
                "spec.jwtRules",
                "requests without a token are allowed; to require one, add an AuthorizationPolicy "
                'with action: DENY and rules: [{from: [{source: {notRequestPrincipals: ["*"]}}]}]',
            )


def without_keys(resource: AnyResource) -> Iterator[LintWarning]:
    """Yields a warning for each issuer whose signing keys cannot be located."""
    spec = resource.spec
    for at, rule in enumerate(spec.jwt_rules if isinstance(spec, RequestAuthentication) else ()):
        if not rule.has_keys:
            text = "cannot verify tokens without the issuer's keys; add jwksUri"
            yield LintWarning(resource, f"spec.jwtRules[{at}]", text)


def _with_plaintext_keys(resource: MeshResource[RequestAuthentication]) -> Iterator[LintWarning]:
    """Yields a warning for each issuer whose keys are fetched in plaintext."""
    for at, rule in enumerate(resource.spec.jwt_rules):
        uri = rule.jwks_uri or (rule.issuer if rule.is_discovered else "")
        host = urlsplit(uri).hostname or ""
        if uri.startswith("http:") and not (host == "localhost" or host.startswith("127.")):
            field = "jwksUri" if rule.jwks_uri else "issuer"
            text = (
                "the keys are fetched without TLS, so a man-in-the-middle can replace them and "
                "forge tokens; use https"
            )
            yield LintWarning(resource, f"spec.jwtRules[{at}].{field}", text)


def _namespace_of(resource: AnyResource) -> str:
    """Returns the namespace to which a policy applies, or an empty string for all. A
    PeerAuthentication or Sidecar with a selector applies only in its own namespace."""
    spec = resource.spec
    is_local = isinstance(spec, PeerAuthentication | EgressPolicy) and spec.selector
    is_mesh_wide = resource.name.namespace == ROOT_NAMESPACE and not is_local
    return "" if is_mesh_wide else resource.name.namespace


def selected_workloads(
    resource: MeshResource[AuthorizationPolicy], directory: HostDirectory
) -> tuple[Workload, ...]:
    """Returns the workloads to which a policy applies."""
    return directory.matching(_namespace_of(resource), resource.spec.selector)


def _unmatched_selector(resource: MeshResource[_SecurityPolicy], directory: HostDirectory) -> str:
    """Returns a warning if a policy selects no instance, or an empty string."""
    namespace, selector = _namespace_of(resource), resource.spec.selector
    if GATEWAY_NAME in selector:
        return ""  # see `gateway_api`
    if directory.matching(namespace, selector):
        return ""
    effect = _NO_EFFECT if isinstance(resource.spec, EgressPolicy) else _PROTECTS_NOTHING
    candidates = directory.within(namespace)
    where = f"in {namespace}" if namespace else "in any namespace"
    if candidates.workloads:
        return (
            f"{effect}: it matches no instance {where}; "
            f"{describe_label_values(selector, candidates)}"
        )
    if selector or directory.matching("", {}):
        return f"{effect}: no instance is registered {where}"
    return ""


def _unenforced(resource: MeshResource[_SecurityPolicy], directory: HostDirectory) -> str:
    """Returns a warning if a policy selects instances at which nothing enforces it, or an empty
    string."""
    if not _restricts_callers(resource.spec):
        return ""
    selected = directory.matching(_namespace_of(resource), resource.spec.selector)
    unprotected = [each.id for each in selected if not _enforces_policies(each)]
    if not unprotected:
        return ""
    return (
        f"the policy is not enforced at instances without a sidecar: {format_list(unprotected)}; "
        "start them with `kvstore agent run --mesh`"
    )


def _restricts_callers(spec: _SecurityPolicy) -> bool:
    if isinstance(spec, AuthorizationPolicy):
        return not spec.dry_run and spec.action is not Action.AUDIT
    if isinstance(spec, PeerAuthentication):
        return MutualTls.STRICT in (spec.mtls, *spec.port_level_mtls.values())
    return isinstance(spec, RequestAuthentication) and bool(spec.jwt_rules)


def _enforces_policies(workload: Workload) -> bool:
    """Returns whether a workload has an identity, has a plaintext sidecar or is a gateway."""
    labels = workload.labels
    return (
        bool(workload.identity) or APP_PORTS_KEY in labels or GATEWAY_LABELS.keys() <= labels.keys()
    )


def _check_older(policies: Policies) -> Iterator[LintWarning]:
    seen: dict[tuple[str, frozenset[tuple[str, str]]], MeshResource[PeerAuthentication]] = {}
    for each in policies.peer_authentications:
        key = (each.name.namespace, frozenset(each.spec.selector.items()))
        older = seen.setdefault(key, each)
        if older is not each:
            text = f"policy is ignored: the older {older.name} selects the same instances"
            yield LintWarning(each, "", text)


def _check_rule(
    resource: MeshResource[AuthorizationPolicy], rule: AuthorizationRule, directory: HostDirectory
) -> Iterator[str]:
    denies = resource.spec.action is not Action.ALLOW
    verb = {Action.ALLOW: "allows", Action.DENY: "denies"}.get(resource.spec.action, "checks")
    for name in _accounts(rule) if resource.spec.action is not Action.AUDIT else ():
        service = directory.services.get(name)
        without_identity = (
            [each for each in service.workloads if not each.identity] if service else []
        )
        if service is None:
            yield f"the rule {verb} service {name}, which is not registered"
        elif without_identity:
            denial = "are denied" if _has_no_http_port(resource, directory) else "get a 403"
            effect = "the rule does not match them" if denies else f"their requests {denial}"
            yield (
                f"{len(without_identity)} of {len(service.workloads)} instances of {name} have no "
                f"identity, so {effect}; start them with a sidecar"
            )
    if not any(operation.is_http for operation in rule.operations):
        return
    if _has_no_http_port(resource, directory):
        effect = (
            "never matches" if resource.spec.action is Action.ALLOW else "matches every connection"
        )
        yield f"the selected instances have no HTTP port, so the rule {effect}"


def _has_no_http_port(
    resource: MeshResource[AuthorizationPolicy], directory: HostDirectory
) -> bool:
    ports = {name for each in selected_workloads(resource, directory) for name in each.ports}
    return bool(ports) and not any(protocol_of(name).is_http for name in ports)


def _accounts(rule: AuthorizationRule) -> Iterator[ServiceName]:
    """Yields the services that a rule names without wildcards."""
    for source in rule.sources:
        yield from source.service_accounts
        for principal in source.principals:
            found = _ACCOUNT.fullmatch(principal.text)
            if principal.how is Match.EXACT and found:
                yield ServiceName(found[1], found[2])


def _requires_token(found: MeshResource[RequestAuthentication], policies: Policies) -> bool:
    """Returns whether any AuthorizationPolicy for the same workloads matches on JWT attributes."""
    applying = authorization_policies_of(policies, found.name.namespace, found.spec.selector or {})
    return any(rule.matches_tokens for policy in applying for rule in policy.spec.rules)


# ---- requests -----------------------------------------------------------------------------------
# As in Istio, methods are case-sensitive, so a rule for `delete` matches no request.


def check_requests(resource: MeshResource[AuthorizationPolicy]) -> Iterator[LintWarning]:
    """Yields the warnings about one policy."""
    for at, rule in enumerate(resource.spec.rules):
        for field, patterns in _methods(rule):
            lowercase = [each.text for each in patterns if each.text != each.text.upper()]
            if lowercase:
                uppercase = format_list(text.upper() for text in lowercase)
                text = (
                    f"method {format_list(lowercase)} never matches because methods are "
                    f"case-sensitive; use {uppercase}"
                )
                yield LintWarning(resource, f"spec.rules[{at}].{field}", text)


def _methods(rule: AuthorizationRule) -> Iterator[tuple[str, Sequence[StringMatch]]]:
    for at, operation in enumerate(rule.operations):
        yield f"to[{at}].operation.methods", operation.methods
        yield f"to[{at}].operation.notMethods", operation.not_methods
