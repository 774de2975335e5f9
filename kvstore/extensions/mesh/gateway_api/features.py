"""Lists the features of the Gateway API v1.6.1, and which of them are supported.

The names are those of the specification's package `pkg/features`, which its conformance tests and
`status.supportedFeatures` of a GatewayClass use.
"""

from __future__ import annotations

from typing import Final, NamedTuple


class Feature(NamedTuple):
    """A feature of the specification."""

    name: str
    note: str
    """What the feature covers or, if it is not supported, the reason and the alternative."""
    is_supported: bool = True


FEATURES: Final = {
    "Gateways": (
        Feature("Gateway", "core: listeners, route attachment and status"),
        Feature("ReferenceGrant", "core: backends and certificates in other namespaces"),
        Feature("GatewayAddressEmpty", "an address without a value gets that of the gateway"),
        Feature("GatewayBackendClientCertificate", "`tls.backend.clientCertificateRef`"),
        Feature("GatewayFrontendClientCertificateValidation", "`tls.frontend`, also per port"),
        Feature(
            "GatewayFrontendClientCertificateValidationInsecureFallback",
            "the validation mode `AllowInsecureFallback`",
        ),
        Feature("GatewayHTTPListenerIsolation", "only the most specific listener gets a request"),
        Feature(
            "GatewayHTTPSListenerDetectMisdirectedRequests",
            "421 if `Host` and SNI select different listeners",
        ),
        Feature(
            "GatewayInfrastructurePropagation",
            "kvstore creates no Pods or Services that could carry labels and annotations. "
            "`infrastructure.labels` selects running gateways instead",
            is_supported=False,
        ),
        Feature("GatewayPort8080", "a listener may use any port"),
        Feature(
            "GatewayStaticAddresses",
            "kvstore assigns no addresses: a gateway must be running at each requested one",
        ),
        Feature("ListenerSet", "listeners that other resources add to a Gateway"),
        Feature("BackendTLSPolicy", "TLS from a gateway to a backend"),
        Feature("BackendTLSPolicySANValidation", "`validation.subjectAltNames`"),
    ),
    "HTTP routes": (
        Feature("HTTPRoute", "core: host, path and header matches, weights, redirects, headers"),
        Feature("HTTPRoute303RedirectStatusCode", "`statusCode: 303`"),
        Feature("HTTPRoute307RedirectStatusCode", "`statusCode: 307`"),
        Feature("HTTPRoute308RedirectStatusCode", "`statusCode: 308`"),
        Feature("HTTPRouteBackendProtocolH2C", "`appProtocol: kubernetes.io/h2c`"),
        Feature("HTTPRouteBackendProtocolWebSocket", "`appProtocol: kubernetes.io/ws`"),
        Feature("HTTPRouteBackendRequestHeaderModification", "request headers per backend"),
        Feature("HTTPRouteBackendTimeout", "`timeouts.backendRequest`"),
        Feature("HTTPRouteCORS", "the filter `CORS`"),
        Feature("HTTPRouteDestinationPortMatching", "a parent's `port` must match a listener"),
        Feature("HTTPRouteHostRewrite", "`urlRewrite.hostname`"),
        Feature("HTTPRouteMethodMatching", "`matches.method`"),
        Feature("HTTPRouteNamedRouteRule", "`rules.name`"),
        Feature("HTTPRouteParentRefPort", "`parentRefs.port`"),
        Feature("HTTPRoutePathRedirect", "`requestRedirect.path`"),
        Feature("HTTPRoutePathRewrite", "`urlRewrite.path`"),
        Feature("HTTPRoutePortRedirect", "`requestRedirect.port`"),
        Feature("HTTPRouteQueryParamMatching", "`matches.queryParams`"),
        Feature("HTTPRouteRequestMirror", "the filter `RequestMirror`"),
        Feature("HTTPRouteRequestMultipleMirrors", "several mirrors in one rule"),
        Feature("HTTPRouteRequestPercentageMirror", "`percent` or `fraction` of a mirror"),
        Feature("HTTPRouteRequestTimeout", "`timeouts.request`"),
        Feature("HTTPRouteResponseHeaderModification", "the filter `ResponseHeaderModifier`"),
        Feature("HTTPRouteRetry", "`retry.codes`, `retry.attempts` and `retry.backoff`"),
        Feature("HTTPRouteRetryBackendTimeout", "`retry` applies after `backendRequest` expires"),
        Feature("HTTPRouteRetryConnectionError", "`retry` applies after a connection error"),
        Feature("HTTPRouteSchemeRedirect", "`requestRedirect.scheme`"),
    ),
    "Other routes": (
        Feature("GRPCRoute", "core: host, method and header matches, weights"),
        Feature("GRPCRouteNamedRouteRule", "`rules.name`"),
        Feature("TLSRoute", "core: passthrough by SNI name"),
        Feature("TLSRouteModeMixed", "passthrough and termination on one port"),
        Feature("TLSRouteModeTerminate", "the gateway terminates TLS and forwards TCP"),
        Feature("TCPRoute", "core: connections, by weight"),
        Feature("UDPRoute", "core: datagrams, by weight"),
    ),
    "Mesh": (
        Feature("Mesh", "core: routes whose parent is a Service"),
        Feature(
            "MeshClusterIPMatching",
            "with `--transparent`, the destination address selects the Service, not `Host`",
        ),
        Feature("MeshConsumerRoute", "a route for a Service in another namespace"),
        Feature("MeshHTTPRouteBackendRequestHeaderModification", "request headers per backend"),
        Feature("MeshHTTPRouteNamedRouteRule", "`rules.name`"),
        Feature("MeshHTTPRouteQueryParamMatching", "`matches.queryParams`"),
        Feature("MeshHTTPRouteRedirectPath", "`requestRedirect.path`"),
        Feature("MeshHTTPRouteRedirectPort", "`requestRedirect.port`"),
        Feature("MeshHTTPRouteRewritePath", "`urlRewrite.path`"),
        Feature("MeshHTTPRouteSchemeRedirect", "`requestRedirect.scheme`"),
    ),
}
"""All features, by the heading under which the documentation lists them."""
