"""Model of Istio's Gateway, which configures the listeners of edge proxies.

`GatewayAnnotations` holds the VirtualService annotations that apply only at gateways.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, NamedTuple

from kvstore.extensions.mesh.common_types import Labels, Protocol
from kvstore.extensions.mesh.credentials import Credential, CredentialUse


class GatewayHost(NamedTuple):
    """A host pattern, and the namespace whose VirtualServices may bind to it."""

    name: str
    """`shop.example.com`, `*.example.com` or `*`."""
    namespace: str = "*"
    """`*` means any namespace."""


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


class CertificateFiles(NamedTuple):
    """Paths on the gateway's host."""

    server_certificate: str
    private_key: str


@dataclass(frozen=True, slots=True)
class ServerTls:
    """Downstream TLS settings."""

    https_redirect: bool = False
    """Whether HTTP requests are redirected to HTTPS (301)."""
    mode: ServerTlsMode = ServerTlsMode.PASSTHROUGH
    certificates: tuple[CertificateFiles, ...] = ()
    """One certificate, or one RSA and one ECDSA certificate."""
    credential_names: tuple[str, ...] = ()
    """Credentials under `--credentials`. They replace the paths."""
    ca_certificates: str = ""
    """The path of the CA bundle that verifies client certificates."""
    ca_cert_credential_name: str = ""
    """A credential that contains this CA bundle."""
    ca_crl: str = ""
    subject_alt_names: tuple[str, ...] = ()
    """A client's certificate must have one of these names."""
    verify_certificate_spki: tuple[str, ...] = ()
    verify_certificate_hash: tuple[str, ...] = ()
    min_protocol_version: str = ""
    """A version such as `TLSV1_2`. Empty uses Envoy's default."""
    max_protocol_version: str = ""
    cipher_suites: tuple[str, ...] = ()
    insecure_skip_verify: bool = False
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
    """A gateway port and the hosts that it serves."""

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
    """The listener configuration of a set of gateways."""

    servers: tuple[Server, ...]
    selector: Labels = field(default_factory=dict)
    """Selects gateways in any namespace. Empty selects all gateways."""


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
