"""Schemas of PeerAuthentication, RequestAuthentication and AuthorizationPolicy."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable
from string import punctuation
from typing import Any, Final
from urllib.parse import quote, urlsplit

from kvstore.base.documents import Place, parse_json
from kvstore.mesh.access import (
    AccessRule,
    Action,
    AuthorizationPolicy,
    Condition,
    JwtRule,
    MutualTls,
    Operation,
    PeerAuthentication,
    RequestAuthentication,
    Source,
    TokenHeader,
)
from kvstore.mesh.key_sets import encode_key_set, is_usable_key
from kvstore.mesh.limits import RULES_MAX, SERVICE_ACCOUNTS_MAX
from kvstore.mesh.names import Scope, spell_host
from kvstore.mesh.schema.fields import (
    Field,
    FieldError,
    Leaf,
    ListOf,
    MapOf,
    Message,
    Reader,
    WrittenFields,
)
from kvstore.mesh.schema.identities import domain_meant, identity_meant
from kvstore.mesh.schema.leaves import (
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
from kvstore.mesh.schema.left_out import FIELDS
from kvstore.mesh.schema.targets import APART, TARGETS
from kvstore.mesh.shapes import Match, TextMatch
from kvstore.model.names import ServiceName, check_label

__all__ = (
    "AUTHORIZATION_POLICY",
    "PEER_AUTHENTICATION",
    "REQUEST_AUTHENTICATION",
    "pattern",
    "port_number",
)

_NO_REFS: Final = tuple(
    Field(name, TEXT, "", refused=FIELDS["targetRefs"]) for name in ("targetRef", "targetRefs")
)
_WHO: Final = Field("selector", SELECTOR, "workloads in this namespace; default: all")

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


def _check_peers(found: PeerAuthentication, _given: WrittenFields) -> None:
    if found.port_level_mtls and not found.selector:
        raise FieldError("portLevelMtls", "port-level settings require a selector")


PEER_AUTHENTICATION: Final = Message(
    "PeerAuthentication",
    "Sets whether workloads require mutual TLS. By default they also accept plaintext.",
    PeerAuthentication,
    (
        _WHO,
        Field("mtls", _MODE, "for all ports"),
        Field("portLevelMtls", MapOf(_MODE, port_number, "port"), "by workload port"),
        *_NO_REFS,
    ),
    check=_check_peers,
)

# ---- wildcard patterns --------------------------------------------------------------------------


def pattern(text: str) -> TextMatch:
    """Parses `*`, `x*`, `*x` or an exact string."""
    inner = text[1 if text.startswith("*") else 0 : -1 if text.endswith("*") else None]
    if text == "*":
        return TextMatch(Match.PRESENT)
    if "*" in inner or (text.startswith("*") and text.endswith("*")):
        raise ValueError(
            f"invalid pattern {text:.80}: only one * is allowed, at the start or the end"
        )
    if text.startswith("*"):
        return TextMatch(Match.SUFFIX, inner)
    return TextMatch(Match.PREFIX, inner) if text.endswith("*") else TextMatch(Match.EXACT, text)


def _as_written(found: TextMatch, _domain: str) -> TextMatch:
    return found


def _texts(
    title: str,
    check: Callable[[str], TextMatch],
    meant: Callable[[TextMatch, str], TextMatch] = _as_written,
) -> ListOf:
    """Returns the type of a pattern list. `meant` resolves each pattern against the mesh's trust
    domain."""

    def parse(place: Place, reader: Reader) -> TextMatch:
        text = one_line(place.text())
        if not text:
            raise ValueError("must not be empty")
        return meant(check(text), reader.scope.domain)

    return ListOf(Leaf(title, parse), least=1)


def _principal(text: str) -> TextMatch:
    if text.startswith("spiffe://"):
        raise ValueError(f"omit the spiffe:// prefix: {text.removeprefix('spiffe://'):.100}")
    return pattern(text)


def _request_principal(text: str) -> TextMatch:
    found = pattern(text)
    if found.how is Match.EXACT and "/" not in text:
        raise ValueError(f"{text:.80} has no issuer; use issuer/{text:.80} or */{text:.80}")
    return found


_PART: Final = re.compile(r"\{\*\*?\}|[^{}*]*")


def _path(text: str) -> TextMatch:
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
    return TextMatch(Match.TEMPLATE, text)


def _account(place: Place, reader: Reader) -> ServiceName:
    namespace, slash, name = place.text().rpartition("/")
    if "*" in name:
        raise ValueError("wildcards are not allowed here; use principals")
    return ServiceName(
        check_label(namespace, "namespace") if slash else reader.scope.namespace,
        check_label(name, "service"),
    )


def _port(place: Place, _reader: Reader) -> int:
    return port_number(place.text())


def _twins(name: str, of: ListOf, text: str) -> tuple[Field, Field]:
    """Returns a field and its negated `not...` counterpart."""
    opposite = f"not{name[0].upper()}{name[1:]}"
    return Field(name, of, text), Field(opposite, of, "none may match")


_STARS: Final = "; `x*`, `*x`, `*`"
_ANY: Final = _texts("string", pattern)
_DOMAINS: Final = _texts("string", pattern, domain_meant)
_NETWORKS: Final = ListOf(NETWORK, least=1)
_ACCOUNTS: Final = ListOf(Leaf("service", _account), 1, SERVICE_ACCOUNTS_MAX)
_SOURCE_FIELDS: Final = (
    *_twins(
        "principals",
        _texts("identity", _principal, identity_meant),
        f"`cluster.local/ns/shop/sa/order`{_STARS}",
    ),
    *_twins(
        "requestPrincipals",
        _texts("string", _request_principal),
        f"the JWT's `issuer/subject`{_STARS}",
    ),
    *_twins("namespaces", _ANY, f"caller's namespace{_STARS}"),
    *_twins("serviceAccounts", _ACCOUNTS, "the calling service: `order`, `shop/order`"),
    *_twins("trustDomains", _DOMAINS, f"caller's trust domain{_STARS}"),
    *_twins("ipBlocks", _NETWORKS, "peer address: `10.0.0.0/8`, `10.1.2.3`"),
    *_twins(
        "remoteIpBlocks",
        _NETWORKS,
        "original client from `X-Forwarded-For`; at a gateway, the peer address",
    ),
)
_OPERATION_FIELDS: Final = (
    *_twins(
        "hosts",
        _ANY,
        f"the `Host` as sent; `a.b.c:*` matches it with a port{_STARS}",
    ),
    *_twins("ports", ListOf(Leaf("port number", _port), least=1), "workload port"),
    *_twins("methods", _ANY, f"uppercase, such as `GET`; gRPC uses `POST`{_STARS}"),
    *_twins("paths", _texts("path", _path), f"without the query{_STARS}; `/users/{{*}}/orders`"),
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


def _key(place: Place, _reader: Reader) -> tuple[str, tuple[str, ...]]:
    text = place.text()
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
    read, meant = _value_reader(key[0]), _MEANT.get(key[0], _as_written)
    wanted, unwanted = (
        tuple(meant(read(text), scope.domain) for text in texts) for texts in (values, not_values)
    )
    return Condition(*key, wanted, unwanted)


_MEANT: Final = {"source.principal": identity_meant, "source.trustDomain": domain_meant}


def _value_reader(key: str) -> Callable[[str], TextMatch]:
    if key in _NETWORK_KEYS:
        return _network
    if key == "destination.port":
        return lambda text: TextMatch(Match.EXACT, str(port_number(text)))
    if key == "request.auth.principal":
        return _request_principal
    return _principal if key == "source.principal" else pattern


def _network(text: str) -> TextMatch:
    return TextMatch(Match.EXACT, str(ipaddress.ip_network(text, strict=False)))


_VALUES: Final = ListOf(TEXT, least=1)
_CONDITION: Final = Message(
    "Condition",
    "",
    _condition,
    (
        Field(
            "key",
            Leaf("key", _key),
            _KEYS,
            needed=True,
        ),
        Field("values", _VALUES, f"any must match{_STARS}"),
        Field("notValues", _VALUES, "none may match"),
    ),
    some_of=(("values", "notValues"),),
    is_scoped=True,
)

# ---- AuthorizationPolicy ------------------------------------------------------------------------


def _check_source(found: Source, _given: WrittenFields) -> None:
    if (found.service_accounts or found.not_service_accounts) and any(
        (found.principals, found.not_principals, found.namespaces, found.not_namespaces)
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


def _within(name: str, of: Message, title: str) -> Message:
    """Returns a wrapper message with a single field, such as an entry of `from` or `to`."""
    return Message(
        title,
        "",
        lambda **value: value[name],
        (Field(name, of, "conditions", needed=True),),
    )


_RULE: Final = Message(
    "Rule",
    "A rule applies if any `from`, any `to` and every `when` match.",
    AccessRule,
    (
        Field("from", ListOf(_within("source", _SOURCE, "From"), 1), "callers", "sources"),
        Field(
            "to",
            ListOf(_within("operation", _OPERATION, "To"), 1),
            "operations",
            "operations",
        ),
        Field("when", ListOf(_CONDITION, 1), "further conditions", "conditions"),
    ),
)


def _check_policy(policy: AuthorizationPolicy, given: WrittenFields) -> None:
    if policy.action is not Action.ALLOW and not policy.rules:
        raise FieldError("rules", f"{policy.action} requires rules; without them it never matches")
    if policy.action is Action.ALLOW:
        _check_joined(policy.rules, given)
    if policy.action is Action.CUSTOM:
        _check_asking(policy)
    elif policy.provider:
        raise FieldError(
            "provider", f"provider cannot be used with {policy.action}; set action: CUSTOM"
        )


def _check_asking(policy: AuthorizationPolicy) -> None:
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


def _check_joined(rules: tuple[AccessRule, ...], given: WrittenFields) -> None:
    """Warns about a stray YAML dash that splits one rule into two much more permissive rules."""
    sources = [at for at, rule in enumerate(rules) if rule.sources and not rule.operations]
    for at, rule in enumerate(rules):
        if sources and rule.operations and not rule.sources and not rule.conditions:
            given.warn(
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
        _WHO,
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
                (Field("name", TEXT, "", needed=True),),
            ),
            "authorizer for `CUSTOM`, from the [mesh's](#istiooperator) `extensionProviders`",
        ),
        *TARGETS,
    ),
    apart=APART,
    check=_check_policy,
)

# ---- RequestAuthentication ----------------------------------------------------------------------


def _keys(place: Place, reader: Reader) -> str:
    found = parse_json(place.text())
    if not isinstance(found, dict) or not isinstance(found.get("keys"), list):
        raise ValueError('not a JSON Web Key Set; expected {"keys": [...]}')
    if not any(map(is_usable_key, found["keys"])):
        reader.warn(
            place, "the key set has no usable key, so every token of this issuer gets a 401"
        )
    return encode_key_set(found["keys"])


def _url(place: Place, _reader: Reader) -> str:
    text = one_line(place.text())
    found = urlsplit(text)
    try:
        has_port = found.port != 0
    except ValueError:
        has_port = False
    if found.scheme not in ("http", "https") or not has_port or "@" in found.netloc:
        raise ValueError(f"invalid URL {text:.100}")
    host = found.hostname or ""
    spell_host(host, Scope(foreign=frozenset((host,))))
    # Envoy rejects a whole listener because of a URL with a space or a non-ASCII character.
    return quote(found.geturl(), safe=punctuation, errors="replace")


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
            Leaf("URL", _url),
            "JWKS URL; without this and `jwks`, [discovery is used](#jwt-signing-keys)",
        ),
        Field("jwks", Leaf("JSON", _keys), "inline JWKS"),
        Field(
            "fromHeaders",
            ListOf(
                Message(
                    "JWTHeader",
                    "",
                    TokenHeader,
                    (
                        Field("name", HEADER, "", needed=True),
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
                        Field("header", HEADER, "header to set", needed=True),
                        Field("claim", TEXT, "claim to copy", needed=True),
                    ),
                )
            ),
            "claims as headers",
        ),
        Field("timeout", DURATION, "JWKS fetch timeout; default 5s"),
        Field("spaceDelimitedClaims", ListOf(TEXT), "space-separated claims other than `scope`"),
    ),
    some_of=(("issuer", "jwksUri"),),
    apart=(("jwksUri", "jwks"),),
)
REQUEST_AUTHENTICATION: Final = Message(
    "RequestAuthentication",
    "Configures JWT verification. An invalid token gets 401. A request without a token is allowed "
    "unless an AuthorizationPolicy denies it.",
    RequestAuthentication,
    (_WHO, Field("jwtRules", ListOf(_JWT_RULE), "issuers"), *TARGETS),
    apart=APART,
)
