"""The security policies: PeerAuthentication, RequestAuthentication and AuthorizationPolicy."""

import ipaddress
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from string import punctuation
from typing import Annotated, Any, Final, NamedTuple
from urllib.parse import quote, urlsplit

from kvstore.base.parsing.strict_yaml import SourceNode, parse_json
from kvstore.extensions.mesh.issuers import configuration_url
from kvstore.extensions.mesh.key_sets import encode_key_set, is_usable_key
from kvstore.extensions.mesh.names import DOMAIN, Scope, parse_host
from kvstore.extensions.mesh.resources.common_types import Labels, Match, StringMatch
from kvstore.extensions.mesh.schema.fields import (
    Field,
    FieldError,
    ListOf,
    MapOf,
    Message,
    PresentFields,
    Reader,
    Scalar,
    fields_of,
)
from kvstore.extensions.mesh.schema.scalars import (
    DURATION,
    FLAG,
    HEADER,
    NETWORK,
    SELECTOR,
    TEXT,
    choice,
    header_name,
    one_line,
)
from kvstore.extensions.mesh.schema.targets import EXCLUSIVE, TARGETS
from kvstore.extensions.mesh.schema.unsupported import FIELDS
from kvstore.model.fields import ServiceName
from kvstore.model.names import check_label

RULES_MAX: Final = 512
"""Maximum number of rules in an AuthorizationPolicy."""
SERVICE_ACCOUNTS_MAX: Final = 16

# ---- identities ---------------------------------------------------------------------------------
# Resolves `cluster.local` in principals to the mesh's trust domain.
#
# Istio policies use `cluster.local` regardless of the actual trust domain. Read literally in a mesh
# with another domain, a DENY policy would never match.

_PARTS: Final = 5
"""Number of slash-separated segments in an identity: `cluster.local/ns/shop/sa/order`."""


def resolve_principal(matcher: StringMatch, domain: str) -> StringMatch:
    """Returns the principal matcher rewritten for the given trust domain."""
    first, slash, rest = matcher.text.partition("/")
    if matcher.how is Match.SUFFIX:
        # The wildcard may cover part of the domain: `*.local/ns/shop/sa/order`.
        is_complete = matcher.text.count("/") == _PARTS - 1 and first != ""
        if is_complete and DOMAIN.endswith(first):
            return StringMatch(Match.EXACT, f"{domain}/{rest}")
        return matcher
    if first == DOMAIN and slash:
        return StringMatch(matcher.how, f"{domain}/{rest}")
    if matcher.how is Match.PREFIX and not slash and DOMAIN.startswith(first):
        return StringMatch(Match.PREFIX, f"{domain}/")
    return matcher


def resolve_trust_domain(matcher: StringMatch, domain: str) -> StringMatch:
    """Returns the trust domain matcher rewritten for the given trust domain."""
    matches_default_domain = {
        Match.EXACT: matcher.text == DOMAIN,
        Match.PREFIX: DOMAIN.startswith(matcher.text),
        Match.SUFFIX: DOMAIN.endswith(matcher.text),
    }
    return StringMatch(Match.EXACT, domain) if matches_default_domain.get(matcher.how) else matcher


# ---- PeerAuthentication -------------------------------------------------------------------------


class MutualTls(StrEnum):
    """The inbound mutual TLS mode of a workload."""

    UNSET = "UNSET"
    """Inherits the mode of the parent policy."""
    DISABLE = "DISABLE"
    """Plaintext only."""
    PERMISSIVE = "PERMISSIVE"
    """Mutual TLS or plaintext."""
    STRICT = "STRICT"
    """Mutual TLS only."""


_MODE: Final = Message(
    "MutualTLS",
    "Inbound mutual TLS mode.",
    lambda mode=MutualTls.UNSET: mode,
    (
        Field(
            "mode",
            choice(MutualTls),
            "`STRICT`: mutual TLS only; `DISABLE`: plaintext only, so callers do not encrypt; "
            "`UNSET`: inherit from the parent policy",
        ),
    ),
)


