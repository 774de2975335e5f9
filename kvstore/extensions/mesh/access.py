"""Models of the security policies: PeerAuthentication, RequestAuthentication and
AuthorizationPolicy."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple

from kvstore.extensions.mesh.common_types import Labels, StringMatch
from kvstore.extensions.mesh.issuers import configuration_url
from kvstore.model.names import ServiceName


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


@dataclass(frozen=True, slots=True)
class PeerAuthentication:
    """A policy that sets the inbound mutual TLS mode."""

    selector: Labels = field(default_factory=dict)
    """Selects workloads in the policy's namespace. Empty selects all of them."""
    mtls: MutualTls = MutualTls.UNSET
    port_level_mtls: Mapping[int, MutualTls] = field(default_factory=dict)
    """Keyed by workload port, not service port."""


@dataclass(frozen=True, slots=True)
class Source:
    """Conditions on the caller. Each set field must match one of its values, and each `not_…` field
    none."""

    principals: tuple[StringMatch, ...] = ()
    """Identities without `spiffe://`: `cluster.local/ns/shop/sa/order`."""
    not_principals: tuple[StringMatch, ...] = ()
    request_principals: tuple[StringMatch, ...] = ()
    """The JWT's `issuer/subject`."""
    not_request_principals: tuple[StringMatch, ...] = ()
    namespaces: tuple[StringMatch, ...] = ()
    not_namespaces: tuple[StringMatch, ...] = ()
    service_accounts: tuple[ServiceName, ...] = ()
    """Services, matched against the caller's identity."""
    not_service_accounts: tuple[ServiceName, ...] = ()
    trust_domains: tuple[StringMatch, ...] = ()
    not_trust_domains: tuple[StringMatch, ...] = ()
    ip_blocks: tuple[str, ...] = ()
    """CIDR ranges (`10.0.0.0/8`) matched against the peer address."""
    not_ip_blocks: tuple[str, ...] = ()
    remote_ip_blocks: tuple[str, ...] = ()
    """CIDR ranges matched against the original client address from `X-Forwarded-For`."""
    not_remote_ip_blocks: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Operation:
    """Conditions on the request. Each set field must match one of its values."""

    hosts: tuple[StringMatch, ...] = ()
    """The `Host` as sent, including its port. Case-insensitive."""
    not_hosts: tuple[StringMatch, ...] = ()
    ports: tuple[int, ...] = ()
    """Workload ports."""
    not_ports: tuple[int, ...] = ()
    methods: tuple[StringMatch, ...] = ()
    not_methods: tuple[StringMatch, ...] = ()
    paths: tuple[StringMatch, ...] = ()
    """Paths without the query."""
    not_paths: tuple[StringMatch, ...] = ()

    @property
    def is_http(self) -> bool:
        """Whether it has conditions that apply only to HTTP."""
        fields = (self.hosts, self.not_hosts, self.methods, self.not_methods)
        return any((*fields, self.paths, self.not_paths))


class Condition(NamedTuple):
    """A `when` condition of a rule."""

    key: str
    """The Istio attribute, such as `request.headers`, `source.ip` or `connection.sni`."""
    names: tuple[str, ...] = ()
    """The bracketed names after the key: a header name or a claim path."""
    values: tuple[StringMatch, ...] = ()
    """Any of these must match. Addresses and ports are stored as exact matchers."""
    not_values: tuple[StringMatch, ...] = ()
    """None of these may match."""


@dataclass(frozen=True, slots=True)
class AuthorizationRule:
    """An authorization rule. It matches if any source, any operation and all conditions match."""

    sources: tuple[Source, ...] = ()
    """Empty matches every caller."""
    operations: tuple[Operation, ...] = ()
    """Empty matches every request."""
    conditions: tuple[Condition, ...] = ()


class Action(StrEnum):
    """The effect of a policy on matching requests."""

    ALLOW = "ALLOW"
    """Allows them. If any ALLOW policy applies, all other requests are denied."""
    DENY = "DENY"
    AUDIT = "AUDIT"
    """Only marks them in the access log."""
    CUSTOM = "CUSTOM"
    """Delegates to an external authorizer, before all other policies."""


@dataclass(frozen=True, slots=True)
class AuthorizationPolicy:
    """A policy that controls access to workloads."""

    selector: Labels = field(default_factory=dict)
    """Selects workloads in the policy's namespace. Empty selects all of them."""
    action: Action = Action.ALLOW
    rules: tuple[AuthorizationRule, ...] = ()
    """Any of these must match. Empty matches nothing, so an ALLOW policy without rules denies
    everything."""
    provider: str = ""
    """The authorizer's name in `MeshSettings.extension_providers`."""
    dry_run: bool = False
    """Whether the policy is evaluated but not enforced (annotation `istio.io/dry-run`)."""

    @property
    def matches_paths(self) -> bool:
        """Whether any rule has `paths` or `notPaths`."""
        return any(each.paths or each.not_paths for rule in self.rules for each in rule.operations)


class TokenHeader(NamedTuple):
    """A header that carries a token after a prefix."""

    name: str
    prefix: str = ""


@dataclass(frozen=True, slots=True)
class JwtRule:
    """An issuer whose tokens are accepted."""

    issuer: str = ""
    audiences: tuple[str, ...] = ()
    """The token must have one of these audiences. Empty accepts any."""
    jwks_uri: str = ""
    """The URL of the issuer's key set."""
    jwks: str = ""
    """An inline key set."""
    from_headers: tuple[TokenHeader, ...] = ()
    from_params: tuple[str, ...] = ()
    from_cookies: tuple[str, ...] = ()
    """If all three are empty, the token is read from `Authorization: Bearer …` or the
    `access_token` parameter."""
    forward_original_token: bool = False
    output_payload_to_header: str = ""
    output_claim_to_headers: Mapping[str, str] = field(default_factory=dict)
    """Claim names by the header that receives them."""
    timeout_ms: int = 5_000
    """The timeout for fetching the keys."""
    space_delimited_claims: tuple[str, ...] = ()
    """Space-delimited list claims, in addition to `scope` and `permission`."""

    @property
    def is_discovered(self) -> bool:
        """Whether the keys are located through OpenID Connect Discovery because the rule specifies
        none."""
        return not (self.jwks or self.jwks_uri) and bool(configuration_url(self.issuer))

    @property
    def has_keys(self) -> bool:
        """Whether the issuer's keys can be located. Without them, its tokens cannot be verified."""
        return bool(self.jwks or self.jwks_uri) or self.is_discovered


@dataclass(frozen=True, slots=True)
class RequestAuthentication:
    """A JWT verification policy. A request without a token is allowed; one with an invalid token
    gets a 401."""

    selector: Labels = field(default_factory=dict)
    jwt_rules: tuple[JwtRule, ...] = ()
