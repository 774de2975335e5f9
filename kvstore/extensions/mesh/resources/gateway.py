"""Istio's Gateway, which configures the listeners of edge proxies.

`GatewayAnnotations` holds the VirtualService annotations that apply only at gateways.
"""

import base64
import ipaddress
import re
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Annotated, Any, Final, NamedTuple

from kvstore.base.parsing.strict_yaml import SourceNode
from kvstore.extensions.mesh.credentials import Credential, CredentialUse
from kvstore.extensions.mesh.names import Scope, parse_host
from kvstore.extensions.mesh.resources.common_types import ALL_NAMESPACES, Labels, Protocol
from kvstore.extensions.mesh.resources.registry_entries import PROTOCOLS
from kvstore.extensions.mesh.schema.fields import (
    Field,
    FieldError,
    ListOf,
    Message,
    PresentFields,
    Reader,
    Scalar,
    check_unique,
    fields_of,
)
from kvstore.extensions.mesh.schema.scalars import FLAG, LABELS, PORT, TEXT, choice, one_line
from kvstore.extensions.mesh.schema.unsupported import FIELDS
from kvstore.model.names import check_label

_VERSIONS: Final = {
    "TLS_AUTO": "",
    **{name: name for name in ("TLSV1_0", "TLSV1_1", "TLSV1_2", "TLSV1_3")},
}
_CIPHERS: Final = (
    *("ECDHE-ECDSA-AES128-GCM-SHA256", "ECDHE-RSA-AES128-GCM-SHA256"),
    *("ECDHE-ECDSA-AES256-GCM-SHA384", "ECDHE-RSA-AES256-GCM-SHA384"),
    *("ECDHE-ECDSA-CHACHA20-POLY1305", "ECDHE-RSA-CHACHA20-POLY1305"),
    *("ECDHE-ECDSA-AES128-SHA", "ECDHE-RSA-AES128-SHA"),
    *("ECDHE-ECDSA-AES256-SHA", "ECDHE-RSA-AES256-SHA"),
    *("AES128-GCM-SHA256", "AES256-GCM-SHA384", "AES128-SHA", "AES256-SHA"),
)
"""The cipher suites that Envoy supports. A single unknown suite makes it reject the listener."""


def _cipher(node: SourceNode, reader: Reader) -> str:
    text = node.text().strip()
    if text in _CIPHERS:
        return text
    reader.warn(node, f"cipher suite {text:.60} is not supported by Envoy and is ignored")
    return ""


def _spki(node: SourceNode, _reader: Reader) -> str:
    text = node.text().strip()
    try:
        size = len(base64.b64decode(text, validate=True))
    except ValueError:
        size = 0
    if size != _SHA256_BYTES:
        raise ValueError(f"{text:.60} is not a base64-encoded SHA-256 hash")
    return text


def _hash(node: SourceNode, _reader: Reader) -> str:
    text = node.text().strip()
    if not _HEX.fullmatch(text.replace(":", "")):
        raise ValueError(f"{text:.60} is not a hex-encoded SHA-256 hash")
    return text


_SHA256_BYTES: Final = 32
_HEX: Final = re.compile(r"[0-9a-fA-F]{64}")
_SPKI: Final = Scalar("base64 string", _spki)
_HASH: Final = Scalar("hex string", _hash)


class GatewayHost(NamedTuple):
    """A host pattern, and the namespaces whose VirtualServices may bind to it."""

    name: str
    """`shop.example.com`, `*.example.com` or `*`."""
    namespaces: tuple[str, ...] = ALL_NAMESPACES
    """`*` means any namespace. It is empty if the manifest names none, until `Ownership.confined`
    fills it in."""


def _host(node: SourceNode, reader: Reader) -> GatewayHost:
    text = node.text()
    namespace, slash, name = text.rpartition("/")
    if namespace == ".":
        namespace = reader.scope.namespace
    elif slash and namespace != "*":
        check_label(namespace, "namespace")
    if name != "*" and "." not in name.strip("."):
        raise ValueError(f"{text:.60} is not a fully qualified host name, such as shop.example.com")
    if name.startswith("*") and not name.startswith("*.") and name != "*":
        raise ValueError(f"invalid wildcard in {text:.60}: * must replace whole labels")
    external_scope = Scope(foreign=frozenset((name.lower().removesuffix("."),)))
    return GatewayHost(parse_host(name, external_scope).name, (namespace,) if slash else ())