def port_number(name: str) -> int:
    """Parses a port number that may be quoted. Raises `ValueError`."""
    if not name.isascii() or not name.isdigit() or not 1 <= int(name[:9]) <= 65_535:
        raise ValueError(f"invalid port number {name:.20}")
    return int(name)


@dataclass(frozen=True, slots=True)
class PeerAuthentication:
    """A policy that sets the inbound mutual TLS mode."""

    selector: Annotated[Labels, SELECTOR, "workloads in this namespace; default: all"] = field(
        default_factory=dict
    )
    mtls: Annotated[MutualTls, _MODE, "for all ports"] = MutualTls.UNSET
    port_level_mtls: Annotated[
        Mapping[int, MutualTls], MapOf(_MODE, port_number, "port"), "by workload port"
    ] = field(default_factory=dict)


def _check_peers(policy: PeerAuthentication, _present: PresentFields) -> None:
    if policy.port_level_mtls and not policy.selector:
        raise FieldError("portLevelMtls", "port-level settings require a selector")


_NO_REFS: Final = tuple(
    Field(name, TEXT, "", unsupported=FIELDS["targetRefs"]) for name in ("targetRef", "targetRefs")
)


PEER_AUTHENTICATION: Final = Message(
    "PeerAuthentication",
    "Sets whether workloads require mutual TLS. By default they also accept plaintext.",
    PeerAuthentication,
    (*fields_of(PeerAuthentication), *_NO_REFS),
    check=_check_peers,
)

# ---- wildcard patterns --------------------------------------------------------------------------


def pattern(text: str) -> StringMatch:
    """Parses `*`, `x*`, `*x` or an exact string."""
    inner = text[1 if text.startswith("*") else 0 : -1 if text.endswith("*") else None]
    if text == "*":
        return StringMatch(Match.PRESENT)
    if "*" in inner or (text.startswith("*") and text.endswith("*")):
        raise ValueError(
            f"invalid pattern {text:.80}: only one * is allowed, at the start or the end"
        )
    if text.startswith("*"):
        return StringMatch(Match.SUFFIX, inner)
    return (
        StringMatch(Match.PREFIX, inner) if text.endswith("*") else StringMatch(Match.EXACT, text)
    )


def _unchanged(found: StringMatch, _domain: str) -> StringMatch:
    return found


def _pattern_list(
    title: str,
    check: Callable[[str], StringMatch],
    resolve: Callable[[StringMatch, str], StringMatch] = _unchanged,
) -> ListOf:
    """Returns the type of a pattern list. `resolve` resolves each pattern against the mesh's trust
    domain."""

    def parse(node: SourceNode, reader: Reader) -> StringMatch:
        text = one_line(node.text())
        if not text:
            raise ValueError("must not be empty")
        return resolve(check(text), reader.scope.domain)

    return ListOf(Scalar(title, parse), min_items=1)


def _principal(text: str) -> StringMatch:
    if text.startswith("spiffe://"):
        raise ValueError(f"omit the spiffe:// prefix: {text.removeprefix('spiffe://'):.100}")
    return pattern(text)


def _request_principal(text: str) -> StringMatch:
    found = pattern(text)
    if found.how is Match.EXACT and "/" not in text:
        raise ValueError(f"{text:.80} has no issuer; use issuer/{text:.80} or */{text:.80}")
    return found


_PART: Final = re.compile(r"\{\*\*?\}|[^{}*]*")


def _path(text: str) -> StringMatch:
    if "{" not in text:
        if not text.startswith(("/", "*")):
            raise ValueError(f"invalid path {text:.80}: must start with a slash")
        return pattern(text)
    parts = text.removeprefix("/").split("/")
    if not text.startswith("/") or not all(_PART.fullmatch(part) for part in parts):
        raise ValueError(
            f"invalid path template {text:.80}: use {{*}} for one segment and {{**}} for any number"
        )
    if "{**}" in parts[:-1] and parts[parts.index("{**}") + 1 :].count("{*}"):
        raise ValueError(f"invalid path template {text:.80}: {{*}} cannot follow {{**}}")
    if parts.count("{**}") > 1:
        raise ValueError(f"invalid path template {text:.80}: {{**}} may appear only once")
    return StringMatch(Match.TEMPLATE, text)


