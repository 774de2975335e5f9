"""Schema of IstioOperator, which holds the mesh-wide settings (Istio's `MeshConfig`).

Istio users have these settings either in the IstioOperator that installs Istio or in the ConfigMap
`istio`. Both are accepted unchanged and stored as an IstioOperator, because its fields can be
diffed individually whereas a ConfigMap is a single string.

A mesh has exactly one such resource, regardless of the name in the manifest.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

from kvstore.base.strict_yaml import SourceNode, node_from_json
from kvstore.extensions.mesh.envoy.limits import TRUSTED_HOPS_MAX
from kvstore.extensions.mesh.limits import HOST_CHARS_MAX
from kvstore.extensions.mesh.names import ROOT_NAMESPACE
from kvstore.extensions.mesh.path_normalization import PathNormalization
from kvstore.extensions.mesh.schema.actions import RETRIES
from kvstore.extensions.mesh.schema.fields import (
    Field,
    FieldError,
    ListOf,
    Message,
    PresentFields,
    Reader,
    Scalar,
)
from kvstore.extensions.mesh.schema.providers import PROVIDERS
from kvstore.extensions.mesh.schema.scalars import TEXT, choice, number
from kvstore.extensions.mesh.schema.sidecar import OUTBOUND
from kvstore.extensions.mesh.settings import NO_SETTINGS, SETTINGS_NAME, MeshSettings

INSTALLATION: Final = "install.istio.io"
"""The API group of IstioOperator."""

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


def _settings(
    root_namespace: str = "", enable_auto_mtls: bool = True, **values: Any
) -> MeshSettings:
    """Builds `MeshSettings`, dropping the fields that have only one valid value."""
    return MeshSettings(**values)


def _check_settings(settings: MeshSettings, _present: PresentFields) -> None:
    names = [each.name for each in settings.extension_providers]
    if duplicate := next((name for name in names if names.count(name) > 1), ""):
        raise FieldError("extensionProviders", f"duplicate provider name {duplicate}")


_MESH_CONFIG: Final = Message(
    "MeshConfig",
    "",
    _settings,
    (
        Field("defaultConfig", _PROXY, "for all proxies", "num_trusted_proxies"),
        Field("defaultHttpRetryPolicy", RETRIES, "for routes without `retries`"),
        Field("outboundTrafficPolicy", OUTBOUND, "default where no Sidecar sets it"),
        Field("pathNormalization", _PATHS, "see [Path normalization](#path-normalization)"),
        Field(
            "trustDomain",
            _DOMAIN,
            "treated as an alias of the mesh's trust domain (`--mesh-domain`)",
        ),
        Field("trustDomainAliases", ListOf(_DOMAIN), "further aliases"),
        Field("extensionProviders", PROVIDERS, "external authorization services"),
        Field("rootNamespace", Scalar(f"`{ROOT_NAMESPACE}`", _root), "cannot be changed"),
        Field("enableAutoMtls", Scalar("true", _is_on, SourceNode.flag), "cannot be disabled"),
        *(
            Field(
                name,
                TEXT,
                "",
                unsupported=why if is_refused else "",
                ignored="" if is_refused else why,
            )
            for is_refused, left_out in ((True, _UNSUPPORTED), (False, _IGNORED))
            for why, names in left_out.items()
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
