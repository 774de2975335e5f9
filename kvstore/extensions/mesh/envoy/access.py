"""Translates AuthorizationPolicies into Envoy RBAC rules.

`InboundPolicies` collects the authorization and JWT policies for one port. The sidecar evaluates
CUSTOM policies first, then AUDIT, DENY and ALLOW, so an ALLOW policy cannot override a DENY policy.

A CUSTOM rule acts as DENY if its authorizer cannot be called, because the provider is unknown or
the server is proxyless gRPC.

Rules fail closed when HTTP or JWT attributes are unavailable: an ALLOW rule that needs them matches
nothing, and a DENY rule applies without them.

Any caller can send X-Forwarded-For. Unless the caller is a trusted gateway, a sidecar therefore
tests the remote address against both that header and the peer's address, and takes the stricter
result.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from envoy.config.listener.v3.listener_components_pb2 import Filter
from envoy.config.rbac.v3.rbac_pb2 import RBAC, Permission, Policy, Principal
from envoy.extensions.filters.http.jwt_authn.v3.config_pb2 import JwtAuthentication
from envoy.extensions.filters.network.rbac.v3 import rbac_pb2 as stream_rules
from envoy.type.matcher.v3.path_pb2 import PathMatcher

from kvstore.extensions.mesh.envoy import principals
from kvstore.extensions.mesh.envoy.authorizers import ExternalCheck, unchecked
from kvstore.extensions.mesh.envoy.filters import PATH_OPTIONS
from kvstore.extensions.mesh.envoy.matching import header_match, text_match
from kvstore.extensions.mesh.envoy.messages import Message, packed
from kvstore.extensions.mesh.envoy.node_metadata import Inbound
from kvstore.extensions.mesh.envoy.push_context import TranslationContext
from kvstore.extensions.mesh.envoy.tokens import authentication
from kvstore.extensions.mesh.policy.path_normalization import (
    PathNormalization,
    PathScopes,
    ambiguous_requests,
    enforced_paths,
    path_scopes,
)
from kvstore.extensions.mesh.policy.plaintext_callers import workload_policies_of
from kvstore.extensions.mesh.policy.precedence import (
    JwtRules,
    authorization_policies_of,
    jwt_rules_of,
    request_authentications_of,
)
from kvstore.extensions.mesh.policy.readings import strict_rule
from kvstore.extensions.mesh.policy.reserved_headers import ReservedHeaders, reserved_headers
from kvstore.extensions.mesh.policy.trusted_gateways import trusted_gateways
from kvstore.extensions.mesh.resources.access import (
    Action,
    AuthorizationPolicy,
    AuthorizationRule,
    Condition,
    Operation,
    Source,
)
from kvstore.extensions.mesh.resources.common_types import GATEWAY_SERVICE, Match, StringMatch
from kvstore.extensions.mesh.resources.model import MeshResource
from kvstore.extensions.mesh.resources.settings import Authorizer
from kvstore.model.fields import ServiceName

_ACTIONS: Final = {Action.AUDIT: RBAC.LOG, Action.DENY: RBAC.DENY, Action.ALLOW: RBAC.ALLOW}
"""The actions in evaluation order."""
_REQUEST: Final = "request."
_TOKEN: Final = "request.auth."
"""Prefixes of the condition keys that need HTTP or JWT attributes."""


@dataclass(frozen=True, slots=True)
class _PeerCheck:
    """The inputs for checking a rule's remote addresses against the peer's address as well."""

    action: Action
    gateways: Sequence[str]
    """The namespaces whose gateways are exempt."""


@dataclass(slots=True)
class RbacRules:
    """The enforced and dry-run rules with one action."""

    action: Action
    enforced: RBAC | None = None
    dry_run: RBAC | None = None

    def of(self, is_dry_run: bool) -> RBAC:
        """Returns the dry-run or enforced rule set, creating it if necessary."""
        if is_dry_run:
            self.dry_run = self.dry_run or RBAC(action=_ACTIONS[self.action])
            return self.dry_run
        self.enforced = self.enforced or RBAC(action=_ACTIONS[self.action])
        return self.enforced


def rules_of(
    resources: Iterable[MeshResource[AuthorizationPolicy]],
    inbound: Inbound,
    *,
    sees_requests: bool = True,
    sees_tokens: bool = True,
    is_proxyless: bool = False,
    gateways: Sequence[str] = (),
    denied: Mapping[str, Policy] = {},
) -> list[RbacRules]:
    """Builds the rules for a workload port, in evaluation order. `denied` contains additional DENY
    rules by name. If there are `gateways`, only the gateways of these namespaces are trusted to
    report the remote address."""
    by_action = {action: RbacRules(action) for action in _ACTIONS}
    for name, policy in denied.items():
        by_action[Action.DENY].of(is_dry_run=False).policies[name].CopyFrom(policy)
    for each in resources:
        is_custom = each.spec.action is Action.CUSTOM
        rbac = by_action[Action.DENY if is_custom else each.spec.action].of(each.spec.dry_run)
        for at, rule in enumerate(each.spec.rules):
            seen = _evaluable(rule, sees_requests, sees_requests and sees_tokens)
            if seen == rule or each.spec.action is not Action.ALLOW:
                strict = strict_rule(seen, each.spec.action, is_portable=is_proxyless)
                name = f"ns[{each.name.namespace}]-policy[{each.name.name}]-rule[{at}]"
                check = _PeerCheck(each.spec.action, gateways) if gateways else None
                rbac.policies[name].CopyFrom(_policy(strict, inbound, each.name.namespace, check))
    return [each for each in by_action.values() if each.enforced or each.dry_run]


def matches_on_paths(resources: Iterable[MeshResource[AuthorizationPolicy]]) -> bool:
    """Returns whether any rule matches on paths, in which case paths must be normalized."""
    return any(each.spec.matches_paths for each in resources)


# ---- individual rules ---------------------------------------------------------------------------


def _policy(
    rule: AuthorizationRule, inbound: Inbound, namespace: str, check: _PeerCheck | None = None
) -> Policy:
    """Translates a rule. With a `check`, the remote address is also checked for the peer."""
    of_permissions = [each for each in rule.conditions if each.key in _OF_REQUESTS]
    of_principals = [each for each in rule.conditions if each.key not in _OF_REQUESTS]
    return Policy(
        permissions=[
            _every([*_permissions([*each.conditions, *of_permissions], inbound)])
            for each in rule.operations or (Operation(),)
        ],
        principals=[
            principals.every(
                [*source_principals(each, check), *_callers(of_principals, namespace, check)]
            )
            for each in rule.sources or (Source(),)
        ],
    )


def _evaluable(
    rule: AuthorizationRule, sees_requests: bool, sees_tokens: bool
) -> AuthorizationRule:
    """Returns the rule without the conditions that the sidecar cannot evaluate."""
    if not sees_tokens:
        sources = (
            replace(each, request_principals=(), not_request_principals=()) for each in rule.sources
        )
        conditions = (each for each in rule.conditions if not each.key.startswith(_TOKEN))
        rule = replace(rule, sources=tuple(sources), conditions=tuple(conditions))
    if not sees_requests:
        ports = (Operation(ports=each.ports, not_ports=each.not_ports) for each in rule.operations)
        conditions = (each for each in rule.conditions if not each.key.startswith(_REQUEST))
        rule = replace(rule, operations=tuple(ports), conditions=tuple(conditions))
    return rule


# ---- permissions --------------------------------------------------------------------------------


def _every(found: Sequence[Permission]) -> Permission:
    if not found:
        return Permission(any=True)
    return found[0] if len(found) == 1 else Permission(and_rules=Permission.Set(rules=found))


def _one_of(found: Sequence[Permission]) -> Permission:
    return found[0] if len(found) == 1 else Permission(or_rules=Permission.Set(rules=found))


def _header(name: str, found: StringMatch, *, ignore_case: bool = False) -> Permission:
    matcher = header_match(name, found)
    if ignore_case and found.how not in (Match.PRESENT, Match.REGEX):
        matcher.string_match.ignore_case = True
    return Permission(header=matcher)


def _port(number: int, inbound: Inbound) -> Permission:
    """Evaluates a port condition at translation time. A rule may name the port that callers use or
    the one that the application listens on. The sidecar's port does not match, because another
    application may use that number."""
    is_match = number in (inbound.port, inbound.to.port)
    return Permission(any=True) if is_match else Permission(not_rule=Permission(any=True))


# ---- conditions ---------------------------------------------------------------------------------

_OF_REQUESTS: Final = ("request.headers", "destination.ip", "destination.port", "connection.sni")
"""Condition keys that become RBAC permissions. The others become principals."""


def _permissions(found: Iterable[Condition], inbound: Inbound) -> Iterator[Permission]:
    for each in found:
        if included := [_permission(each, value, inbound) for value in each.values]:
            yield _one_of(included)
        if excluded := [_permission(each, value, inbound) for value in each.not_values]:
            yield Permission(not_rule=_one_of(excluded))


def _permission(condition: Condition, value: StringMatch, inbound: Inbound) -> Permission:
    match condition.key:
        case "request.host":
            return _header(":authority", value, ignore_case=True)
        case "request.method":
            return _header(":method", value)
        case "request.path":
            return Permission(url_path=PathMatcher(path=text_match(value)))
        case "request.headers":
            return _header(condition.names[0], value)
        case "destination.ip":
            return Permission(destination_ip=principals.network(value.text))
        case "destination.port":
            return _port(int(value.text), inbound)
        case _:
            return Permission(requested_server_name=text_match(value))


def source_principals(found: Source, check: _PeerCheck | None = None) -> Iterator[Principal]:
    """Yields one principal for each set field of a source. All of them must match."""
    # A source's service accounts include their namespace.
    return _callers(found.conditions, "", check)


def _remote_address(condition: Condition, check: _PeerCheck) -> Principal:
    """Matches such that a forged X-Forwarded-For gains a caller nothing."""
    reported = principals.every([*_callers([condition], "")])
    peer = principals.every([*_callers([condition._replace(key="source.ip")], "")])
    gateways = [principals.account(ServiceName(each, GATEWAY_SERVICE)) for each in check.gateways]
    if check.action is Action.ALLOW:
        return principals.every([reported, principals.one_of([*gateways, peer])])
    return principals.one_of([reported, principals.every([principals.none_of(gateways), peer])])


def _callers(
    found: Iterable[Condition], namespace: str, check: _PeerCheck | None = None
) -> Iterator[Principal]:
    for each in found:
        if check and each.key == "remote.ip":
            yield _remote_address(each, check)
            continue
        if included := [_caller(each, value, namespace) for value in each.values]:
            yield principals.one_of(included)
        if excluded := [_caller(each, value, namespace) for value in each.not_values]:
            yield principals.none_of(excluded)


def _caller(condition: Condition, value: StringMatch, namespace: str) -> Principal:
    match condition.key:
        case "source.ip":
            return Principal(direct_remote_ip=principals.network(value.text))
        case "remote.ip":
            return Principal(remote_ip=principals.network(value.text))
        case "source.namespace":
            return principals.namespace(value)
        case "source.principal":
            return principals.peer(value)
        case "source.trustDomain":
            return principals.trust_domain(value)
        case "source.serviceAccount":
            return principals.account_like(value, namespace)
        case "request.auth.claims":
            return principals.claim(condition.names, value)
        case "request.auth.audiences":
            return principals.claim(("aud",), value)
        case "request.auth.presenter":
            return principals.claim(("azp",), value)
        case _:
            return principals.request_principal(value)


NORMALIZE_PATHS: Final = PATH_OPTIONS[PathNormalization.DECODE_AND_MERGE_SLASHES]
"""Options that normalize `//admin` and `/%2Fadmin` to `/admin`, also for the application."""
_PLAINTEXT: Final = Policy(
    permissions=[Permission(any=True)],
    principals=[principals.none_of([principals.WITH_CERTIFICATE])],
)
"""Matches callers without a certificate, which may have connected before mutual TLS became
required."""
DRY_RUN_PREFIX: Final = "trial_"
"""The stat prefix of dry-run policies."""


class InboundPolicies:
    """The authorization and JWT policies for one inbound port of a proxy."""

    def __init__(self, context: TranslationContext, inbound: Inbound) -> None:
        self._context = context
        self._inbound = inbound
        self._ports = (inbound.port, inbound.to.port)
        self._normalization = context.push.policies.settings.path_normalization
        workload = context.push.policies, context.client.namespace, context.caller.labels
        if context.client.gateway:
            self._resources = authorization_policies_of(*workload)
        else:
            self._resources = workload_policies_of(*workload, inbound.to.port)
        context.depend_on(*self._resources)
        self.gateways = trusted_gateways(context.client.namespace, self._resources)
        """The namespaces whose gateways a sidecar trusts."""

    def rules(self, *, sees_requests: bool, is_strict: bool = False) -> list[RbacRules]:
        """Returns the RBAC rules in evaluation order. `is_strict` means that callers need a
        certificate."""
        denied = {"plain": _PLAINTEXT} if is_strict else {}
        specs = (each.spec for each in self._resources if sees_requests)
        for at, rule in enumerate(ambiguous_requests(specs, self._ports)):
            denied[f"ambiguous-path[{at}]"] = _policy(rule, self._inbound, "")
        if sees_requests:
            denied.update(unchecked(self.external_checks(sees_requests=True)))
        resources = [each for each in self._resources if not self._authorizer(each, sees_requests)]
        return self._rules_of(resources, sees_requests, denied)

    def _rules_of(
        self,
        resources: Iterable[MeshResource[AuthorizationPolicy]],
        sees_requests: bool,
        denied: Mapping[str, Policy] = {},
    ) -> list[RbacRules]:
        return rules_of(
            resources,
            self._inbound,
            sees_requests=sees_requests,
            gateways=self.gateways if sees_requests and not self._context.client.gateway else (),
            denied=denied,
        )

    def external_checks(self, *, sees_requests: bool) -> list[ExternalCheck]:
        """Returns the external authorization checks that run before the RBAC rules."""
        by_provider: dict[str, tuple[Authorizer, list[MeshResource[AuthorizationPolicy]]]] = {}
        for each in self._resources:
            if found := self._authorizer(each, sees_requests):
                by_provider.setdefault(each.spec.provider, (found, []))[1].append(each)
        client = self._context.client
        own = ServiceName(client.namespace, client.service)
        external_checks = []
        for name, (found, resources) in sorted(by_provider.items()):
            # Requests to an authorizer cannot be checked by that same authorizer.
            if found.service.service != own:
                (rules,) = self._rules_of(resources, sees_requests)
                external_checks.append(ExternalCheck(name, found, rules.of(is_dry_run=False)))
        return external_checks

    def _authorizer(
        self, resource: MeshResource[AuthorizationPolicy], sees_requests: bool
    ) -> Authorizer | None:
        """Returns the authorizer that a policy calls, or None if it has none or cannot call it."""
        spec = resource.spec
        settings = self._context.push.policies.settings_resource
        if spec.action is not Action.CUSTOM or spec.dry_run or settings is None:
            return None
        self._context.depend_on(settings)
        return settings.spec.authorizer(spec.provider, is_http=sees_requests)

    @property
    def paths(self) -> Mapping[str, Message]:
        """A sidecar's connection manager options for path normalization."""
        if self._normalization is PathNormalization.DEFAULT and matches_on_paths(self._resources):
            return NORMALIZE_PATHS
        return PATH_OPTIONS[self._normalization]

    @property
    def path_scopes(self) -> PathScopes:
        """The hosts for which a rule depends on the path, with the rules' patterns."""
        return path_scopes((each.spec for each in self._resources), self._ports)

    @property
    def enforced_paths(self) -> PathScopes:
        """Like `path_scopes`, for the policies that can deny a request."""
        return enforced_paths((each.spec for each in self._resources), self._ports)

    def tokens(self) -> tuple[JwtAuthentication | None, list[str]]:
        """Returns the JWT filter configuration, if any, and the JWKS clusters that it needs."""
        context = self._context
        resources = request_authentications_of(
            context.push.policies, context.client.namespace, context.caller.labels
        )
        context.depend_on(*resources)
        rules = self._jwt_rules()
        found = authentication(
            rules.common, rules.by_host, agent_fetches=context.client.fetches_keys
        )
        return found or (None, [])

    def reserved_headers(self) -> ReservedHeaders:
        """Returns the request headers that these policies set."""
        checks = self.external_checks(sees_requests=True)
        return reserved_headers(self._jwt_rules(), (each.authorizer for each in checks))

    def _jwt_rules(self) -> JwtRules:
        context = self._context
        return jwt_rules_of(
            context.push.policies, context.client.namespace, context.caller.labels, self._ports
        )


def connection_rules(rules: RbacRules) -> Filter:
    """Builds the network RBAC filter for a TCP port."""
    config = stream_rules.RBAC(
        stat_prefix=f"{rules.action.lower()}_",
        rules=rules.enforced,
        shadow_rules=rules.dry_run,
        shadow_rules_stat_prefix=DRY_RUN_PREFIX if rules.dry_run else "",
    )
    return Filter(name="envoy.filters.network.rbac", typed_config=packed(config))