def _account(node: SourceNode, reader: Reader) -> ServiceName:
    namespace, slash, name = node.text().rpartition("/")
    if "*" in name:
        raise ValueError("wildcards are not allowed here; use principals")
    return ServiceName(
        check_label(namespace, "namespace") if slash else reader.scope.namespace,
        check_label(name, "service"),
    )


_WILDCARDS: Final = "; `x*`, `*x`, `*`"
_ANY: Final = _pattern_list("string", pattern)
_DOMAINS: Final = _pattern_list("string", pattern, resolve_trust_domain)
_NETWORKS: Final = ListOf(NETWORK, min_items=1)
_ACCOUNTS: Final = ListOf(Scalar("service", _account), 1, SERVICE_ACCOUNTS_MAX)
_PRINCIPALS: Final = _pattern_list("identity", _principal, resolve_principal)
_REQUEST_PRINCIPALS: Final = _pattern_list("string", _request_principal)
_PORTS: Final = ListOf(Scalar("port number", lambda node, _: port_number(node.text())), min_items=1)
_PATHS: Final = _pattern_list("path", _path)

# ---- conditions ---------------------------------------------------------------------------------

_NETWORK_KEYS: Final = ("source.ip", "remote.ip", "destination.ip")
_PLAIN_KEYS: Final = (
    *_NETWORK_KEYS,
    *("source.namespace", "source.principal", "source.serviceAccount", "source.trustDomain"),
    *("request.auth.principal", "request.auth.audiences", "request.auth.presenter"),
    *("destination.port", "connection.sni"),
)
_KEYS: Final = ", ".join(
    f"`{key}`" for key in ("request.headers[name]", "request.auth.claims[name]", *_PLAIN_KEYS)
)
_NAMED_KEY: Final = re.compile(r"(request\.headers|request\.auth\.claims)((?:\[[^\[\]]+\])+)")


def _key(node: SourceNode, _reader: Reader) -> tuple[str, tuple[str, ...]]:
    text = node.text()
    if text in _PLAIN_KEYS:
        return text, ()
    if text.startswith("experimental."):
        raise ValueError(f"{text:.80}: {FIELDS['envoy']}")
    found = _NAMED_KEY.fullmatch(text)
    if found is None:
        raise ValueError(f"unknown key {text:.80}; valid keys: {_KEYS.replace('`', '')}")
    names = tuple(found[2][1:-1].split("]["))
    if found[1] == "request.headers":
        if len(names) > 1:
            raise ValueError(f"invalid key {text:.80}: expected one header name")
        names = (header_name(names[0]),)
    return found[1], names


_VALUES: Final = ListOf(TEXT, min_items=1)


class Condition(NamedTuple):
    """A `when` condition of a rule."""

    key: Annotated[str, Scalar("key", _key), _KEYS]
    """The Istio attribute, such as `request.headers`, `source.ip` or `connection.sni`."""
    names: tuple[str, ...] = ()
    """The bracketed names after the key: a header name or a claim path."""
    values: Annotated[
        tuple[StringMatch, ...],
        _VALUES,
        f"any of `values` must match, and none of `notValues`{_WILDCARDS}",
    ] = ()
    """Any of these must match. Addresses and ports are stored as exact matchers."""
    not_values: Annotated[tuple[StringMatch, ...], _VALUES, "none may match"] = ()


def _condition(
    scope: Scope,
    key: tuple[str, tuple[str, ...]],
    values: tuple[str, ...] = (),
    not_values: tuple[str, ...] = (),
) -> Condition:
    read, resolve = _READERS.get(key[0], pattern), _RESOLVERS.get(key[0], _unchanged)
    included, excluded = (
        tuple(resolve(read(text), scope.domain) for text in patterns)
        for patterns in (values, not_values)
    )
    return Condition(*key, included, excluded)


_RESOLVERS: Final = {
    "source.principal": resolve_principal,
    "source.trustDomain": resolve_trust_domain,
}


def _network(text: str) -> StringMatch:
    return StringMatch(Match.EXACT, str(ipaddress.ip_network(text, strict=False)))


def _destination_port(text: str) -> StringMatch:
    return StringMatch(Match.EXACT, str(port_number(text)))


