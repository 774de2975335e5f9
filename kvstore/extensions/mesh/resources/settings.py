"""The mesh-wide settings: the supported parts of Istio's `MeshConfig`.

They supply defaults that other resources override, such as the retry policy of a route. Istio users
have them either in the IstioOperator that installs Istio or in the ConfigMap `istio`. Both are
accepted unchanged and stored as an IstioOperator, because its fields can be diffed individually
whereas a ConfigMap is a single string. A mesh has exactly one such resource.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any, Final

from kvstore.base.parsing.strict_yaml import SourceNode, node_from_json
from kvstore.extensions.mesh.envoy.limits import TRUSTED_HOPS_MAX
from kvstore.extensions.mesh.limits import HOST_CHARS_MAX
from kvstore.extensions.mesh.names import ROOT_NAMESPACE, Host, ResourceName, parse_host
from kvstore.extensions.mesh.policy.path_normalization import PathNormalization
from kvstore.extensions.mesh.resources.access import pattern, port_number
from kvstore.extensions.mesh.resources.common_types import Match, StringMatch
from kvstore.extensions.mesh.resources.egress_policy import OUTBOUND, OutboundMode
from kvstore.extensions.mesh.resources.routing import RETRIES, Retries
from kvstore.extensions.mesh.schema.fields import (
    Field,
    ListOf,
    MapOf,
    Message,
    PresentFields,
    Reader,
    Scalar,
    check_unique,
    fields_of,
)
from kvstore.extensions.mesh.schema.formats import check_format
from kvstore.extensions.mesh.schema.scalars import (
    DURATION,
    FLAG,
    TEXT,
    choice,
    header_name,
    label,
    number,
    one_line,
)
from kvstore.model.names import check_label

INSTALLATION: Final = "install.istio.io"
"""The API group of IstioOperator."""


SETTINGS_NAME: Final = ResourceName(ROOT_NAMESPACE, "istio")
"""The name under which the resource is stored, regardless of the name in the manifest."""

# ---- extension providers ------------------------------------------------------------------------

_STATUSES: Final = frozenset((*range(400, 418), *range(421, 425), 426, 428, 429, 431)) | frozenset(
    (*range(500, 509), 510, 511)
)
"""The error statuses that Envoy accepts."""
_TELEMETRY_IGNORED: Final = "configure logs, traces and metrics with agent flags"


def _service(node: SourceNode, reader: Reader) -> Host:
    """Parses `ext-authz.shop`, or Istio's form `shop/ext-authz.example.com`."""
    namespace, slash, name = node.text().rpartition("/")
    scope = reader.scope
    if slash:
        scope = scope._replace(namespace=check_label(namespace, "namespace"))
    host = parse_host(name, scope)
    if host.is_pattern:
        raise ValueError("must be a single host, not a wildcard")
    if host.service and name.strip(".").count(".") == 1:
        reader.guessed.add(name.lower().strip("."))
    return host


def _status(node: SourceNode, _reader: Reader) -> int:
    text = node.text()
    found = int(text) if text.isascii() and text.isdigit() and len(text) == 3 else 0
    if found not in _STATUSES:
        raise ValueError(f"{text:.20} is not an HTTP error status, such as 403 or 503")
    return found


def _header(node: SourceNode, _reader: Reader) -> StringMatch:
    found = pattern(header_name(node.text()))
    if found.how is Match.PRESENT:
        raise ValueError("* alone is not allowed; use a prefix, such as x-*")
    return found


def _path(node: SourceNode, _reader: Reader) -> str:
    text = one_line(node.text())
    if not text.startswith("/") or "?" in text or "#" in text:
        raise ValueError(
            f"invalid path {text:.80}: must start with a slash and have no query or fragment"
        )
    return text


@dataclass(frozen=True, slots=True)
class RequestBody:
    """Settings for sending the request body to an authorizer."""

    max_request_bytes: Annotated[int, number(1), "size limit; larger bodies get 413"]
    allow_partial_message: Annotated[bool, FLAG, "truncate instead of 413"] = False
    pack_as_bytes: Annotated[bool, FLAG, "gRPC only: send raw bytes"] = False


