"""Schemas of the Gateway API's Gateway and ListenerSet."""

from collections.abc import Mapping
from typing import Annotated, Final, NamedTuple

from kvstore.extensions.mesh.gateway_api.reference_fields import (
    ANY_TEXT,
    HOSTNAME,
    OBJECT_NAME,
    PARAMETERS,
    reference,
)
from kvstore.extensions.mesh.gateway_api.values import (
    GROUP,
    NO_NAMESPACES,
    NO_VALIDATION,
    SAME,
    ClientValidation,
    Expression,
    From,
    KubernetesGateway,
    Listener,
    ListenerSet,
    Namespaces,
    Referent,
)
from kvstore.extensions.mesh.resources.common_types import Protocol
from kvstore.extensions.mesh.resources.gateway import ServerTls, ServerTlsMode
from kvstore.extensions.mesh.schema.fields import (
    Field,
    FieldError,
    ListOf,
    MapOf,
    Message,
    PresentFields,
    check_unique,
    fields_of,
)
from kvstore.extensions.mesh.schema.scalars import LABELS, PORT, TEXT, choice

# ---- selector fields ----------------------------------------------------------------------------
# Schema of the namespace selectors for routes and ListenerSets.


def _expression(key: str, operator: str, values: tuple[str, ...] = ()) -> Expression:
    if bool(values) is (operator in _PRESENCE):
        raise FieldError(
            "values",
            f"{operator} requires {'an empty' if values else 'a non-empty'} list of values",
        )
    return Expression(operator in ("In", "Exists"), values, key)


_PRESENCE: Final = ("Exists", "DoesNotExist")


def _selector(
    match_labels: Mapping[str, str] | None = None, expressions: tuple[Expression, ...] = ()
) -> tuple[Expression, ...]:
    own = [Expression(True, (value,), key) for key, value in (match_labels or {}).items()]
    return (*own, *expressions)


_SELECTOR: Final = Message(
    "LabelSelector",
    "Selects namespaces by [their labels](#namespace-selectors).",
    _selector,
    (
        Field("matchLabels", MapOf(ANY_TEXT, str, "label"), "required labels"),
        Field(
            "matchExpressions",
            ListOf(
                Message(
                    "LabelSelectorRequirement",
                    "",
                    _expression,
                    (
                        Field("key", TEXT, "the label", required=True),
                        Field(
                            "operator",
                            choice({each: each for each in ("In", "NotIn", *_PRESENCE)}),
                            "comparison",
                            required=True,
                        ),
                        Field("values", ListOf(ANY_TEXT), "for `In` and `NotIn`"),
                    ),
                )
            ),
            "further requirements; all must be met",
            "expressions",
        ),
    ),
)


def namespaces_message(title: str, default: From) -> Message:
    """Returns the fields of `allowedRoutes.namespaces` or `allowedListeners.namespaces`."""

    def make(how: From = default, selector: tuple[Expression, ...] | None = None) -> Namespaces:
        if (how is From.SELECTOR) is (selector is None):
            raise FieldError("from", "from: Selector and selector must be set together")
        return Namespaces(how, selector or ())

    return Message(
        title,
        "",
        make,
        (
            Field("from", choice(From), f"default `{default}`", "how"),
            Field("selector", _SELECTOR, "required if `from` is `Selector`"),
        ),
    )


# ---- listeners ----------------------------------------------------------------------------------


_SECRET: Final = reference(
    "SecretObjectReference",
    "The directory `NAMESPACE/NAME` under `--credentials`, with `tls.crt` and `tls.key`.",
    "Secret",
)


class _ListenerTls(NamedTuple):
    is_passed: Annotated[
        bool,
        Field(
            "mode",
            choice({"Terminate": False, "Passthrough": True}),
            "default `Terminate`; `Passthrough` forwards TLS unchanged",
        ),
    ] = False
    certificates: Annotated[
        tuple[Referent, ...],
        Field("certificateRefs", ListOf(_SECRET, 0, 2), "one RSA and one ECDSA"),
    ] = ()


def _check_tls(tls: _ListenerTls, _present: PresentFields) -> None:
    if tls.is_passed is bool(tls.certificates):
        text = "does not use" if tls.is_passed else "requires"
        raise FieldError(
            "mode", f"{'Passthrough' if tls.is_passed else 'Terminate'} {text} certificateRefs"
        )


_TLS: Final = Message(
    "ListenerTLSConfig",
    "",
    _ListenerTls,
    (
        *fields_of(_ListenerTls),
        Field(
            "options",
            TEXT,
            "",
            unsupported="implementation-specific; Istio's Gateway has minProtocolVersion and "
            "similar fields",
        ),
    ),
    check=_check_tls,
)

_KINDS: Final = {
    "HTTP": ("HTTPRoute", "GRPCRoute"),
    "HTTPS": ("HTTPRoute", "GRPCRoute"),
    "TLS": ("TLSRoute", "TCPRoute"),
    "TCP": ("TCPRoute",),
    "UDP": ("UDPRoute",),
}
"""The route kinds that each protocol supports."""


