"""Schemas of PeerAuthentication, RequestAuthentication and AuthorizationPolicy."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable
from string import punctuation
from typing import Any, Final
from urllib.parse import quote, urlsplit

from kvstore.base.strict_yaml import SourceNode, parse_json
from kvstore.extensions.mesh.access import (
    Action,
    AuthorizationPolicy,
    AuthorizationRule,
    Condition,
    JwtRule,
    MutualTls,
    Operation,
    PeerAuthentication,
    RequestAuthentication,
    Source,
    TokenHeader,
)
from kvstore.extensions.mesh.common_types import Match, StringMatch
from kvstore.extensions.mesh.key_sets import encode_key_set, is_usable_key
from kvstore.extensions.mesh.limits import RULES_MAX, SERVICE_ACCOUNTS_MAX
from kvstore.extensions.mesh.names import DOMAIN, Scope, parse_host
from kvstore.extensions.mesh.schema.fields import (
    Field,
    FieldError,
    ListOf,
    MapOf,
    Message,
    PresentFields,
    Reader,
    Scalar,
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
from kvstore.model.names import ServiceName, check_label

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


# ---- access -------------------------------------------------------------------------------------


_NO_REFS: Final = tuple(
    Field(name, TEXT, "", unsupported=FIELDS["targetRefs"]) for name in ("targetRef", "targetRefs")
)
_SELECTOR: Final = Field("selector", SELECTOR, "workloads in this namespace; default: all")

# ---- PeerAuthentication -------------------------------------------------------------------------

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


def _check_peers(policy: PeerAuthentication, _present: PresentFields) -> None:
    if policy.port_level_mtls and not policy.selector:
        raise FieldError("portLevelMtls", "port-level settings require a selector")


PEER_AUTHENTICATION: Final = Message(
    "PeerAuthentication",
    "Sets whether workloads require mutual TLS. By default they also accept plaintext.",
    PeerAuthentication,
    (
        _SELECTOR,
        Field("mtls", _MODE, "for all ports"),
        Field("portLevelMtls", MapOf(_MODE, port_number, "port"), "by workload port"),
        *_NO_REFS,
    ),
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


def _port(node: SourceNode, _reader: Reader) -> int:
    return port_number(node.text())


def _with_negation(name: str, of: ListOf, text: str) -> tuple[Field, Field]:
    """Returns a field and its negated `not...` counterpart."""
    opposite = f"not{name[0].upper()}{name[1:]}"
    return Field(name, of, text), Field(opposite, of, "none may match")


_WILDCARDS: Final = "; `x*`, `*x`, `*`"
_ANY: Final = _pattern_list("string", pattern)
_DOMAINS: Final = _pattern_list("string", pattern, resolve_trust_domain)
_NETWORKS: Final = ListOf(NETWORK, min_items=1)
_ACCOUNTS: Final = ListOf(Scalar("service", _account), 1, SERVICE_ACCOUNTS_MAX)
_SOURCE_FIELDS: Final = (
    *_with_negation(
        "principals",
        _pattern_list("identity", _principal, resolve_principal),
        f"`cluster.local/ns/shop/sa/order`{_WILDCARDS}",
    ),
    *_with_negation(
        "requestPrincipals",
        _pattern_list("string", _request_principal),
        f"the JWT's `issuer/subject`{_WILDCARDS}",
    ),
    *_with_negation("namespaces", _ANY, f"caller's namespace{_WILDCARDS}"),
    *_with_negation("serviceAccounts", _ACCOUNTS, "the calling service: `order`, `shop/order`"),
    *_with_negation("trustDomains", _DOMAINS, f"caller's trust domain{_WILDCARDS}"),
    *_with_negation("ipBlocks", _NETWORKS, "peer address: `10.0.0.0/8`, `10.1.2.3`"),
    *_with_negation(
        "remoteIpBlocks",
        _NETWORKS,
        "original client from `X-Forwarded-For`; at a gateway, the peer address",
    ),
)
_OPERATION_FIELDS: Final = (
    *_with_negation(
        "hosts",
        _ANY,
        f"the `Host` as sent; `a.b.c:*` matches it with a port{_WILDCARDS}",
    ),
    *_with_negation("ports", ListOf(Scalar("port number", _port), min_items=1), "workload port"),
    *_with_negation("methods", _ANY, f"uppercase, such as `GET`; gRPC uses `POST`{_WILDCARDS}"),
    *_with_negation(
        "paths",
        _pattern_list("path", _path),
        f"without the query{_WILDCARDS}; `/users/{{*}}/orders`",
    ),
)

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


def _condition(
    scope: Scope,
    key: tuple[str, tuple[str, ...]],
    values: tuple[str, ...] = (),
    not_values: tuple[str, ...] = (),
) -> Condition:
    read, resolve = _value_reader(key[0]), _RESOLVERS.get(key[0], _unchanged)
    included, excluded = (
        tuple(resolve(read(text), scope.domain) for text in patterns)
        for patterns in (values, not_values)
    )
    return Condition(*key, included, excluded)


_RESOLVERS: Final = {
    "source.principal": resolve_principal,
    "source.trustDomain": resolve_trust_domain,
}


def _value_reader(key: str) -> Callable[[str], StringMatch]:
    if key in _NETWORK_KEYS:
        return _network
    if key == "destination.port":
        return lambda text: StringMatch(Match.EXACT, str(port_number(text)))
    if key == "request.auth.principal":
        return _request_principal
    return _principal if key == "source.principal" else pattern


def _network(text: str) -> StringMatch:
    return StringMatch(Match.EXACT, str(ipaddress.ip_network(text, strict=False)))


_VALUES: Final = ListOf(TEXT, min_items=1)
_CONDITION: Final = Message(
    "Condition",
    "",
    _condition,
    (
        Field(
            "key",
            Scalar("key", _key),
            _KEYS,
            required=True,
        ),
        Field("values", _VALUES, f"any must match{_WILDCARDS}"),
        Field("notValues", _VALUES, "none may match"),
    ),
    some_of=(("values", "notValues"),),
    is_scoped=True,
)

# ---- AuthorizationPolicy ------------------------------------------------------------------------


def _check_source(source: Source, _present: PresentFields) -> None:
    if (source.service_accounts or source.not_service_accounts) and any(
        (source.principals, source.not_principals, source.namespaces, source.not_namespaces)
    ):
        raise ValueError("serviceAccounts cannot be combined with principals or namespaces")


_SOURCE: Final = Message(
    "Source",
    "Every field must match one of its values.",
    Source,
    _SOURCE_FIELDS,
    some_of=(tuple(each.name for each in _SOURCE_FIELDS),),
    check=_check_source,
)
_OPERATION: Final = Message(
    "Operation",
    "Every field must match one of its values.",
    Operation,
    _OPERATION_FIELDS,
    some_of=(tuple(each.name for each in _OPERATION_FIELDS),),
)


def _wrapper(name: str, of: Message, title: str) -> Message:
    """Returns a wrapper message with a single field, such as an entry of `from` or `to`."""
    return Message(
        title,
        "",
        lambda **value: value[name],
        (Field(name, of, "conditions", required=True),),
    )


_RULE: Final = Message(
    "Rule",
    "A rule applies if any `from`, any `to` and every `when` match.",
    AuthorizationRule,
    (
        Field("from", ListOf(_wrapper("source", _SOURCE, "From"), 1), "callers", "sources"),
        Field(
            "to",
            ListOf(_wrapper("operation", _OPERATION, "To"), 1),
            "operations",
            "operations",
        ),
        Field("when", ListOf(_CONDITION, 1), "further conditions", "conditions"),
    ),
)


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
    sources = [source for rule in policy.rules for source in rule.sources]
    keys = [condition.key for rule in policy.rules for condition in rule.conditions]
    if any(each.request_principals or each.not_request_principals for each in sources) or any(
        key.startswith("request.auth.") for key in keys
    ):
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
    (
        _SELECTOR,
        Field(
            "action",
            choice(Action),
            "`CUSTOM` delegates to `provider`; `AUDIT` marks requests in the access log; default "
            "`ALLOW`",
        ),
        Field(
            "rules",
            ListOf(_RULE, 0, RULES_MAX),
            "alternatives; ALLOW without rules denies all, `[{}]` allows all",
        ),
        Field(
            "provider",
            Message(
                "AuthorizationPolicy.ExtensionProvider",
                "",
                lambda name: name,
                (Field("name", TEXT, "", required=True),),
            ),
            "authorizer for `CUSTOM`, from the [mesh's](#istiooperator) `extensionProviders`",
        ),
        *TARGETS,
    ),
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


def _jwt_rule(output_claim_to_headers: tuple[tuple[str, str], ...] = (), **values: Any) -> JwtRule:
    return JwtRule(output_claim_to_headers=dict(output_claim_to_headers), **values)


_JWT_RULE: Final = Message(
    "JWTRule",
    "",
    _jwt_rule,
    (
        Field("issuer", TEXT, "expected `iss` claim"),
        Field("audiences", ListOf(TEXT), "accepted `aud` values"),
        Field(
            "jwksUri",
            Scalar("URL", _url),
            "JWKS URL; without this and `jwks`, [discovery is used](#jwt-signing-keys)",
        ),
        Field("jwks", Scalar("JSON", _keys), "inline JWKS"),
        Field(
            "fromHeaders",
            ListOf(
                Message(
                    "JWTHeader",
                    "",
                    TokenHeader,
                    (
                        Field("name", HEADER, "", required=True),
                        Field("prefix", TEXT, "prefix to strip: `Bearer `"),
                    ),
                )
            ),
            "token locations; `Authorization: Bearer …` if no `from…` field is set",
        ),
        Field("fromParams", ListOf(TEXT), "query parameters"),
        Field("fromCookies", ListOf(TEXT), "cookies"),
        Field("forwardOriginalToken", FLAG, "forward the token upstream"),
        Field("outputPayloadToHeader", HEADER, "receives the base64 payload"),
        Field(
            "outputClaimToHeaders",
            ListOf(
                Message(
                    "ClaimToHeader",
                    "",
                    lambda header, claim: (header, claim),
                    (
                        Field("header", HEADER, "header to set", required=True),
                        Field("claim", TEXT, "claim to copy", required=True),
                    ),
                )
            ),
            "claims as headers",
        ),
        Field("timeout", DURATION, "JWKS fetch timeout; default 5s"),
        Field("spaceDelimitedClaims", ListOf(TEXT), "space-separated claims other than `scope`"),
    ),
    some_of=(("issuer", "jwksUri"),),
    exclusive=(("jwksUri", "jwks"),),
)
REQUEST_AUTHENTICATION: Final = Message(
    "RequestAuthentication",
    "Configures JWT verification. An invalid token gets 401. A request without a token is allowed "
    "unless an AuthorizationPolicy denies it.",
    RequestAuthentication,
    (_SELECTOR, Field("jwtRules", ListOf(_JWT_RULE), "issuers"), *TARGETS),
    exclusive=EXCLUSIVE,
)