_BODY: Final = Message("RequestBody", "", RequestBody)
_PORT: Final = Scalar(
    "port number",
    lambda node, _: port_number(node.text()),
    lambda node: port_number(node.text()),
)
_HEADERS: Final = ListOf(Scalar("header", _header))


@dataclass(frozen=True, slots=True)
class Authorizer:
    """An external authorization service called over gRPC (Envoy's `ext_authz`)."""

    service: Annotated[
        Host,
        Scalar("host", _service),
        "a service (`ext-authz.shop`) or ServiceEntry host; uses mutual TLS where possible",
    ]
    port: Annotated[int, _PORT, "service port"]
    timeout_ms: Annotated[int, DURATION, "check timeout; default 10m"] = 600_000
    fail_open: Annotated[
        bool, FLAG, "allow requests if the check fails, instead of denying them"
    ] = False
    clear_route_cache: Annotated[bool, FLAG, "at gateways, added headers may change the route"] = (
        False
    )
    status_on_error: Annotated[
        int,
        Field(
            "statusOnError",
            Scalar("HTTP status", _status),
            "status if the check fails; default 403",
            before="clearRouteCache",
        ),
    ] = 403
    include_request_body_in_check: Annotated[
        RequestBody | None, _BODY, "send the request body too"
    ] = None


_GRPC_PROVIDER: Final = Message(
    "EnvoyExternalAuthorizationGrpcProvider",
    "Calls `envoy.service.auth.v3.Authorization/Check`.",
    Authorizer,
)


@dataclass(frozen=True, slots=True)
class HttpAuthorizer(Authorizer):
    """An external authorization service called over HTTP."""

    path_prefix: Annotated[str, Scalar("path", _path), "prepended to the path"] = ""
    include_request_headers_in_check: Annotated[
        tuple[StringMatch, ...],
        Field("includeRequestHeadersInCheck", _HEADERS, "request headers to send"),
        Field("includeHeadersInCheck", _HEADERS, "", replaced_by="includeRequestHeadersInCheck"),
    ] = ()
    """Request headers to send in addition to the host, method and path."""
    include_additional_headers_in_check: Annotated[
        Mapping[str, str],
        MapOf(Scalar("string", lambda node, _: check_format(node.text())), header_name, "header"),
        "headers added to every check",
    ] = field(default_factory=dict)
    headers_to_upstream_on_allow: Annotated[
        tuple[StringMatch, ...], _HEADERS, "response headers to forward upstream"
    ] = ()
    headers_to_downstream_on_allow: Annotated[
        tuple[StringMatch, ...], _HEADERS, "response headers to return to the client"
    ] = ()
    headers_to_downstream_on_deny: Annotated[
        tuple[StringMatch, ...], _HEADERS, "response headers to return on denial; default: all"
    ] = ()


_HTTP_PROVIDER: Final = Message(
    "EnvoyExternalAuthorizationHttpProvider",
    "Receives the request without its body. 200 allows it; any other response goes to the client. "
    "Header patterns: `x-user`, `x-*`, `*-id`.",
    HttpAuthorizer,
    exclusive=(("includeRequestHeadersInCheck", "includeHeadersInCheck"),),
)


@dataclass(frozen=True, slots=True)
class Provider:
    """A named extension provider that AuthorizationPolicies can refer to."""

    name: Annotated[str, label("provider"), "referenced by an AuthorizationPolicy's `provider`"]
    envoy_ext_authz_http: Annotated[
        HttpAuthorizer | None, _HTTP_PROVIDER, "HTTP external authorizer"
    ] = None
    envoy_ext_authz_grpc: Annotated[
        Authorizer | None,
        Field(
            "envoyExtAuthzGrpc",
            _GRPC_PROVIDER,
            "gRPC external authorizer",
            before="envoyExtAuthzHttp",
        ),
    ] = None

    @property
    def authorizer(self) -> Authorizer | None:
        """The authorizer, or None for a logging or tracing provider."""
        return self.envoy_ext_authz_http or self.envoy_ext_authz_grpc