_ROUTE_KIND: Final = Message(
    "RouteGroupKind",
    "",
    lambda kind, group=GROUP: (group, kind),
    (Field("kind", TEXT, "`HTTPRoute`", required=True), Field("group", TEXT, f"default `{GROUP}`")),
)


class _Allowed(NamedTuple):
    namespaces: Annotated[
        Namespaces, namespaces_message("RouteNamespaces", From.SAME), "allowed namespaces"
    ] = SAME
    kinds: Annotated[
        tuple[tuple[str, str], ...] | None,
        ListOf(_ROUTE_KIND),
        "default: all that the protocol supports",
    ] = None


_DEFAULT_ALLOWED: Final = _Allowed()
_ALLOWED: Final = Message("AllowedRoutes", "", _Allowed)


def _listener(
    name: str,
    port: int,
    protocol: str,
    tls: _ListenerTls | None = None,
    allowed: _Allowed = _DEFAULT_ALLOWED,
    hostname: str = "",
) -> Listener:
    if protocol not in _KINDS:
        return Listener(name, port, Protocol.TCP, unsupported_protocol=protocol)
    supported = ("TLSRoute",) if tls and tls.is_passed else _KINDS[protocol]
    requested = (
        supported
        if not allowed.kinds
        else [kind for group, kind in allowed.kinds if group == GROUP]
    )
    return Listener(
        name,
        port,
        Protocol(protocol),
        hostname if protocol in ("HTTP", "HTTPS", "TLS") else "",
        _server_tls(tls) if tls else None,
        tls.certificates if tls else (),
        allowed.namespaces,
        tuple(kind for kind in supported if kind in requested),
        tuple(
            kind for group, kind in allowed.kinds or () if group != GROUP or kind not in supported
        ),
    )


def _server_tls(tls: _ListenerTls) -> ServerTls:
    if tls.is_passed:
        return ServerTls(mode=ServerTlsMode.PASSTHROUGH)
    return ServerTls(
        mode=ServerTlsMode.SIMPLE,
        credential_names=tuple(each.name for each in tls.certificates),
        credential_namespaces=tuple(each.namespace for each in tls.certificates),
    )


def _check_listener(listener: Listener, present: PresentFields) -> None:
    if listener.unsupported_protocol:
        return
    if listener.protocol.is_encrypted and listener.tls is None:
        raise ValueError(f"{listener.protocol} requires tls")
    if listener.tls and not listener.protocol.is_encrypted:
        raise FieldError("tls", f"{listener.protocol} is not encrypted; use HTTPS or TLS")
    if (
        listener.protocol is Protocol.HTTPS
        and listener.tls
        and listener.tls.mode is ServerTlsMode.PASSTHROUGH
    ):
        raise FieldError("tls", "HTTPS always terminates TLS; set protocol: TLS for passthrough")
    if "hostname" in present and not listener.hostname:
        present.warn("hostname", f"hostname is ignored on a {listener.protocol} listener")


_LISTENER: Final = Message(
    "Listener",
    "A port and hostname.",
    _listener,
    (
        Field("name", OBJECT_NAME, "used in a route's `sectionName`", required=True),
        Field("port", PORT, "listener port", required=True),
        Field(
            "protocol",
            TEXT,
            "`HTTP`, `HTTPS`, `TLS`, `TCP` or `UDP`; others are reported as `UnsupportedProtocol`",
            required=True,
        ),
        Field("hostname", HOSTNAME, "`shop.example.com`, `*.example.com`; default: any"),
        Field("tls", _TLS, "for HTTPS and TLS"),
        Field("allowedRoutes", _ALLOWED, "routes that may attach", "allowed"),
    ),
    check=_check_listener,
)


def _check_names(owner: KubernetesGateway | ListenerSet, _present: PresentFields) -> None:
    check_unique("listeners", [it.name for it in owner.listeners], "duplicate listener name {}")


# ---- Gateway ------------------------------------------------------------------------------------


CA_REFERENCE: Final = reference(
    "ObjectReference",
    "The directory `NAMESPACE/NAME` under `--credentials`, with `ca.crt`.",
    "ConfigMap",
)


_NO_CLIENTS: Final[tuple[ClientValidation, Mapping[int, ClientValidation]]] = (NO_VALIDATION, {})
_VALIDATION: Final = Message(
    "TLSConfig",
    "Client certificate validation.",
    lambda validation=NO_VALIDATION: validation,
    (
        Field(
            "validation",
            Message(
                "FrontendTLSValidation",
                "",
                ClientValidation,
                (
                    Field(
                        "caCertificateRefs",
                        ListOf(CA_REFERENCE, 1, 1),
                        "client CA bundle",
                        "authorities",
                        required=True,
                    ),
                    Field(
                        "mode",
                        choice({"AllowValidOnly": True, "AllowInsecureFallback": False}),
                        "`AllowInsecureFallback` admits unverified clients",
                        "are_needed",
                    ),
                ),
            ),
            "default: none",
        ),
    ),
)


