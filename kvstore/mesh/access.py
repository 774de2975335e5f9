"""Values that say who may call whom: PeerAuthentication, RequestAuthentication,
AuthorizationPolicy."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from kvstore.mesh.issuers import configuration_url
from kvstore.mesh.shapes import Labels, TextMatch
from kvstore.model.names import ServiceName

__all__ = (
    "AccessRule",
    "Action",
    "AuthorizationPolicy",
    "Condition",
    "JwtRule",
    "MutualTls",
    "Operation",
    "PeerAuthentication",
    "RequestAuthentication",
    "Source",
    "TokenHeader",
)


class MutualTls(StrEnum):
    """The connections that an instance accepts."""

    UNSET = "UNSET"
    """The next wider document decides."""
    DISABLE = "DISABLE"
    """Only connections without TLS."""
    PERMISSIVE = "PERMISSIVE"
    """Connections with and without TLS."""
    STRICT = "STRICT"
    """Only connections from callers that prove their identity."""


@dataclass(frozen=True, slots=True)
class PeerAuthentication:
    """Says which connections instances accept."""

    selector: Labels = field(default_factory=dict)
    """The policy applies to instances in the document's namespace with these labels. Without any,
    it applies to all instances there."""
    mtls: MutualTls = MutualTls.UNSET
    port_level_mtls: Mapping[int, MutualTls] = field(default_factory=dict)
    """The keys are ports at which instances listen, not those of the service."""


@dataclass(frozen=True, slots=True)
class Source:
    """The caller. Each field that is given must fit by one of its values, and a field `not_…` by
    none."""

    principals: tuple[TextMatch, ...] = ()
    """Identities without `spiffe://`: `cluster.local/ns/shop/sa/order`."""
    not_principals: tuple[TextMatch, ...] = ()
    request_principals: tuple[TextMatch, ...] = ()
    """`issuer/subject` of the token in the request."""
    not_request_principals: tuple[TextMatch, ...] = ()
    namespaces: tuple[TextMatch, ...] = ()
    not_namespaces: tuple[TextMatch, ...] = ()
    service_accounts: tuple[ServiceName, ...] = ()
    """Services that the caller's identity may name."""
    not_service_accounts: tuple[ServiceName, ...] = ()
    trust_domains: tuple[TextMatch, ...] = ()
    not_trust_domains: tuple[TextMatch, ...] = ()
    ip_blocks: tuple[str, ...] = ()
    """Networks (`10.0.0.0/8`) of the machine that holds the connection."""
    not_ip_blocks: tuple[str, ...] = ()
    remote_ip_blocks: tuple[str, ...] = ()
    """Networks of the client, as `X-Forwarded-For` names it."""
    not_remote_ip_blocks: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Operation:
    """The request. Each field that is given must fit by one of its values."""

    hosts: tuple[TextMatch, ...] = ()
    """The `Host` as it is sent, with its port. Upper and lower case are the same."""
    not_hosts: tuple[TextMatch, ...] = ()
    ports: tuple[int, ...] = ()
    """Ports at which the instance listens."""
    not_ports: tuple[int, ...] = ()
    methods: tuple[TextMatch, ...] = ()
    not_methods: tuple[TextMatch, ...] = ()
    paths: tuple[TextMatch, ...] = ()
    """Paths without the query."""
    not_paths: tuple[TextMatch, ...] = ()

    @property
    def is_http(self) -> bool:
        """Whether it can only be checked where requests can be seen."""
        given = (self.hosts, self.not_hosts, self.methods, self.not_methods)
        return any((*given, self.paths, self.not_paths))


class Condition(NamedTuple):
    """One more condition."""

    key: str
    """The property that is compared, in Istio's words: `request.headers`, `source.ip`,
    `connection.sni`."""
    names: tuple[str, ...] = ()
    """The names in brackets behind the key: a header, or the path to a claim."""
    values: tuple[TextMatch, ...] = ()
    """One of these must fit. For addresses and ports they are exact texts."""
    not_values: tuple[TextMatch, ...] = ()
    """None of these may fit."""


@dataclass(frozen=True, slots=True)
class AccessRule:
    """Describes requests: a source, an operation and all conditions have to fit."""

    sources: tuple[Source, ...] = ()
    """Without any, every caller fits."""
    operations: tuple[Operation, ...] = ()
    """Without any, every request fits."""
    conditions: tuple[Condition, ...] = ()


class Action(StrEnum):
    """The effect of a policy on requests that fit."""

    ALLOW = "ALLOW"
    """They may pass. If there is such a policy, other requests may not."""
    DENY = "DENY"
    AUDIT = "AUDIT"
    """They are only marked for the access log."""
    CUSTOM = "CUSTOM"
    """An authorizer decides about them, before all other policies."""


@dataclass(frozen=True, slots=True)
class AuthorizationPolicy:
    """Says which requests instances answer."""

    selector: Labels = field(default_factory=dict)
    """The policy applies to instances in the document's namespace with these labels. Without any,
    it applies to all instances there."""
    action: Action = Action.ALLOW
    rules: tuple[AccessRule, ...] = ()
    """One of these has to fit. Without any, nothing fits, so an ALLOW lets nobody pass."""
    provider: str = ""
    """The name of the authorizer that is asked (`MeshSettings.extension_providers`)."""
    dry_run: bool = False
    """Whether it is only counted, because of the annotation `istio.io/dry-run`."""

    @property
    def matches_paths(self) -> bool:
        """Whether any rule has `paths` or `notPaths`."""
        return any(each.paths or each.not_paths for rule in self.rules for each in rule.operations)


class TokenHeader(NamedTuple):
    """A header that contains a token behind a prefix."""

    name: str
    prefix: str = ""


@dataclass(frozen=True, slots=True)
class JwtRule:
    """An issuer whose tokens are accepted."""

    issuer: str = ""
    audiences: tuple[str, ...] = ()
    """The token must name one of these. Without any, it may name anybody."""
    jwks_uri: str = ""
    """The address of the issuer's keys."""
    jwks: str = ""
    """The keys themselves."""
    from_headers: tuple[TokenHeader, ...] = ()
    from_params: tuple[str, ...] = ()
    from_cookies: tuple[str, ...] = ()
    """If all three are empty, the token is in `Authorization: Bearer …`, or else in the parameter
    `access_token`."""
    forward_original_token: bool = False
    output_payload_to_header: str = ""
    output_claim_to_headers: Mapping[str, str] = field(default_factory=dict)
    """The keys are the headers that get the claims."""
    timeout_ms: int = 5_000
    """The time for fetching the keys."""
    space_delimited_claims: tuple[str, ...] = ()
    """Claims that are lists with spaces between their items, besides `scope` and `permission`."""

    @property
    def is_discovered(self) -> bool:
        """Whether the issuer is asked where its keys are, since the rule does not say it."""
        return not (self.jwks or self.jwks_uri) and bool(configuration_url(self.issuer))

    @property
    def has_keys(self) -> bool:
        """Whether there is any way to the issuer's keys. Without them its tokens prove nothing."""
        return bool(self.jwks or self.jwks_uri) or self.is_discovered


@dataclass(frozen=True, slots=True)
class RequestAuthentication:
    """Says whose tokens are accepted. A request without a token passes; a request with a bad token
    gets a 401."""

    selector: Labels = field(default_factory=dict)
    jwt_rules: tuple[JwtRule, ...] = ()
