"""Schema of Istio's Gateway."""

from __future__ import annotations

import base64
import binascii
import ipaddress
import re
from typing import Any, Final

from kvstore.base.strict_yaml import SourceNode
from kvstore.extensions.mesh.common_types import Protocol
from kvstore.extensions.mesh.gateway import (
    CertificateFiles,
    Gateway,
    GatewayHost,
    Server,
    ServerTls,
    ServerTlsMode,
)
from kvstore.extensions.mesh.names import Scope, parse_host
from kvstore.extensions.mesh.schema.entries import PROTOCOLS
from kvstore.extensions.mesh.schema.fields import (
    Field,
    FieldError,
    ListOf,
    Message,
    PresentFields,
    Reader,
    Scalar,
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
    except (binascii.Error, ValueError):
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
    return GatewayHost(parse_host(name, external_scope).name, namespace or "*")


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


_MUTUAL: Final = (ServerTlsMode.MUTUAL, ServerTlsMode.OPTIONAL_MUTUAL)


def _check_tls(tls: ServerTls, present: PresentFields) -> None:
    has_certificate = bool(tls.certificates or tls.credential_names)
    if tls.mode in (ServerTlsMode.SIMPLE, *_MUTUAL) and not has_certificate:
        raise FieldError(
            "mode", f"{tls.mode} requires serverCertificate and privateKey, or credentialName"
        )
    has_ca = bool(tls.ca_certificates or tls.ca_cert_credential_name)
    if tls.mode in _MUTUAL and tls.certificates and not has_ca:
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
    (
        Field("httpsRedirect", FLAG, "redirect HTTP to HTTPS (301)"),
        Field(
            "mode",
            choice(ServerTlsMode, {"AUTO_PASSTHROUGH": FIELDS["AUTO_PASSTHROUGH"]}),
            "`SIMPLE` terminates TLS; default `PASSTHROUGH`",
        ),
        Field("serverCertificate", TEXT, "path on the gateway's host"),
        Field("privateKey", TEXT, "a path"),
        Field(
            "tlsCertificates",
            ListOf(
                Message(
                    "TLSCertificate",
                    "",
                    CertificateFiles,
                    (
                        Field("serverCertificate", TEXT, "a path", required=True),
                        Field("privateKey", TEXT, "a path", required=True),
                    ),
                ),
                1,
                2,
            ),
            "one RSA and one ECDSA",
            "certificates",
        ),
        Field(
            "credentialName",
            TEXT,
            "`NAMESPACE/NAME/` under `--credentials`: `tls.crt`, `tls.key`; `ca.crt` for `MUTUAL`",
        ),
        Field("credentialNames", ListOf(TEXT, 1, 2), "one RSA and one ECDSA"),
        Field("caCertificates", TEXT, "path of the client CA bundle"),
        Field("caCertCredentialName", TEXT, "separate directory for `ca.crt`"),
        Field("caCrl", TEXT, "path of the revocation list"),
        Field("subjectAltNames", ListOf(TEXT), "client certificates must have one of these"),
        Field("verifyCertificateSpki", ListOf(_SPKI), "SHA-256 of allowed client keys"),
        Field("verifyCertificateHash", ListOf(_HASH), "SHA-256 of allowed client certificates"),
        Field("minProtocolVersion", choice(_VERSIONS), "lowest TLS version"),
        Field("maxProtocolVersion", choice(_VERSIONS), "highest TLS version"),
        Field("cipherSuites", ListOf(Scalar("name", _cipher)), "for TLS up to 1.2"),
        Field("insecureSkipVerify", FLAG, "skip client certificate verification"),
    ),
    exclusive=(("serverCertificate", "tlsCertificates", "credentialName", "credentialNames"),),
    check=_check_tls,
)


def _bind(node: SourceNode, _reader: Reader) -> str:
    text = one_line(node.text())
    return text if text.startswith("unix://") else str(ipaddress.ip_address(text))


def _server(
    port: tuple[int, Protocol, str], hosts: tuple[GatewayHost, ...], **values: Any
) -> Server:
    return Server(port[0], port[1], port[2], hosts, **values)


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
    (
        Field(
            "port",
            Message(
                "Port",
                "",
                lambda number, protocol, name: (number, protocol, name),
                (
                    Field("number", PORT, "", required=True),
                    Field("protocol", choice(PROTOCOLS, any_case=True), "", required=True),
                    Field("name", TEXT, "unique in the Gateway", required=True),
                    Field("targetPort", PORT, "", unsupported=FIELDS["targetPort"]),
                ),
            ),
            "listener port",
            required=True,
        ),
        Field(
            "hosts",
            ListOf(Scalar("host", _host), 1),
            "`shop.example.com`, `*.example.com`, `*`; `shop/…`: only VirtualServices in `shop`",
            required=True,
        ),
        Field("bind", Scalar("IP address or unix://…", _bind), "default: all addresses"),
        Field("name", TEXT, "used in metrics and logs"),
        Field("tls", _TLS, "for HTTPS and TLS; HTTP uses only `httpsRedirect`"),
        Field("defaultEndpoint", TEXT, "", unsupported=FIELDS["defaultEndpoint"]),
    ),
    check=_check_server,
)


def _check_gateway(gateway: Gateway, _present: PresentFields) -> None:
    for what, names in (
        ("ports", [server.port_name for server in gateway.servers]),
        ("servers", [server.name for server in gateway.servers if server.name]),
    ):
        if duplicate := next((name for name in names if names.count(name) > 1), ""):
            raise FieldError("servers", f"two {what} are named {duplicate}; names must be unique")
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
    (
        Field("selector", LABELS, "gateway proxy labels; default: all gateways"),
        Field("servers", ListOf(_SERVER, 1), "ports and their hosts", required=True),
    ),
    check=_check_gateway,
)