_PROVIDER: Final = Message(
    "ExtensionProvider",
    "",
    Provider,
    (
        *fields_of(Provider),
        *(
            Field(name, TEXT, "", ignored=_TELEMETRY_IGNORED)
            for name in (
                *("zipkin", "lightstep", "datadog", "stackdriver", "opencensus", "skywalking"),
                *("opentelemetry", "prometheus", "envoyFileAccessLog", "envoyHttpAls"),
                *("envoyTcpAls", "envoyOtelAls", "sds"),
            )
        ),
    ),
    exclusive=(("envoyExtAuthzGrpc", "envoyExtAuthzHttp"),),
)
PROVIDERS: Final = ListOf(_PROVIDER)
# ---- the resources ------------------------------------------------------------------------------

_KIND: Final = "IstioOperator"
_SETTINGS: Final = "meshConfig"
_TEXT: Final = "mesh"
"""The ConfigMap key that holds the settings."""
_NO_NETWORKS: Final = ("", "{}", "networks: {}")


def as_operator(fields: Mapping[str, SourceNode], reader: Reader) -> Mapping[str, SourceNode]:
    """Returns a resource's top-level fields, converting the ConfigMap `istio` to an IstioOperator
    and giving both the canonical name."""
    if "kind" not in fields or not fields["kind"].is_text:
        return fields
    found = dict(fields)
    if settings := _in_config_map(fields, reader):
        envelope = {"apiVersion": f"{INSTALLATION}/v1alpha1", "kind": _KIND}
        found = {**node_from_json(envelope, "").pairs(), "spec": settings}
    elif fields["kind"].text() != _KIND:
        return fields
    name = {"name": SETTINGS_NAME.name, "namespace": SETTINGS_NAME.namespace}
    return found | node_from_json({"metadata": name}, "").pairs()


def _in_config_map(fields: Mapping[str, SourceNode], reader: Reader) -> SourceNode | None:
    """Returns the settings in Istio's ConfigMap, or None for any other resource. The name may have
    a revision suffix, as in `istio-1-28`."""
    parts = [fields.get(name) for name in ("metadata", "data")]
    if fields["kind"].text() != "ConfigMap" or not all(each and each.is_mapping for each in parts):
        return None
    metadata, data = (each.pairs() for each in parts if each)
    name, settings = metadata.get("name"), data.get(_TEXT)
    if name is None or settings is None or name.text().partition("-")[0] != SETTINGS_NAME.name:
        return None
    networks = data.get("meshNetworks")
    if networks and networks.text().strip() not in _NO_NETWORKS:
        text = "field is ignored: the mesh is one flat network"
        reader.warn(networks, text)
    return settings.document().wrapped_in("spec", _SETTINGS)


def has_settings(fields: Mapping[str, SourceNode]) -> bool:
    """Returns whether an IstioOperator has mesh settings, rather than only installation options."""
    spec = fields.get("spec")
    return spec is not None and spec.is_mapping and _SETTINGS in spec.pairs()


# ---- gateways -----------------------------------------------------------------------------------