class CertificateFiles(NamedTuple):
    """Paths on the gateway's host."""

    server_certificate: Annotated[str, TEXT, "path of the certificate"]
    private_key: Annotated[str, TEXT, "path of the private key"]


class ServerTlsMode(StrEnum):
    """The handling of downstream TLS connections."""

    PASSTHROUGH = "PASSTHROUGH"
    """Forwards them without terminating TLS, routing by SNI."""
    SIMPLE = "SIMPLE"
    MUTUAL = "MUTUAL"
    """Requires a client certificate."""
    OPTIONAL_MUTUAL = "OPTIONAL_MUTUAL"
    """Verifies a client certificate if one is presented."""
    ISTIO_MUTUAL = "ISTIO_MUTUAL"
    """Requires a mesh identity."""


_CERTIFICATE_FILES: Final = Message("TLSCertificate", "", CertificateFiles)


@dataclass(frozen=True, slots=True)
class ServerTls:
    """Downstream TLS settings."""

    https_redirect: Annotated[bool, FLAG, "redirect HTTP to HTTPS (301)"] = False
    mode: Annotated[
        ServerTlsMode,
        choice(ServerTlsMode, {"AUTO_PASSTHROUGH": FIELDS["AUTO_PASSTHROUGH"]}),
        "`SIMPLE` terminates TLS; default `PASSTHROUGH`",
    ] = ServerTlsMode.PASSTHROUGH
    certificates: Annotated[
        tuple[CertificateFiles, ...],
        Field(
            "serverCertificate", TEXT, "path on the gateway's host", attribute="server_certificate"
        ),
        Field("privateKey", TEXT, "path of the private key", attribute="private_key"),
        Field(
            "tlsCertificates",
            ListOf(
                _CERTIFICATE_FILES,
                1,
                2,
            ),
            "an RSA and an ECDSA certificate",
        ),
    ] = ()
    credential_names: Annotated[
        tuple[str, ...],
        Field(
            "credentialName",
            TEXT,
            "`NAMESPACE/NAME/` under `--credentials`: `tls.crt`, `tls.key`; `ca.crt` for `MUTUAL`",
            attribute="credential_name",
        ),
        Field("credentialNames", ListOf(TEXT, 1, 2), "an RSA and an ECDSA certificate"),
    ] = ()
    ca_certificates: Annotated[str, TEXT, "path of the client CA bundle"] = ""
    ca_cert_credential_name: Annotated[str, TEXT, "separate directory for `ca.crt`"] = ""
    ca_crl: Annotated[str, TEXT, "path of the revocation list"] = ""
    subject_alt_names: Annotated[
        tuple[str, ...], ListOf(TEXT), "client certificates must have one of these"
    ] = ()
    verify_certificate_spki: Annotated[
        tuple[str, ...], ListOf(_SPKI), "SHA-256 of allowed client keys"
    ] = ()
    verify_certificate_hash: Annotated[
        tuple[str, ...], ListOf(_HASH), "SHA-256 of allowed client certificates"
    ] = ()
    min_protocol_version: Annotated[str, choice(_VERSIONS), "lowest TLS version"] = ""
    """A version such as `TLSV1_2`. Empty uses Envoy's default."""
    max_protocol_version: Annotated[str, choice(_VERSIONS), "highest TLS version"] = ""
    cipher_suites: Annotated[
        tuple[str, ...], ListOf(Scalar("name", _cipher)), "for TLS up to 1.2"
    ] = ()
    insecure_skip_verify: Annotated[bool, FLAG, "skip client certificate verification"] = False
    """Whether client certificates are requested but not verified."""
    credential_namespaces: tuple[str, ...] = ()
    """The namespace of each credential name. Only the Gateway API sets this and `ca_namespace`;
    Istio's names belong to the namespace of their resource."""
    ca_namespace: str = ""

    def server_credentials(self, namespace: str) -> tuple[Credential, ...]:
        """Returns the certificates to present. `namespace` is that of the resource."""
        use = CredentialUse.CERTIFICATE
        owners = self.credential_namespaces or (namespace,) * len(self.credential_names)
        named = zip(owners, self.credential_names, strict=True)
        return (
            *(Credential(use, namespace, files=tuple(each)) for each in self.certificates),
            *(Credential(use, owner, name) for owner, name in named),
        )

    def ca_credential(self, namespace: str) -> Credential | None:
        """Returns the CA bundle that validates clients, if the mode needs one and one is named."""
        if self.mode not in MUTUAL_MODES:
            return None
        if self.ca_certificates:
            return Credential(CredentialUse.CA, namespace, "", (self.ca_certificates, self.ca_crl))
        if self.ca_namespace:
            return Credential(CredentialUse.CA, self.ca_namespace, self.ca_cert_credential_name)
        name = self.ca_cert_credential_name or next(iter(self.credential_names), "")
        return Credential(CredentialUse.ISTIO_CA, namespace, name) if name else None