_PORT_TLS: Final = Message(
    "TLSPortConfig",
    "",
    lambda port, tls: (port, tls),
    (
        Field("port", PORT, "listener port", required=True),
        Field("tls", _VALIDATION, "overrides `default`", required=True),
    ),
)
_FRONTEND_TLS: Final = Message(
    "FrontendTLSConfig",
    "",
    lambda default=NO_VALIDATION, per_port=(): (default, dict(per_port)),
    (
        Field("default", _VALIDATION, "for all ports", required=True),
        Field("perPort", ListOf(_PORT_TLS), "per-port settings"),
    ),
)
_BACKEND_TLS: Final = Message(
    "GatewayBackendTLS",
    "",
    lambda certificate=None: certificate,
    (
        Field(
            "clientCertificateRef",
            reference(
                "ClientCertificateReference",
                "A Secret: the directory `NAMESPACE/NAME` under `--credentials`.",
                "Secret",
            ),
            "presented to backends that the gateway connects to with TLS",
            "certificate",
        ),
    ),
)


class _GatewayTls(NamedTuple):
    frontend: Annotated[
        tuple[ClientValidation, Mapping[int, ClientValidation]],
        _FRONTEND_TLS,
        "client certificates",
    ] = _NO_CLIENTS
    backend: Annotated[Referent | None, _BACKEND_TLS, "the gateway's own client certificate"] = None


_NO_TLS: Final = _GatewayTls()
_GATEWAY_TLS: Final = Message("GatewayTLSConfig", "", _GatewayTls)


def _gateway(
    gateway_class_name: str,
    listeners: tuple[Listener, ...] = (),
    infrastructure: tuple[Mapping[str, str], Referent | None] = ({}, None),
    allowed_listeners: Namespaces = NO_NAMESPACES,
    tls: _GatewayTls = _NO_TLS,
    addresses: tuple[tuple[str, str], ...] = (),
) -> KubernetesGateway:
    default, per_port = tls.frontend
    labels, parameters = infrastructure
    return KubernetesGateway(
        tuple(per_port.get(each.port, default).applied_to(each) for each in listeners),
        gateway_class_name,
        labels,
        allowed_listeners,
        tls.backend,
        addresses,
        parameters,
        default,
        per_port,
    )


_ADDRESS: Final = Message(
    "GatewaySpecAddress",
    "",
    lambda kind="IPAddress", value="": (kind, value),
    (
        Field("type", TEXT, "`IPAddress` (the default) or `Hostname`", "kind"),
        Field("value", TEXT, "the `--address` of a running gateway; any if omitted"),
    ),
)
_USE_FLAGS: Final = "configure gateways with flags of `kvstore gateway run`"
KUBERNETES_GATEWAY: Final = Message(
    "KubernetesGateway",
    "The Gateway API's `kind: Gateway` configures the listeners of gateways (`kvstore gateway "
    "run`). Routes attached to it direct the traffic.",
    _gateway,
    (
        Field("gatewayClassName", TEXT, "any value; all classes are served", required=True),
        Field("listeners", ListOf(_LISTENER), "ports and hostnames"),
        Field(
            "infrastructure",
            Message(
                "GatewayInfrastructure",
                "",
                lambda labels=None, parameters=None: (labels or {}, parameters),
                (
                    Field("labels", LABELS, "gateway labels; default: all gateways"),
                    Field("annotations", TEXT, "", ignored=_USE_FLAGS),
                    PARAMETERS,
                ),
            ),
            "selects the gateways",
        ),
        Field(
            "allowedListeners",
            Message(
                "AllowedListeners",
                "",
                lambda namespaces=NO_NAMESPACES: namespaces,
                (
                    Field(
                        "namespaces",
                        namespaces_message("ListenerNamespaces", From.NONE),
                        "allowed namespaces",
                    ),
                ),
            ),
            "ListenerSets that may attach; default: none",
        ),
        Field("tls", _GATEWAY_TLS, "client certificates, from clients and to backends"),
        Field(
            "addresses",
            ListOf(_ADDRESS),
            "checked for `Programmed`; `--listen` sets the bind addresses",
        ),
        Field("defaultScope", TEXT, "", unsupported="list the Gateways in each route's parentRefs"),
    ),
    check=_check_names,
)

# ---- ListenerSet --------------------------------------------------------------------------------


def _check_parent(parent: Referent, _present: PresentFields) -> None:
    if (parent.group, parent.kind) != (GROUP, "Gateway"):
        raise FieldError(
            "kind", f"the parent of a ListenerSet must be a Gateway, not {parent.kind:.60}"
        )


LISTENER_SET: Final = Message(
    "ListenerSet",
    "Adds listeners to a Gateway that allows it (`allowedListeners`).",
    ListenerSet,
    (
        Field(
            "parentRef",
            reference(
                "ParentGatewayReference",
                "",
                "Gateway",
                GROUP,
                check=_check_parent,
            ),
            "the Gateway",
            "parent",
            required=True,
        ),
        Field("listeners", ListOf(_LISTENER, 1), "ports and hostnames", required=True),
    ),
    check=_check_names,
)