_AGENT: Final = "configure proxies with agent flags"
_TOPOLOGY: Final = Message(
    "Topology",
    "",
    lambda num_trusted_proxies=0: num_trusted_proxies,
    (
        Field(
            "numTrustedProxies",
            number(0, TRUSTED_HOPS_MAX),
            "number of proxies trusted to report the client address and scheme; `--trusted-hops` "
            "overrides it",
        ),
        Field("proxyProtocol", TEXT, "", unsupported="start the gateways with --proxy-protocol"),
        Field(
            "forwardClientCertDetails",
            TEXT,
            "",
            unsupported="applications always receive the client's own certificate details only",
        ),
    ),
)
_PROXY: Final = Message(
    "ProxyConfig",
    "",
    lambda gateway_topology=0: gateway_topology,
    (
        Field("gatewayTopology", _TOPOLOGY, "proxies in front of gateways"),
        *(
            Field(name, TEXT, "", ignored=_AGENT)
            for name in (
                *("configPath", "binaryPath", "serviceCluster", "tracingServiceName"),
                *("drainDuration", "discoveryAddress", "discoveryRefreshDelay", "zipkinAddress"),
                *("statsdUdpAddress", "envoyMetricsServiceAddress", "proxyAdminPort"),
                *("availabilityZone", "controlPlaneAuthPolicy", "customConfigFile"),
                *("statNameLength", "concurrency", "proxyBootstrapTemplatePath"),
                *("interceptionMode", "tracing", "sds", "envoyAccessLogService"),
                *("envoyMetricsService", "proxyMetadata", "runtimeValues", "statusPort"),
                *("extraStatTags", "terminationDrainDuration", "meshId", "readinessProbe"),
                *("proxyStatsMatcher", "holdApplicationUntilProxyStarts", "caCertificatesPem"),
                *("image", "privateKeyProvider", "proxyHeaders", "fileFlushInterval"),
                *("fileFlushMinSizeKb", "statsCompression", "connectionSettings"),
            )
        ),
    ),
)

# ---- unsupported fields -------------------------------------------------------------------------

_UNSUPPORTED: Final[Mapping[str, tuple[str, ...]]] = {
    "use a DestinationRule for the host `*.cluster.local` in istio-system": (
        *("connectTimeout", "tcpKeepalive", "localityLbSetting", "zoneAwareLbSetting"),
        *("h2UpgradePolicy", "defaultTrafficPolicy", "verifyCertificateAtClient"),
    ),
    "resources are exported to all namespaces by default; set exportTo on each": (
        *("defaultServiceExportTo", "defaultVirtualServiceExportTo"),
        *("defaultDestinationRuleExportTo", "serviceEntryVisibility"),
    ),
    "the mesh uses TLS 1.2 or later; an application's own TLS can be stricter": (
        *("meshMTLS", "tlsDefaults"),
    ),
    "members hold the mesh CAs; configure them with member flags": (
        *("caCertificates", "certificates", "ca"),
    ),
}
"""Rejected MeshConfig fields, by alternative. Ignoring them would silently change the intended
behavior."""
_IGNORED: Final[Mapping[str, tuple[str, ...]]] = {
    _AGENT: (
        *("proxyListenPort", "proxyInboundListenPort", "proxyHttpPort", "inboundTrafficPolicy"),
        *("hboneIdleTimeout", "dnsRefreshRate", "protocolDetectionTimeout"),
    ),
    "configure logs, traces and metrics with agent flags": (
        *("enableTracing", "accessLogFile", "accessLogFormat", "accessLogEncoding"),
        *("enableEnvoyAccessLogService", "disableEnvoyListenerLog", "defaultProviders"),
        *("enablePrometheusMerge", "inboundClusterStatName", "outboundClusterStatName"),
    ),
    "configure gateways with a Gateway": (
        *("ingressClass", "ingressService", "ingressControllerMode", "ingressSelector"),
    ),
    "there is one cluster and one registry": (
        *("configSources", "serviceSettings", "serviceScopeConfigs", "discoverySelectors"),
    ),
}
"""Ignored MeshConfig fields, by reason."""

# ---- the settings -------------------------------------------------------------------------------

_DOMAIN_NAME: Final = re.compile(r"[a-z0-9_-]+(\.[a-z0-9_-]+)*")


def _domain(node: SourceNode, _reader: Reader) -> str:
    text = node.text()
    if not _DOMAIN_NAME.fullmatch(text) or len(text) > HOST_CHARS_MAX:
        raise ValueError(f"invalid trust domain {text:.80}; expected a name such as cluster.local")
    return text


def _is_on(node: SourceNode, _reader: Reader) -> bool:
    if not node.flag():
        raise ValueError(
            "automatic mutual TLS cannot be disabled here; use a PeerAuthentication with DISABLE "
            "in istio-system"
        )
    return True


