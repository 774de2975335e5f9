"""Translates AuthorizationPolicies into Envoy RBAC rules.

`Guards` collects the authorization and JWT policies for one port. The sidecar evaluates CUSTOM
policies first, then AUDIT, DENY and ALLOW, so an ALLOW policy cannot override a DENY policy.

A CUSTOM rule acts as DENY if its authorizer cannot be called, because the provider is unknown or
the server is proxyless gRPC.

Rules fail closed when HTTP or JWT attributes are unavailable: an ALLOW rule that needs them matches
nothing, and a DENY rule applies without them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

from envoy.config.listener.v3.listener_components_pb2 import Filter
from envoy.config.rbac.v3.rbac_pb2 import RBAC, Permission, Policy, Principal
from envoy.extensions.filters.http.jwt_authn.v3.config_pb2 import JwtAuthentication
from envoy.extensions.filters.network.http_connection_manager.v3 import (
    http_connection_manager_pb2 as http,
)
from envoy.extensions.filters.network.rbac.v3 import rbac_pb2 as stream_rules
from envoy.type.matcher.v3.path_pb2 import PathMatcher
from envoy.type.matcher.v3.regex_pb2 import RegexMatcher
from envoy.type.matcher.v3.string_pb2 import StringMatcher

from kvstore.mesh.access import (
    AccessRule,
    Action,
    AuthorizationPolicy,
    Condition,
    Operation,
    Source,
)
from kvstore.mesh.envoy import principals
from kvstore.mesh.envoy.askers import Inbound
from kvstore.mesh.envoy.authorizers import Question, unchecked
from kvstore.mesh.envoy.matching import header_match, text_match
from kvstore.mesh.envoy.messages import Message, packed
from kvstore.mesh.envoy.tokens import authentication
from kvstore.mesh.envoy.world import Inquiry
from kvstore.mesh.model import Document
from kvstore.mesh.precedence import (
    authorization_policies_of,
    jwt_rules_of,
    request_authentications_of,
)
from kvstore.mesh.settings import Authorizer
from kvstore.mesh.shapes import Match, TextMatch
from kvstore.model.names import ServiceName

__all__ = (
    "Guards",
    "ONE_WAY",
    "TRIAL",
    "Rules",
    "connection_rules",
    "looks_at_paths",
    "rules_of",
)

_ACTIONS: Final = {Action.AUDIT: RBAC.LOG, Action.DENY: RBAC.DENY, Action.ALLOW: RBAC.ALLOW}
"""The actions in evaluation order."""
_REQUEST: Final = "request."
_TOKEN: Final = "request.auth."
"""Prefixes of the condition keys that need HTTP or JWT attributes."""


class Rules:
    """The enforced and dry-run rules with one action."""

    def __init__(self, action: Action) -> None:
        self.action = action
        self.in_force: RBAC | None = None
        self.on_trial: RBAC | None = None

    def of(self, is_on_trial: bool) -> RBAC:
        """Returns the dry-run or enforced rule set, creating it if necessary."""
        if is_on_trial:
            if self.on_trial is None:
                self.on_trial = RBAC(action=_ACTIONS[self.action])
            return self.on_trial
        if self.in_force is None:
            self.in_force = RBAC(action=_ACTIONS[self.action])
        return self.in_force


def rules_of(
    documents: Iterable[Document[AuthorizationPolicy]],
    inbound: Inbound,
    *,
    sees_requests: bool = True,
    sees_tokens: bool = True,
    denied: Mapping[str, Policy] = {},
) -> list[Rules]:
    """Builds the rules for a workload port, in evaluation order. `denied` contains additional DENY
    rules by name."""
    by_action = {action: Rules(action) for action in _ACTIONS}
    for name, policy in denied.items():
        by_action[Action.DENY].of(is_on_trial=False).policies[name].CopyFrom(policy)
    for each in documents:
        asks = each.spec.action is Action.CUSTOM
        among = by_action[Action.DENY if asks else each.spec.action].of(each.spec.dry_run)
        for at, rule in enumerate(each.spec.rules):
            seen = _as_seen(rule, sees_requests, sees_requests and sees_tokens)
            if seen == rule or each.spec.action is not Action.ALLOW:
                name = f"ns[{each.name.namespace}]-policy[{each.name.name}]-rule[{at}]"
                among.policies[name].CopyFrom(_policy(seen, inbound, each.name.namespace))
    return [each for each in by_action.values() if each.in_force or each.on_trial]


def looks_at_paths(documents: Iterable[Document[AuthorizationPolicy]]) -> bool:
    """Returns whether any rule matches on paths, in which case paths must be normalized."""
    return any(
        operation.paths or operation.not_paths
        for each in documents
        for rule in each.spec.rules
        for operation in rule.operations
    )


# ---- individual rules ---------------------------------------------------------------------------


def _policy(rule: AccessRule, inbound: Inbound, namespace: str) -> Policy:
    what = [each for each in rule.conditions if each.key in _OF_REQUESTS]
    who = [each for each in rule.conditions if each.key not in _OF_REQUESTS]
    more = list(_asked(what, inbound))
    known = list(_callers(who, namespace))
    return Policy(
        permissions=[
            _every([*_operation(each, inbound), *more])
            for each in rule.operations or (Operation(),)
        ],
        principals=[
            principals.every([*principals.fields(each), *known])
            for each in rule.sources or (Source(),)
        ],
    )


def _as_seen(rule: AccessRule, sees_requests: bool, sees_tokens: bool) -> AccessRule:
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


def _twins(wanted: Sequence[Permission], unwanted: Sequence[Permission]) -> Iterator[Permission]:
    if wanted:
        yield _one_of(wanted)
    if unwanted:
        yield Permission(not_rule=_one_of(unwanted))


def _operation(found: Operation, inbound: Inbound) -> Iterator[Permission]:
    yield from _twins(
        [_header(":authority", each, ignore_case=True) for each in found.hosts],
        [_header(":authority", each, ignore_case=True) for each in found.not_hosts],
    )
    yield from _twins(
        [_port(each, inbound) for each in found.ports],
        [_port(each, inbound) for each in found.not_ports],
    )
    yield from _twins(
        [_header(":method", each) for each in found.methods],
        [_header(":method", each) for each in found.not_methods],
    )
    yield from _twins(list(map(_path, found.paths)), list(map(_path, found.not_paths)))


def _header(name: str, found: TextMatch, *, ignore_case: bool = False) -> Permission:
    matcher = header_match(name, found)
    if ignore_case and found.how is not Match.PRESENT:
        matcher.string_match.ignore_case = True
    return Permission(header=matcher)


def _port(number: int, inbound: Inbound) -> Permission:
    """Evaluates a port condition at translation time. A rule may name the port that callers use or
    the one that the application listens on. The sidecar's port does not match, because another
    application may use that number."""
    known = number in (inbound.port, inbound.to.port)
    return Permission(any=True) if known else Permission(not_rule=Permission(any=True))


def _path(found: TextMatch) -> Permission:
    return Permission(url_path=PathMatcher(path=text_match(found)))


# ---- when conditions ----------------------------------------------------------------------------

_OF_REQUESTS: Final = ("request.headers", "destination.ip", "destination.port", "connection.sni")
"""Condition keys that become RBAC permissions. The others become principals."""


def _asked(found: Iterable[Condition], inbound: Inbound) -> Iterator[Permission]:
    for key, names, wanted, unwanted in found:
        make: Callable[[TextMatch], Permission]
        match key:
            case "request.headers":
                make = partial(_header, names[0])
            case "destination.ip":
                make = _destination
            case "destination.port":
                make = partial(_port_like, inbound)
            case _:
                make = _server_name
        yield from _twins(list(map(make, wanted)), list(map(make, unwanted)))


def _destination(value: TextMatch) -> Permission:
    return Permission(destination_ip=principals.network(value.text))


def _port_like(inbound: Inbound, value: TextMatch) -> Permission:
    return _port(int(value.text), inbound)


def _server_name(value: TextMatch) -> Permission:
    return Permission(requested_server_name=text_match(value))


def _callers(found: Iterable[Condition], namespace: str) -> Iterator[Principal]:
    for each in found:
        if wanted := [_caller(each, value, namespace) for value in each.values]:
            yield principals.one_of(wanted)
        if unwanted := [_caller(each, value, namespace) for value in each.not_values]:
            yield principals.none_of(unwanted)


def _caller(condition: Condition, value: TextMatch, namespace: str) -> Principal:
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


ONE_WAY: Final = {
    "merge_slashes": True,
    "path_with_escaped_slashes_action": http.HttpConnectionManager.UNESCAPE_AND_FORWARD,
}
"""Options that normalize `//admin` and `/%2Fadmin` to `/admin`, also for the application."""
_ANOTHER_WAY: Final = Policy(
    permissions=[
        Permission(
            url_path=PathMatcher(
                path=StringMatcher(safe_regex=RegexMatcher(regex="(?i).*(//|%2f|%5c).*"))
            )
        )
    ],
    principals=[Principal(any=True)],
)
"""Matches paths that these options would normalize. A connection opened before any rule matched on
paths lacks the options, so a rule for `/admin` would miss `//admin`."""
_PLAIN: Final = Policy(
    permissions=[Permission(any=True)],
    principals=[principals.none_of([principals.WITH_CERTIFICATE])],
)
"""Matches callers without a certificate, which may have connected before mutual TLS became
required."""
TRIAL: Final = "trial_"
"""The stat prefix of dry-run policies."""


class Guards:
    """The authorization and JWT policies for one inbound port of a proxy."""

    def __init__(self, inquiry: Inquiry, inbound: Inbound) -> None:
        self._inquiry = inquiry
        self._inbound = inbound
        self._documents = authorization_policies_of(
            inquiry.world.policies, inquiry.asker.namespace, inquiry.caller.labels
        )
        for each in self._documents:
            inquiry.note(each)

    def rules(
        self, *, sees_requests: bool, is_strict: bool = False, is_split: bool = False
    ) -> list[Rules]:
        """Returns the RBAC rules in evaluation order. `is_strict` means that callers need a
        certificate, and `is_split` that requirements differ by path."""
        denied = {}
        if is_strict:
            denied["plain"] = _PLAIN
        in_force = [
            each
            for each in self._documents
            if not each.spec.dry_run and each.spec.action is not Action.AUDIT
        ]
        if sees_requests and (is_split or looks_at_paths(in_force)):
            denied["another-way"] = _ANOTHER_WAY
        if sees_requests:
            denied.update(unchecked(self.questions(sees_requests=True)))
        documents = [each for each in self._documents if not self._authorizer(each, sees_requests)]
        return rules_of(documents, self._inbound, sees_requests=sees_requests, denied=denied)

    def questions(self, *, sees_requests: bool) -> list[Question]:
        """Returns the external authorization checks that run before the RBAC rules."""
        asked: dict[str, tuple[Authorizer, list[Document[AuthorizationPolicy]]]] = {}
        for each in self._documents:
            if found := self._authorizer(each, sees_requests):
                asked.setdefault(each.spec.provider, (found, []))[1].append(each)
        asker = self._inquiry.asker
        own = ServiceName(asker.namespace, asker.service)
        questions = []
        for name, (found, documents) in sorted(asked.items()):
            # Requests to an authorizer cannot be checked by that same authorizer.
            if found.service.service != own:
                (rules,) = rules_of(documents, self._inbound, sees_requests=sees_requests)
                questions.append(Question(name, found, rules.of(is_on_trial=False)))
        return questions

    def _authorizer(
        self, document: Document[AuthorizationPolicy], sees_requests: bool
    ) -> Authorizer | None:
        """Returns the authorizer that a policy calls, or None if it has none or cannot call it."""
        spec = document.spec
        settings = self._inquiry.world.policies.settings_document
        if spec.action is not Action.CUSTOM or spec.dry_run or settings is None:
            return None
        self._inquiry.note(settings)
        return settings.spec.authorizer(spec.provider, sees_requests=sees_requests)

    @property
    def paths(self) -> dict[str, Message]:
        """The connection manager options for path normalization, if authorization depends on
        paths."""
        return dict(ONE_WAY) if looks_at_paths(self._documents) else {}

    def tokens(self) -> tuple[JwtAuthentication | None, list[str]]:
        """Returns the JWT filter configuration, if any, and the JWKS clusters that it needs."""
        inquiry = self._inquiry
        documents = request_authentications_of(
            inquiry.world.policies, inquiry.asker.namespace, inquiry.caller.labels
        )
        for each in documents:
            inquiry.note(each)
        ports = (self._inbound.port, self._inbound.to.port)
        rules = jwt_rules_of(
            inquiry.world.policies, inquiry.asker.namespace, inquiry.caller.labels, ports
        )
        found = authentication(
            rules.common, rules.by_host, agent_fetches=inquiry.asker.fetches_keys
        )
        return found or (None, [])


def connection_rules(rules: Rules) -> Filter:
    """Builds the network RBAC filter for a TCP port."""
    config = stream_rules.RBAC(
        stat_prefix=f"{rules.action.lower()}_",
        rules=rules.in_force,
        shadow_rules=rules.on_trial,
        shadow_rules_stat_prefix=TRIAL if rules.on_trial else "",
    )
    return Filter(name="envoy.filters.network.rbac", typed_config=packed(config))