_READERS: Final[Mapping[str, Callable[[str], StringMatch]]] = {
    **dict.fromkeys(_NETWORK_KEYS, _network),
    "destination.port": _destination_port,
    "request.auth.principal": _request_principal,
    "source.principal": _principal,
}
"""The parsers for the keys whose values are not ordinary patterns."""


_CONDITION: Final = Message(
    "Condition",
    "",
    _condition,
    fields_of(Condition),
    some_of=(("values", "notValues"),),
    is_scoped=True,
)

# ---- AuthorizationPolicy ------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Source:
    """Conditions on the caller. Each set field must match one of its values, and each `not_…` field
    none."""

    principals: Annotated[
        tuple[StringMatch, ...], _PRINCIPALS, f"`cluster.local/ns/shop/sa/order`{_WILDCARDS}"
    ] = ()
    not_principals: Annotated[tuple[StringMatch, ...], _PRINCIPALS, "none may match"] = ()
    request_principals: Annotated[
        tuple[StringMatch, ...], _REQUEST_PRINCIPALS, f"the JWT's `issuer/subject`{_WILDCARDS}"
    ] = ()
    not_request_principals: Annotated[
        tuple[StringMatch, ...], _REQUEST_PRINCIPALS, "none may match"
    ] = ()
    namespaces: Annotated[tuple[StringMatch, ...], _ANY, f"caller's namespace{_WILDCARDS}"] = ()
    not_namespaces: Annotated[tuple[StringMatch, ...], _ANY, "none may match"] = ()
    service_accounts: Annotated[
        tuple[ServiceName, ...], _ACCOUNTS, "the calling service: `order`, `shop/order`"
    ] = ()
    not_service_accounts: Annotated[tuple[ServiceName, ...], _ACCOUNTS, "none may match"] = ()
    trust_domains: Annotated[
        tuple[StringMatch, ...], _DOMAINS, f"caller's trust domain{_WILDCARDS}"
    ] = ()
    not_trust_domains: Annotated[tuple[StringMatch, ...], _DOMAINS, "none may match"] = ()
    ip_blocks: Annotated[tuple[str, ...], _NETWORKS, "peer address: `10.0.0.0/8`, `10.1.2.3`"] = ()
    not_ip_blocks: Annotated[tuple[str, ...], _NETWORKS, "none may match"] = ()
    remote_ip_blocks: Annotated[
        tuple[str, ...],
        _NETWORKS,
        "original client, as a gateway or a trusted proxy reports it; otherwise the peer address",
    ] = ()
    not_remote_ip_blocks: Annotated[tuple[str, ...], _NETWORKS, "none may match"] = ()

    @property
    def conditions(self) -> list[Condition]:
        """The fields that are set, as `when` conditions."""
        return _as_conditions(
            ("source.principal", self.principals, self.not_principals),
            ("request.auth.principal", self.request_principals, self.not_request_principals),
            ("source.namespace", self.namespaces, self.not_namespaces),
            ("source.serviceAccount", self.service_accounts, self.not_service_accounts),
            ("source.trustDomain", self.trust_domains, self.not_trust_domains),
            ("source.ip", self.ip_blocks, self.not_ip_blocks),
            ("remote.ip", self.remote_ip_blocks, self.not_remote_ip_blocks),
        )


def _as_conditions(*fields: tuple[str, Sequence[object], Sequence[object]]) -> list[Condition]:
    return [
        Condition(key, (), tuple(map(_as_pattern, values)), tuple(map(_as_pattern, not_values)))
        for key, values, not_values in fields
        if values or not_values
    ]


def _as_pattern(value: object) -> StringMatch:
    return value if isinstance(value, StringMatch) else StringMatch(Match.EXACT, str(value))


def _check_source(source: Source, _present: PresentFields) -> None:
    if (source.service_accounts or source.not_service_accounts) and any(
        (source.principals, source.not_principals, source.namespaces, source.not_namespaces)
    ):
        raise ValueError("serviceAccounts cannot be combined with principals or namespaces")


_SOURCE: Final = Message(
    "Source",
    "Every field must match one of its values.",
    Source,
    some_of=(tuple(each.name for each in fields_of(Source)),),
    check=_check_source,
)