def _root(node: SourceNode, _reader: Reader) -> str:
    if node.text() != ROOT_NAMESPACE:
        raise ValueError(
            f"the root namespace is always {ROOT_NAMESPACE}; move mesh-wide resources there and "
            "remove this field"
        )
    return ROOT_NAMESPACE


_DOMAIN: Final = Scalar("domain", _domain)
_PATHS: Final = Message(
    "ProxyPathNormalization",
    "",
    lambda normalization=PathNormalization.DEFAULT: normalization,
    (Field("normalization", choice(PathNormalization), "for all sidecars and gateways"),),
)


@dataclass(frozen=True, slots=True)
class MeshSettings:
    """Mesh-wide defaults."""

    num_trusted_proxies: Annotated[int, Field("defaultConfig", _PROXY, "for all proxies")] = 0
    default_http_retry_policy: Annotated[
        Retries | None, RETRIES, "for routes without `retries`"
    ] = None
    """The retry policy of routes that specify none. None means `routing.DEFAULT_RETRIES`."""
    trust_domain: Annotated[
        str, _DOMAIN, "treated as an alias of the mesh's trust domain (`--mesh-domain`)"
    ] = ""
    trust_domain_aliases: Annotated[tuple[str, ...], ListOf(_DOMAIN), "further aliases"] = ()
    """Trust domains treated as equivalent to the mesh's own."""
    outbound_traffic_policy: Annotated[
        OutboundMode,
        Field(
            "outboundTrafficPolicy",
            OUTBOUND,
            "default where no Sidecar sets it",
            before="trustDomain",
        ),
    ] = OutboundMode.ALLOW_ANY
    extension_providers: Annotated[
        tuple[Provider, ...], PROVIDERS, "external authorization services"
    ] = ()
    path_normalization: Annotated[
        PathNormalization,
        Field(
            "pathNormalization",
            _PATHS,
            "see [Path normalization](mesh-security.md#path-normalization)",
            before="trustDomain",
        ),
    ] = PathNormalization.DEFAULT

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


def _settings(
    root_namespace: str = "", enable_auto_mtls: bool = True, **values: Any
) -> MeshSettings:
    """Builds `MeshSettings`, dropping the fields that have only one valid value."""
    return MeshSettings(**values)


def _check_settings(settings: MeshSettings, _present: PresentFields) -> None:
    names = [each.name for each in settings.extension_providers]
    check_unique("extensionProviders", names, "duplicate provider name {}")


_MESH_CONFIG: Final = Message(
    "MeshConfig",
    "",
    _settings,
    (
        *fields_of(MeshSettings),
        Field("rootNamespace", Scalar(f"`{ROOT_NAMESPACE}`", _root), "cannot be changed"),
        Field("enableAutoMtls", Scalar("true", _is_on, SourceNode.flag), "cannot be disabled"),
        *(
            Field(
                name,
                TEXT,
                "",
                unsupported=why if is_unsupported else "",
                ignored="" if is_unsupported else why,
            )
            for is_unsupported, fields in ((True, _UNSUPPORTED), (False, _IGNORED))
            for why, names in fields.items()
            for name in names
        ),
    ),
    check=_check_settings,
)
ISTIO_OPERATOR: Final = Message(
    "IstioOperator",
    "Mesh-wide settings (Istio's `MeshConfig`). Istio's ConfigMap `istio` is accepted as an "
    "equivalent. A mesh has one such resource, `istio-system/istio`, regardless of the name in "
    "the manifest.",
    lambda mesh_config=NO_SETTINGS: mesh_config,
    (
        Field(_SETTINGS, _MESH_CONFIG, "defaults that other resources override"),
        *(
            Field(name, TEXT, "", ignored="specific to installing Istio")
            for name in (
                *("profile", "components", "addonComponents", "values", "unvalidatedValues"),
                *("hub", "tag", "revision", "defaultRevision", "namespace", "resourceSuffix"),
                *("installPackagePath", "compatibilityVersion"),
            )
        ),
    ),
)