def _certificates(
    certificates: tuple[CertificateFiles, ...] = (),
    server_certificate: str = "",
    private_key: str = "",
    credential_name: str = "",
    credential_names: tuple[str, ...] = (),
    cipher_suites: tuple[str, ...] = (),
    **values: Any,
) -> ServerTls:
    if bool(server_certificate) != bool(private_key):
        raise ValueError("serverCertificate and privateKey must be set together")
    if server_certificate:
        certificates = (CertificateFiles(server_certificate, private_key),)
    if credential_name:
        credential_names = (credential_name,)
    return ServerTls(
        certificates=certificates,
        credential_names=credential_names,
        cipher_suites=tuple(dict.fromkeys(filter(None, cipher_suites))),
        **values,
    )


MUTUAL_MODES: Final = (ServerTlsMode.MUTUAL, ServerTlsMode.OPTIONAL_MUTUAL)


def _check_tls(tls: ServerTls, present: PresentFields) -> None:
    has_certificate = bool(tls.certificates or tls.credential_names)
    if tls.mode in (ServerTlsMode.SIMPLE, *MUTUAL_MODES) and not has_certificate:
        raise FieldError(
            "mode", f"{tls.mode} requires serverCertificate and privateKey, or credentialName"
        )
    has_ca = bool(tls.ca_certificates or tls.ca_cert_credential_name)
    if tls.mode in MUTUAL_MODES and tls.certificates and not has_ca:
        raise FieldError(
            "mode", f"{tls.mode} requires caCertificates to verify client certificates"
        )
    if tls.mode is ServerTlsMode.PASSTHROUGH and has_certificate:
        present.warn(
            "mode",
            "PASSTHROUGH does not use the certificate; set mode: SIMPLE"
            if "mode" in present
            else (
                "mode defaults to PASSTHROUGH, which does not use the certificate; set mode: SIMPLE"
            ),
        )
    if tls.ca_crl and (tls.mode is ServerTlsMode.SIMPLE or tls.credential_names):
        raise FieldError(
            "caCrl",
            "applies only to mutual TLS with certificate files; a credential has its own CRL",
        )


_TLS: Final = Message(
    "ServerTLSSettings",
    "",
    _certificates,
    fields_of(ServerTls),
    exclusive=(("serverCertificate", "tlsCertificates", "credentialName", "credentialNames"),),
    check=_check_tls,
)


def _bind(node: SourceNode, _reader: Reader) -> str:
    text = one_line(node.text())
    return text if text.startswith("unix://") else str(ipaddress.ip_address(text))


_PORT: Final = Message(
    "Port",
    "",
    lambda number, protocol, name: (number, protocol, name),
    (
        Field("number", PORT, "", required=True),
        Field("protocol", choice(PROTOCOLS, any_case=True), "", required=True),
        Field("name", TEXT, "unique in the Gateway", required=True),
        Field("targetPort", PORT, "", unsupported=FIELDS["targetPort"]),
    ),
)


@dataclass(frozen=True, slots=True)
class Server:
    """A gateway port and the hosts that it serves."""

    port: Annotated[int, _PORT, "listener port"]
    protocol: Protocol
    port_name: str
    hosts: Annotated[
        tuple[GatewayHost, ...],
        ListOf(Scalar("host", _host), 1),
        "`shop.example.com`, `*.example.com`, `*`: for VirtualServices in this namespace; "
        "`shop/…`: for those in `shop`; `*/…`: for all",
    ]
    name: Annotated[str, TEXT, "used in metrics and logs"] = ""
    bind: Annotated[
        str,
        Field(
            "bind", Scalar("IP address or unix://…", _bind), "default: all addresses", before="name"
        ),
    ] = ""
    tls: Annotated[ServerTls | None, _TLS, "for HTTPS and TLS; HTTP uses only `httpsRedirect`"] = (
        None
    )