@dataclass(frozen=True, slots=True)
class Operation:
    """Conditions on the request. Each set field must match one of its values."""

    hosts: Annotated[
        tuple[StringMatch, ...],
        _ANY,
        "the `Host` header; an ALLOW rule needs `example.com:*` to [match any "
        f"port](mesh-security.md#ambiguous-requests){_WILDCARDS}",
    ] = ()
    """The `Host`, including its port. Case-insensitive."""
    not_hosts: Annotated[tuple[StringMatch, ...], _ANY, "none may match"] = ()
    ports: Annotated[tuple[int, ...], _PORTS, "workload port"] = ()
    not_ports: Annotated[tuple[int, ...], _PORTS, "none may match"] = ()
    methods: Annotated[
        tuple[StringMatch, ...], _ANY, f"uppercase, such as `GET`; gRPC uses `POST`{_WILDCARDS}"
    ] = ()
    not_methods: Annotated[tuple[StringMatch, ...], _ANY, "none may match"] = ()
    paths: Annotated[
        tuple[StringMatch, ...], _PATHS, f"without the query{_WILDCARDS}; `/users/{{*}}/orders`"
    ] = ()
    not_paths: Annotated[tuple[StringMatch, ...], _PATHS, "none may match"] = ()

    @property
    def conditions(self) -> list[Condition]:
        """The fields that are set, as conditions. The `request.` keys exist only here."""
        return _as_conditions(
            ("request.host", self.hosts, self.not_hosts),
            ("destination.port", self.ports, self.not_ports),
            ("request.method", self.methods, self.not_methods),
            ("request.path", self.paths, self.not_paths),
        )

    @property
    def is_http(self) -> bool:
        """Whether it has conditions that apply only to HTTP."""
        fields = (self.hosts, self.not_hosts, self.methods, self.not_methods)
        return any((*fields, self.paths, self.not_paths))


_OPERATION: Final = Message(
    "Operation",
    "Every field must match one of its values.",
    Operation,
    some_of=(tuple(each.name for each in fields_of(Operation)),),
)


def _wrapper(name: str, of: Message, title: str) -> Message:
    """Returns a wrapper message with a single field, such as an entry of `from` or `to`."""
    return Message(
        title,
        "",
        lambda **value: value[name],
        (Field(name, of, "conditions", required=True),),
    )


@dataclass(frozen=True, slots=True)
class AuthorizationRule:
    """An authorization rule. It matches if any source, any operation and all conditions match."""

    sources: Annotated[
        tuple[Source, ...], Field("from", ListOf(_wrapper("source", _SOURCE, "From"), 1), "callers")
    ] = ()
    """Empty matches every caller."""
    operations: Annotated[
        tuple[Operation, ...],
        Field("to", ListOf(_wrapper("operation", _OPERATION, "To"), 1), "operations"),
    ] = ()
    """Empty matches every request."""
    conditions: Annotated[
        tuple[Condition, ...], Field("when", ListOf(_CONDITION, 1), "further conditions")
    ] = ()

    @property
    def matches_tokens(self) -> bool:
        """Whether the rule has a condition on a JWT."""
        by_source = any(it.request_principals or it.not_request_principals for it in self.sources)
        return by_source or any(it.key.startswith("request.auth.") for it in self.conditions)


_RULE: Final = Message(
    "Rule", "A rule applies if any `from`, any `to` and every `when` match.", AuthorizationRule
)


class Action(StrEnum):
    """The effect of a policy on matching requests."""

    ALLOW = "ALLOW"
    """Allows them. If any ALLOW policy applies, all other requests are denied."""
    DENY = "DENY"
    AUDIT = "AUDIT"
    """Only marks them in the access log."""
    CUSTOM = "CUSTOM"
    """Delegates to an external authorizer, before all other policies."""


_EXTENSION_PROVIDER: Final = Message(
    "AuthorizationPolicy.ExtensionProvider",
    "",
    lambda name: name,
    (Field("name", TEXT, "", required=True),),
)


