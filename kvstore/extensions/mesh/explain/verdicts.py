"""Evaluates the security policies of a sidecar or gateway for one specific request.

The order is the proxy's: PeerAuthentication, CUSTOM, RequestAuthentication, DENY, ALLOW, and at a
gateway the check for ambiguous paths in its routes.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from enum import StrEnum
from ipaddress import ip_address
from typing import Final, NamedTuple

from kvstore.extensions.mesh.envoy.gateway.host_routes import RouteEntry, is_split, paths_for_host
from kvstore.extensions.mesh.explain.descriptions import describe_rule
from kvstore.extensions.mesh.explain.findings import ExplainFinding
from kvstore.extensions.mesh.explain.paths import is_ambiguous_for_routes
from kvstore.extensions.mesh.explain.request import Request, authenticate, normalized_path
from kvstore.extensions.mesh.explain.rules import (
    Attributes,
    evaluate,
    matches,
    missing_attributes,
)
from kvstore.extensions.mesh.lint.warning import format_list
from kvstore.extensions.mesh.names import Host
from kvstore.extensions.mesh.policy.path_normalization import (
    PathNormalization,
    ambiguous_requests,
    enforced_paths,
    path_scopes,
)
from kvstore.extensions.mesh.policy.precedence import JwtRules
from kvstore.extensions.mesh.policy.readings import strict_rule
from kvstore.extensions.mesh.policy.reserved_headers import reserved_headers
from kvstore.extensions.mesh.policy.trusted_gateways import gateway_namespace
from kvstore.extensions.mesh.resources.access import Action, AuthorizationPolicy
from kvstore.extensions.mesh.resources.common_types import Truth
from kvstore.extensions.mesh.resources.model import MeshResource, group_by_key
from kvstore.extensions.mesh.resources.settings import MeshSettings

type _Policy = MeshResource[AuthorizationPolicy]
_FORBIDDEN: Final = 403


class Outcome(StrEnum):
    """What happens to a request, provided that the external authorizers allow it."""

    ALLOWED = "allowed"
    CLOSED = "closed"
    """The connection is rejected before any request is read."""
    INVALID_TOKEN = "invalid_token"
    DENIED = "denied"
    """A DENY policy matches."""
    NOT_ALLOWED = "not_allowed"
    """There are ALLOW policies, and none matches."""
    UNKNOWN = "unknown"


class Verdict(NamedTuple):
    """The decision about a request at some instances."""

    outcome: Outcome
    reason: str
    status: int = 0
    """The HTTP status of a rejection; otherwise 0."""
    providers: tuple[str, ...] = ()
    """The external authorizers that are consulted first, in order."""
    instances: tuple[str, ...] = ()


class Enforcer(NamedTuple):
    """One listener of a sidecar or a gateway, with the policies that apply to it."""

    connection: Attributes
    """What the listener knows before it reads a request."""
    policies: Sequence[_Policy]
    jwt_rules: JwtRules
    settings: MeshSettings
    host: Host
    """The service that the proxy belongs to."""
    trusted_hops: int = 1
    """How many entries of X-Forwarded-For it trusts, counted from the right."""
    is_gateway: bool = False
    routes: Sequence[RouteEntry] = ()
    """A gateway's routes for the request's host."""
    domain: str = ""
    """The host name or wildcard that `routes` belong to."""
    is_open: bool = False
    """Whether the gateway runs with `--open`."""
    gateways: Sequence[str] = ()
    """The namespaces whose gateways a sidecar trusts."""


class _Match(NamedTuple):
    truth: Truth
    reason: str = ""


def decide(at: Enforcer, request: Request) -> Verdict:
    """Evaluates a request on a connection that the listener has accepted."""
    request = _without_reserved_headers(at, request)
    seen = _attributes(at, request)
    enforced = [each for each in at.policies if not each.spec.dry_run]
    denying = [each for each in enforced if each.spec.action is Action.DENY]
    allowing = [each for each in enforced if each.spec.action is Action.ALLOW]
    providers: list[str] = []
    remarks: list[str] = []

    def verdict(outcome: Outcome, reason: str, status: int = 0) -> Verdict:
        text = "; ".join((reason, *remarks))
        return Verdict(outcome, text, status if seen.is_http else 0, tuple(providers))

    custom = [each for each in enforced if each.spec.action is Action.CUSTOM]
    undecided = ""
    for name in sorted({each.spec.provider for each in custom}):
        own = [each for each in custom if each.spec.provider == name]
        authorizer = at.settings.authorizer(name, is_http=seen.is_http)
        if authorizer is None:
            denying += own
        elif authorizer.service != at.host:  # it is not consulted about requests to itself
            found = _first_match(own, seen)
            if found.truth:
                providers.append(name)
            elif found.truth is None:
                undecided = found.reason
    if seen.is_http:
        by_host = (rules for host, rules in at.jwt_rules.by_host if matches(host, request.host))
        token = authenticate((*at.jwt_rules.common, *next(by_host, ())), request)
        if token.status:
            return verdict(Outcome.INVALID_TOKEN, token.remark, token.status)
        seen = replace(
            seen, headers={**token.headers, **_pseudo(request, seen.path)}, claims=token.claims
        )
        remarks += filter(None, (token.remark,))
        if policy := next((it for it in enforced if _is_ambiguous(it, seen)), None):
            reason = f"the path is ambiguous for {policy}; see pathNormalization"
            return verdict(Outcome.DENIED, reason, _FORBIDDEN)
    denied, allowed = _first_match(denying, seen), _first_match(allowing, seen)
    if denied.truth:
        return verdict(Outcome.DENIED, denied.reason, _FORBIDDEN)
    if allowing and allowed.truth is False:
        reason = f"it matches no rule of {format_list(map(str, allowing))}"
        return verdict(Outcome.NOT_ALLOWED, reason, _FORBIDDEN)
    scopes = enforced_paths((each.spec for each in at.policies), seen.ports)
    patterns = paths_for_host(at.routes, scopes, [at.domain])
    if is_ambiguous_for_routes(at.routes, at.is_open, patterns, seen):
        reason = f"the request is ambiguous for the routes of {request.host}; see pathNormalization"
        return verdict(Outcome.DENIED, reason, _FORBIDDEN)
    undecided = next((it.reason for it in (denied, allowed) if it.truth is None), undecided)
    if undecided:
        return verdict(Outcome.UNKNOWN, undecided)
    return verdict(Outcome.ALLOWED, allowed.reason or "no ALLOW policy applies and no DENY matches")


def _without_reserved_headers(at: Enforcer, request: Request) -> Request:
    custom = (it.spec for it in at.policies if it.spec.provider and not it.spec.dry_run)
    authorizers = (at.settings.authorizer(each.provider) for each in custom)
    called = (each for each in authorizers if each and each.service != at.host)
    reserved = reserved_headers(at.jwt_rules, called)
    headers = {name: it for name, it in request.headers.items() if not reserved.includes(name)}
    return replace(request, headers=headers)


def _is_ambiguous(policy: _Policy, seen: Attributes) -> bool:
    return any(evaluate(policy, it, seen) for it in ambiguous_requests([policy.spec], seen.ports))


def _first_match(policies: Iterable[_Policy], seen: Attributes) -> _Match:
    result = _Match(False)
    for policy in policies:
        for rule in policy.spec.rules:
            truth = evaluate(policy, strict_rule(rule, policy.spec.action), seen)
            if truth is False:
                continue
            title = f"{policy.spec.action} rule of {policy} ({describe_rule(rule)})"
            if truth and policy.spec.provider:
                return _Match(
                    True, f"{title} matches, and {policy.spec.provider} cannot be consulted"
                )
            if truth:
                return _Match(True, f"{title} matches")
            result = _Match(
                None, f"{title} depends on {format_list(missing_attributes(rule, seen))}"
            )
    return result


def _attributes(at: Enforcer, request: Request) -> Attributes:
    source_ip = request.source_ip or None
    seen = replace(at.connection, source_ip=source_ip, remote_ip=source_ip)
    if not seen.is_http:
        return seen
    forwarded = request.headers.get("x-forwarded-for", "").split(",")
    if 0 < at.trusted_hops <= len(forwarded):
        with suppress(ValueError):
            seen = replace(seen, remote_ip=str(ip_address(forwarded[-at.trusted_hops].strip())))
    is_from_gateway = gateway_namespace(seen.principal or "") in at.gateways
    seen = replace(seen, checks_peer=not (at.is_gateway or is_from_gateway))
    mode, path = at.settings.path_normalization, request.path
    seen = replace(seen, path=path, headers={**request.headers, **_pseudo(request, path)})
    if mode is PathNormalization.DEFAULT and _decodes(at, seen):
        # A gateway decodes in a second step.
        path = normalized_path(path, mode) if at.is_gateway else path
        path = normalized_path(
            path, PathNormalization.DECODE_AND_MERGE_SLASHES, by_script=at.is_gateway
        )
    else:
        path = normalized_path(path, mode)
    return replace(seen, path=path, headers={**request.headers, **_pseudo(request, path)})


def _decodes(at: Enforcer, seen: Attributes) -> bool:
    if not at.is_gateway:
        return any(each.spec.matches_paths for each in at.policies)
    return is_split(at.routes, at.is_open) or any(
        evaluate(policy, scope, seen)
        for policy in at.policies
        for scope in path_scopes([policy.spec], seen.ports)
    )


def _pseudo(request: Request, path: str | None) -> dict[str, str]:
    _, mark, query = request.path.partition("?")
    return {":method": request.method, ":authority": request.host, ":path": f"{path}{mark}{query}"}


# ---- presentation -------------------------------------------------------------------------------


def grouped(verdicts: Iterable[tuple[str, Verdict]]) -> tuple[Verdict, ...]:
    """Merges the equal verdicts of several instances, which are given by their IDs."""
    groups = group_by_key((verdict, instance) for instance, verdict in verdicts)
    return tuple(each._replace(instances=tuple(ids)) for each, ids in groups.items())


def finding_of(verdict: Verdict, *, names_instances: bool) -> ExplainFinding:
    """Describes a verdict in one line."""
    passes = verdict.outcome in (Outcome.ALLOWED, Outcome.UNKNOWN)
    if passes:
        result = "allowed" if verdict.outcome is Outcome.ALLOWED else "undecided"
    else:
        result = f"rejected ({verdict.status or 'connection closed'})"
    if verdict.providers:
        providers = ", then ".join(verdict.providers)
        result += f" unless rejected by {providers}" if passes else f" after consulting {providers}"
    where = f"{format_list(verdict.instances)}: " if names_instances else ""
    return ExplainFinding("request", passes, f"{where}{result}: {verdict.reason}")
