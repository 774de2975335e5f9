"""Lists the features of the Gateway API v1.6.1, and which of them are supported.

The names are those of the specification's package `pkg/features`, which its conformance tests and
`status.supportedFeatures` of a GatewayClass use.
"""

from __future__ import annotations

from typing import Final, NamedTuple


class Feature(NamedTuple):
    """A feature of the specification."""

    name: str
    note: str = ""
    """What the name leaves open or, if the feature is not supported, the reason and alternative."""
    is_supported: bool = True


FEATURES: Final = {
    "Gateways": (
        Feature("Gateway"),
        Feature("ReferenceGrant"),
        Feature("GatewayAddressEmpty", "an address without a value gets that of the gateway"),
        Feature("GatewayBackendClientCertificate"),
        Feature("GatewayFrontendClientCertificateValidation"),
        Feature("GatewayFrontendClientCertificateValidationInsecureFallback"),
        Feature("GatewayHTTPListenerIsolation"),
        Feature(
            "GatewayHTTPSListenerDetectMisdirectedRequests",
            "421 if `Host` and SNI select different listeners",
        ),
        Feature(
            "GatewayInfrastructurePropagation",
            "not supported: kvstore creates no Pods or Services that could carry labels and "
            "annotations. `infrastructure.labels` selects running gateways instead",
            is_supported=False,
        ),
        Feature("GatewayPort8080", "a listener may use any port"),
        Feature(
            "GatewayStaticAddresses",
            "kvstore assigns no addresses: a gateway must be running at each requested one",
        ),
        Feature("ListenerSet"),
        Feature("BackendTLSPolicy"),
        Feature("BackendTLSPolicySANValidation"),
    ),
    "HTTP routes": (
        Feature("HTTPRoute"),
        Feature("HTTPRoute303RedirectStatusCode"),
        Feature("HTTPRoute307RedirectStatusCode"),
        Feature("HTTPRoute308RedirectStatusCode"),
        Feature("HTTPRouteBackendProtocolH2C", "`appProtocol: kubernetes.io/h2c`"),
        Feature("HTTPRouteBackendProtocolWebSocket", "`appProtocol: kubernetes.io/ws`"),
        Feature("HTTPRouteBackendRequestHeaderModification"),
        Feature("HTTPRouteBackendTimeout"),
        Feature("HTTPRouteCORS"),
        Feature("HTTPRouteDestinationPortMatching"),
        Feature("HTTPRouteHostRewrite"),
        Feature("HTTPRouteMethodMatching"),
        Feature("HTTPRouteNamedRouteRule"),
        Feature("HTTPRouteParentRefPort"),
        Feature("HTTPRoutePathRedirect"),
        Feature("HTTPRoutePathRewrite"),
        Feature("HTTPRoutePortRedirect"),
        Feature("HTTPRouteQueryParamMatching"),
        Feature("HTTPRouteRequestMirror"),
        Feature("HTTPRouteRequestMultipleMirrors"),
        Feature("HTTPRouteRequestPercentageMirror"),
        Feature("HTTPRouteRequestTimeout"),
        Feature("HTTPRouteResponseHeaderModification"),
        Feature("HTTPRouteRetry"),
        Feature("HTTPRouteRetryBackendTimeout"),
        Feature("HTTPRouteRetryConnectionError"),
        Feature("HTTPRouteSchemeRedirect"),
    ),
    "Other routes": (
        Feature("GRPCRoute"),
        Feature("GRPCRouteNamedRouteRule"),
        Feature("TLSRoute"),
        Feature("TLSRouteModeMixed"),
        Feature("TLSRouteModeTerminate"),
        Feature("TCPRoute"),
        Feature("UDPRoute"),
    ),
    "Mesh": (
        Feature("Mesh"),
        Feature(
            "MeshClusterIPMatching",
            "with `--transparent`, the destination address selects the Service, not `Host`",
        ),
        Feature("MeshConsumerRoute"),
        Feature("MeshHTTPRouteBackendRequestHeaderModification"),
        Feature("MeshHTTPRouteNamedRouteRule"),
        Feature("MeshHTTPRouteQueryParamMatching"),
        Feature("MeshHTTPRouteRedirectPath"),
        Feature("MeshHTTPRouteRedirectPort"),
        Feature("MeshHTTPRouteRewritePath"),
        Feature("MeshHTTPRouteSchemeRedirect"),
    ),
}
"""All features, by the heading under which the documentation lists them."""