@dataclass(frozen=True, slots=True)
class AuthorizationPolicy:
    """A policy that controls access to workloads."""

    selector: Annotated[Labels, SELECTOR, "workloads in this namespace; default: all"] = field(
        default_factory=dict
    )
    action: Annotated[
        Action,
        choice(Action),
        "`CUSTOM` delegates to `provider`; `AUDIT` marks requests in the access log; default "
        "`ALLOW`",
    ] = Action.ALLOW
    rules: Annotated[
        tuple[AuthorizationRule, ...],
        ListOf(_RULE, 0, RULES_MAX),
        "alternatives; ALLOW without rules denies all, `[{}]` allows all",
    ] = ()
    provider: Annotated[
        str,
        _EXTENSION_PROVIDER,
        "authorizer for `CUSTOM`, from the [mesh's](#istiooperator) `extensionProviders`",
    ] = ""
    dry_run: bool = False
    """Whether the policy is evaluated but not enforced (annotation `istio.io/dry-run`)."""

    @property
    def matches_paths(self) -> bool:
        """Whether any rule has `paths` or `notPaths`."""
        return any(each.paths or each.not_paths for rule in self.rules for each in rule.operations)


def _check_policy(policy: AuthorizationPolicy, present: PresentFields) -> None:
    if policy.action is not Action.ALLOW and not policy.rules:
        raise FieldError("rules", f"{policy.action} requires rules; without them it never matches")
    if policy.action is Action.ALLOW:
        _check_split_rule(policy.rules, present)
    if policy.action is Action.CUSTOM:
        _check_custom(policy)
    elif policy.provider:
        raise FieldError(
            "provider", f"provider cannot be used with {policy.action}; set action: CUSTOM"
        )


def _check_custom(policy: AuthorizationPolicy) -> None:
    if not policy.provider:
        raise FieldError("action", "CUSTOM requires provider.name")
    if any(rule.matches_tokens for rule in policy.rules):
        raise FieldError(
            "rules",
            "CUSTOM rules cannot match on JWT attributes because they run before JWT "
            "verification; check the token in the provider",
        )


def _check_split_rule(rules: tuple[AuthorizationRule, ...], present: PresentFields) -> None:
    """Warns about a stray YAML dash that splits one rule into two much more permissive rules."""
    sources = [at for at, rule in enumerate(rules) if rule.sources and not rule.operations]
    for at, rule in enumerate(rules):
        if sources and rule.operations and not rule.sources and not rule.conditions:
            present.warn(
                "rules",
                f"rules[{at}] allows every caller; if it is part of rules[{sources[0]}], remove "
                "the dash before `to`",
            )


AUTHORIZATION_POLICY: Final = Message(
    "AuthorizationPolicy",
    "Controls access to workloads. A matching CUSTOM policy calls its provider first, which may "
    "deny the request. Then a matching DENY denies it. Otherwise, if the workload has ALLOW "
    "policies, one must match; without any, all requests are allowed. Denied requests get 403.",
    AuthorizationPolicy,
    (*fields_of(AuthorizationPolicy), *TARGETS),
    exclusive=EXCLUSIVE,
    check=_check_policy,
)

# ---- RequestAuthentication ----------------------------------------------------------------------


def _keys(node: SourceNode, reader: Reader) -> str:
    key_set = parse_json(node.text())
    if not isinstance(key_set, dict) or not isinstance(key_set.get("keys"), list):
        raise ValueError('not a JSON Web Key Set; expected {"keys": [...]}')
    if not any(map(is_usable_key, key_set["keys"])):
        reader.warn(node, "the key set has no usable key, so every token of this issuer gets a 401")
    return encode_key_set(key_set["keys"])


def _url(node: SourceNode, _reader: Reader) -> str:
    text = one_line(node.text())
    url = urlsplit(text)
    try:
        has_port = url.port != 0
    except ValueError:
        has_port = False
    if url.scheme not in ("http", "https") or not has_port or "@" in url.netloc:
        raise ValueError(f"invalid URL {text:.100}")
    host = url.hostname or ""
    parse_host(host, Scope(foreign=frozenset((host,))))
    # Envoy rejects a whole listener because of a URL with a space or a non-ASCII character.
    return quote(url.geturl(), safe=punctuation, errors="replace")


