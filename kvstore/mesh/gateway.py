"""A Gateway as a value: it says where the proxies at the edge of the mesh listen.

`EdgeNotes` has what a VirtualService says to gateways only.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, NamedTuple

from kvstore.mesh.credentials import Credential, CredentialUse
from kvstore.mesh.shapes import Labels, Protocol

__all__ = (
    "NO_NOTES",
    "CertificateFiles",
    "EdgeNotes",
    "Gateway",
    "GatewayHost",
    "Rate",
    "Server",
    "ServerTls",
    "ServerTlsMode",
)


class GatewayHost(NamedTuple):
    """Hosts that are served, and the namespace whose VirtualServices may serve them."""

    name: str
    """`shop.example.com`, `*.example.com` or `*`."""
    namespace: str = "*"
    """`*` means any namespace."""


class ServerTlsMode(StrEnum):
    """Says what happens to encrypted connections."""

    PASSTHROUGH = "PASSTHROUGH"
    """They go on as they are. The gateway only reads the name in the handshake."""
    SIMPLE = "SIMPLE"
    MUTUAL = "MUTUAL"
    """Clients need a certificate, too."""
    OPTIONAL_MUTUAL = "OPTIONAL_MUTUAL"
    """If a client has a certificate, it is checked."""
    ISTIO_MUTUAL = "ISTIO_MUTUAL"
    """Clients show their identity in the mesh."""


class CertificateFiles(NamedTuple):
    """Paths on the gateway's machine."""

    server_certificate: str
    private_key: str


@dataclass(frozen=True, slots=True)
class ServerTls:
    """Says how connections of clients are encrypted."""

    https_redirect: bool = False
    """Whether plain requests are sent to https (301)."""
    mode: ServerTlsMode = ServerTlsMode.PASSTHROUGH
    certificates: tuple[CertificateFiles, ...] = ()
    """One certificate, or one of RSA and one of ECDSA."""
    credential_names: tuple[str, ...] = ()
    """Credentials under `--credentials`. They replace the paths."""
    ca_certificates: str = ""
    """The path of a file with the authorities that may sign clients' certificates."""
    ca_cert_credential_name: str = ""
    """A secret with these authorities."""
    ca_crl: str = ""
    subject_alt_names: tuple[str, ...] = ()
    """A client's certificate must have one of these names."""
    verify_certificate_spki: tuple[str, ...] = ()
    verify_certificate_hash: tuple[str, ...] = ()
    min_protocol_version: str = ""
    """`TLSV1_2` or another version; empty leaves it to Envoy."""
    max_protocol_version: str = ""
    cipher_suites: tuple[str, ...] = ()
    insecure_skip_verify: bool = False
    """Whether clients' certificates are requested but not checked."""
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
        if self.mode not in (ServerTlsMode.MUTUAL, ServerTlsMode.OPTIONAL_MUTUAL):
            return None
        if self.ca_certificates:
            return Credential(CredentialUse.CA, namespace, "", (self.ca_certificates, self.ca_crl))
        if self.ca_namespace:
            return Credential(CredentialUse.CA, self.ca_namespace, self.ca_cert_credential_name)
        name = self.ca_cert_credential_name or next(iter(self.credential_names), "")
        return Credential(CredentialUse.ISTIO_CA, namespace, name) if name else None


@dataclass(frozen=True, slots=True)
class Server:
    """A port of the gateway, for some hosts."""

    port: int
    protocol: Protocol
    port_name: str
    hosts: tuple[GatewayHost, ...]
    name: str = ""
    bind: str = ""
    """An IP address or `unix://…`; empty means all addresses."""
    tls: ServerTls | None = None


@dataclass(frozen=True, slots=True)
class Gateway:
    """Says where gateways listen."""

    servers: tuple[Server, ...]
    selector: Labels = field(default_factory=dict)
    """It applies to gateways in any namespace with these labels. Without any, it applies to all
    gateways."""


class Rate(NamedTuple):
    """A number of calls in a length of time."""

    most: int
    length_ms: int


@dataclass(frozen=True, slots=True)
class EdgeNotes:
    """The annotations `kvstore/…` of a VirtualService, which only gateways follow."""

    is_open: bool | None = None
    """True: callers need no key. False: they need one. None: the gateway's own setting counts."""
    open_routes: tuple[str, ...] = ()
    """Names of routes for which callers need no key."""
    key_parameter: str = ""
    """Callers may send their key in this parameter of the URL; empty: in none."""
    key_header: str = ""
    """Callers may send their key in this header, beside `x-api-key`."""
    maintenance: str = ""
    """If it is given, requests get this sentence and nothing else."""
    body_bytes_max: int = 0
    """Larger requests are refused; 0 means no limit."""
    limit: Rate | None = None
    """All callers without a key together may call so often at each gateway."""
    limit_by_address: Rate | None = None
    """Each of their addresses may do so."""
    owner: str = ""
    """The document that has these limits, if others for the same host are joined with it."""


NO_NOTES: Final = EdgeNotes()