def _server(
    port: tuple[int, Protocol, str], hosts: tuple[GatewayHost, ...], **values: Any
) -> Server:
    return Server(*port, hosts, **values)


def _check_server(server: Server, present: PresentFields) -> None:
    if server.protocol.is_encrypted and server.tls is None:
        raise ValueError(f"{server.protocol} requires tls")
    if (
        server.protocol.is_http
        and server.tls
        and (server.tls.certificates or server.tls.credential_names or "mode" in present)
    ):
        raise FieldError("tls", f"{server.protocol} is not encrypted; set protocol: HTTPS")
    if server.protocol is Protocol.TCP and server.tls:
        if server.tls.https_redirect:
            raise FieldError("tls", "httpsRedirect applies only to HTTP")
        present.warn("tls", "TLS is not terminated on a TCP port; set protocol: TLS")
    if server.protocol is Protocol.UDP:
        raise FieldError("port", "UDP is not supported: it bypasses the mesh")


_SERVER: Final = Message(
    "Server",
    "",
    _server,
    (*fields_of(Server), Field("defaultEndpoint", TEXT, "", unsupported=FIELDS["defaultEndpoint"])),
    check=_check_server,
)


@dataclass(frozen=True, slots=True)
class Gateway:
    """The listener configuration of a set of gateways."""

    servers: Annotated[tuple[Server, ...], ListOf(_SERVER, 1), "ports and their hosts"]
    selector: Annotated[
        Labels,
        Field(
            "selector",
            LABELS,
            "labels of gateways in this namespace; default: all",
            before="servers",
        ),
    ] = field(default_factory=dict)
    """Empty selects all gateways in `namespaces`."""
    namespaces: tuple[str, ...] = ALL_NAMESPACES
    """The namespaces whose gateways may serve it, which `Ownership.confined` sets."""


def _check_gateway(gateway: Gateway, _present: PresentFields) -> None:
    for what, names in (
        ("ports", [server.port_name for server in gateway.servers]),
        ("servers", [server.name for server in gateway.servers if server.name]),
    ):
        check_unique("servers", names, f"two {what} are named {{}}; names must be unique")
    for at, server in enumerate(gateway.servers):
        for other in gateway.servers[:at]:
            _check_same_port(other, server)


def _check_same_port(one: Server, other: Server) -> None:
    if (one.port, one.bind) != (other.port, other.bind):
        return
    if one.protocol.is_http != other.protocol.is_http:
        raise FieldError(
            "servers",
            f"port {one.port} has conflicting protocols {one.protocol} and {other.protocol}",
        )
    if one.protocol.is_encrypted:
        for host in one.hosts:
            if any(host.name == each.name for each in other.hosts):
                raise FieldError("servers", f"duplicate host {host.name} on port {one.port}")


GATEWAY: Final = Message(
    "Gateway",
    "Configures the listeners of gateways (`kvstore gateway run`). VirtualServices bound to it "
    "route the requests.",
    Gateway,
    check=_check_gateway,
)


class Rate(NamedTuple):
    """A rate limit: a number of requests per interval."""

    most: int
    length_ms: int


@dataclass(frozen=True, slots=True)
class GatewayAnnotations:
    """The `kvstore/…` annotations of a VirtualService, which apply only at gateways."""

    is_open: bool | None = None
    """True if no API key is required, False if one is, and None to use the gateway's setting."""
    open_routes: tuple[str, ...] = ()
    """The names of the routes that need no API key."""
    key_parameter: str = ""
    """A query parameter that may carry the API key, or empty for none."""
    key_header: str = ""
    """A header that may carry the API key, in addition to `x-api-key`."""
    maintenance: str = ""
    """If set, all requests are rejected with this message."""
    body_bytes_max: int = 0
    """The maximum request body size, or 0 for no limit."""
    limit: Rate | None = None
    """The total rate limit per gateway for clients without an API key."""
    limit_by_address: Rate | None = None
    """The rate limit per address for these clients."""
    owner: str = ""
    """The resource that defines these limits, if it is merged with others for the same host."""


NO_ANNOTATIONS: Final = GatewayAnnotations()