class TokenHeader(NamedTuple):
    """A header that carries a token after a prefix."""

    name: Annotated[str, HEADER, ""]
    prefix: Annotated[str, TEXT, "prefix to strip: `Bearer `"] = ""


_TOKEN_HEADER: Final = Message("JWTHeader", "", TokenHeader)
_CLAIM_TO_HEADER: Final = Message(
    "ClaimToHeader",
    "",
    lambda header, claim: (header, claim),
    (
        Field("header", HEADER, "header to set", required=True),
        Field("claim", TEXT, "claim to copy", required=True),
    ),
)


@dataclass(frozen=True, slots=True)
class JwtRule:
    """An issuer whose tokens are accepted."""

    issuer: Annotated[str, TEXT, "expected `iss` claim"] = ""
    audiences: Annotated[tuple[str, ...], ListOf(TEXT), "accepted `aud` values"] = ()
    """The token must have one of these audiences. Empty accepts any."""
    jwks_uri: Annotated[
        str,
        Scalar("URL", _url),
        "URL of the signing keys; default: [discovered](mesh-security.md#jwt-signing-keys)",
    ] = ""
    jwks: Annotated[str, Scalar("JSON", _keys), "inline JWKS"] = ""
    from_headers: Annotated[
        tuple[TokenHeader, ...],
        ListOf(_TOKEN_HEADER),
        "token locations; `Authorization: Bearer …` if no `from…` field is set",
    ] = ()
    from_params: Annotated[tuple[str, ...], ListOf(TEXT), "query parameters"] = ()
    from_cookies: Annotated[tuple[str, ...], ListOf(TEXT), "cookies"] = ()
    """If all three are empty, the token is read from `Authorization: Bearer …` or the
    `access_token` parameter."""
    forward_original_token: Annotated[bool, FLAG, "forward the token upstream"] = False
    output_payload_to_header: Annotated[str, HEADER, "receives the base64 payload"] = ""
    output_claim_to_headers: Annotated[
        Mapping[str, str], ListOf(_CLAIM_TO_HEADER), "claims as headers"
    ] = field(default_factory=dict)
    """Claim names by the header that receives them."""
    timeout_ms: Annotated[int, DURATION, "JWKS fetch timeout; default 5s"] = 5_000
    space_delimited_claims: Annotated[
        tuple[str, ...], ListOf(TEXT), "space-separated claims other than `scope`"
    ] = ()

    @property
    def is_discovered(self) -> bool:
        """Whether the keys are located through OpenID Connect Discovery because the rule specifies
        none."""
        return not (self.jwks or self.jwks_uri) and bool(configuration_url(self.issuer))

    @property
    def has_keys(self) -> bool:
        """Whether the issuer's keys can be located. Without them, its tokens cannot be verified."""
        return bool(self.jwks or self.jwks_uri) or self.is_discovered


def _jwt_rule(output_claim_to_headers: tuple[tuple[str, str], ...] = (), **values: Any) -> JwtRule:
    return JwtRule(output_claim_to_headers=dict(output_claim_to_headers), **values)


_JWT_RULE: Final = Message(
    "JWTRule",
    "",
    _jwt_rule,
    fields_of(JwtRule),
    some_of=(("issuer", "jwksUri"),),
    exclusive=(("jwksUri", "jwks"),),
)


@dataclass(frozen=True, slots=True)
class RequestAuthentication:
    """A JWT verification policy. A request without a token is allowed; one with an invalid token
    gets a 401."""

    selector: Annotated[Labels, SELECTOR, "workloads in this namespace; default: all"] = field(
        default_factory=dict
    )
    jwt_rules: Annotated[tuple[JwtRule, ...], ListOf(_JWT_RULE), "issuers"] = ()


REQUEST_AUTHENTICATION: Final = Message(
    "RequestAuthentication",
    "Configures JWT verification. An invalid token gets 401. A request without a token is allowed "
    "unless an AuthorizationPolicy denies it.",
    RequestAuthentication,
    (*fields_of(RequestAuthentication), *TARGETS),
    exclusive=EXCLUSIVE,
)
