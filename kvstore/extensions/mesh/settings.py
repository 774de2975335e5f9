"""Model of the supported parts of Istio's `MeshConfig`.

A mesh has one such resource. It supplies defaults that other resources override, such as the retry
policy of a route.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from kvstore.extensions.mesh.common_types import StringMatch
from kvstore.extensions.mesh.egress_policy import OutboundMode
from kvstore.extensions.mesh.names import ROOT_NAMESPACE, DocumentName, Host
from kvstore.extensions.mesh.path_normalization import PathNormalization
from kvstore.extensions.mesh.routing import Retries

SETTINGS_NAME: Final = DocumentName(ROOT_NAMESPACE, "istio")
"""The name under which the resource is stored, regardless of the name in the manifest."""


@dataclass(frozen=True, slots=True)
class RequestBody:
    """Settings for sending the request body to an authorizer."""

    max_request_bytes: int
    allow_partial_message: bool = False
    """Whether a longer body is truncated. Otherwise the request gets a 413."""
    pack_as_bytes: bool = False


@dataclass(frozen=True, slots=True)
class Authorizer:
    """An external authorization service called over gRPC (Envoy's `ext_authz`)."""

    service: Host
    port: int
    timeout_ms: int = 600_000
    fail_open: bool = False
    """Whether requests are allowed if the service does not respond."""
    clear_route_cache: bool = False
    """Whether the headers that it adds may change the route."""
    status_on_error: int = 403
    """The status returned if the service does not respond."""
    include_request_body_in_check: RequestBody | None = None


@dataclass(frozen=True, slots=True)
class HttpAuthorizer(Authorizer):
    """An external authorization service called over HTTP."""

    path_prefix: str = ""
    """Prepended to the request path."""
    include_request_headers_in_check: tuple[StringMatch, ...] = ()
    """Request headers to send in addition to the host, method and path."""
    include_additional_headers_in_check: Mapping[str, str] = field(default_factory=dict)
    """Headers added to every check request."""
    headers_to_upstream_on_allow: tuple[StringMatch, ...] = ()
    """Response headers forwarded to the application."""
    headers_to_downstream_on_allow: tuple[StringMatch, ...] = ()
    """Response headers returned to the client if the request is allowed."""
    headers_to_downstream_on_deny: tuple[StringMatch, ...] = ()
    """Response headers returned to the client if the request is denied. Empty means all."""


@dataclass(frozen=True, slots=True)
class Provider:
    """A named extension provider that AuthorizationPolicies can refer to."""

    name: str
    envoy_ext_authz_http: HttpAuthorizer | None = None
    envoy_ext_authz_grpc: Authorizer | None = None

    @property
    def authorizer(self) -> Authorizer | None:
        """The authorizer, or None for a logging or tracing provider."""
        return self.envoy_ext_authz_http or self.envoy_ext_authz_grpc


@dataclass(frozen=True, slots=True)
class MeshSettings:
    """Mesh-wide defaults."""

    num_trusted_proxies: int = 0
    """The number of proxies in front of gateways that are trusted to report the client address."""
    default_http_retry_policy: Retries | None = None
    """The retry policy of routes that specify none. None means `routing.DEFAULT_RETRIES`."""
    trust_domain: str = ""
    trust_domain_aliases: tuple[str, ...] = ()
    """Trust domains treated as equivalent to the mesh's own."""
    outbound_traffic_policy: OutboundMode = OutboundMode.ALLOW_ANY
    extension_providers: tuple[Provider, ...] = ()
    path_normalization: PathNormalization = PathNormalization.DEFAULT

    @property
    def domain_aliases(self) -> tuple[str, ...]:
        """All aliases of the mesh's trust domain. They include `trust_domain`, because policies
        written along with this resource may use it."""
        return tuple(filter(None, (self.trust_domain, *self.trust_domain_aliases)))

    def authorizer(self, name: str, *, is_http: bool = True) -> Authorizer | None:
        """Returns the named authorizer, or None if it is unknown or unusable. An HTTP authorizer
        needs a request, so it cannot authorize a TCP connection."""
        named = (each.authorizer for each in self.extension_providers if each.name == name)
        found = next(named, None)
        return found if is_http or not isinstance(found, HttpAuthorizer) else None


NO_SETTINGS: Final = MeshSettings()
