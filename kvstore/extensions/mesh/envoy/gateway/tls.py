"""Builds the TLS termination of gateways from certificate files on their own host, which Envoy
watches.

Envoy requests each certificate as an SDS secret. The name encodes the file paths, so members never
see a private key. A missing file affects only the connections that need it.

    certificate|/etc/shop/cert.pem|/etc/shop/key.pem
    authorities|/etc/shop/ca.pem|                       the last part is an optional CRL

The gateway's agent reads these files, and the credentials that resources refer to by name. Its
names for both include the namespace (`kvstore.extensions.mesh.credentials`), unless it is an older
agent. If the agent serves no secrets, Envoy reads the files itself, and reloads them when new ones
are moved into their directory.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from envoy.config.core.v3.base_pb2 import DataSource, TransportSocket
from envoy.extensions.transport_sockets.tls.v3.common_pb2 import (
    CertificateValidationContext,
    TlsCertificate,
    TlsParameters,
)
from envoy.extensions.transport_sockets.tls.v3.secret_pb2 import SdsSecretConfig, Secret
from envoy.extensions.transport_sockets.tls.v3.tls_pb2 import (
    CommonTlsContext,
    DownstreamTlsContext,
)

from kvstore.extensions.mesh.credentials import Credential
from kvstore.extensions.mesh.envoy.messages import ADS, boolean
from kvstore.extensions.mesh.envoy.node_metadata import ListenAddress
from kvstore.extensions.mesh.envoy.tls import AUTHORITIES, agent_secret, named, tls_socket
from kvstore.extensions.mesh.resources.gateway import MUTUAL_MODES, ServerTls, ServerTlsMode

SECRET: Final = "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.Secret"
_CERTIFICATE: Final = "certificate"
_VERSIONS: Final = {
    "": TlsParameters.TLS_AUTO,
    "TLSV1_0": TlsParameters.TLSv1_0,
    "TLSV1_1": TlsParameters.TLSv1_1,
    "TLSV1_2": TlsParameters.TLSv1_2,
    "TLSV1_3": TlsParameters.TLSv1_3,
}


def downstream_tls(
    tls: ServerTls,
    own: ListenAddress | None,
    protocols: Iterable[str],
    credentials: str = "",
    files: str = "",
    namespace: str = "",
) -> TransportSocket | None:
    """Builds a server's downstream TLS transport socket, or returns None if a certificate or CA
    bundle is missing.

    `credentials` is the SDS cluster for named credentials, and `files` the one for file paths.
    `own` supplies the gateway's default certificate, which is used if there is no other.
    `namespace` is that of the resource.
    """

    def secret(credential: Credential | None) -> SdsSecretConfig | None:
        if credential is None or not (credential.files or credentials):
            return None
        cluster = files if credential.files else credentials
        name = credential.sds_name if cluster else credential.paths_sds_name
        return _secret(name, cluster)

    certificates = [*filter(None, map(secret, tls.server_credentials(namespace)))]
    if not certificates and own and own.certificate:
        certificates = [_secret(f"{_CERTIFICATE}|{own.certificate}|{own.key}")]
    client_ca = secret(tls.ca_credential(namespace))
    if not certificates or (tls.mode in MUTUAL_MODES and client_ca is None):
        return None
    common = CommonTlsContext(
        tls_params=_parameters(tls),
        alpn_protocols=protocols,
        tls_certificate_sds_secret_configs=certificates,
    )
    message = DownstreamTlsContext(common_tls_context=common)
    if client_ca:
        message.require_client_certificate.CopyFrom(boolean(tls.mode is ServerTlsMode.MUTUAL))
        checked = message.common_tls_context.combined_validation_context
        checked.default_validation_context.CopyFrom(_checks(tls))
        checked.validation_context_sds_secret_config.CopyFrom(client_ca)
    return tls_socket(message)


def _parameters(tls: ServerTls) -> TlsParameters:
    # If the maximum version is below TLS 1.2, it is also the default minimum.
    oldest = tls.min_protocol_version or min("TLSV1_2", tls.max_protocol_version or "TLSV1_2")
    return TlsParameters(
        tls_minimum_protocol_version=_VERSIONS[oldest],
        tls_maximum_protocol_version=_VERSIONS[tls.max_protocol_version],
        cipher_suites=tls.cipher_suites,
    )


def _checks(tls: ServerTls) -> CertificateValidationContext:
    """Returns the client certificate checks other than the CA signature."""
    accept_untrusted = CertificateValidationContext.ACCEPT_UNTRUSTED
    return CertificateValidationContext(
        match_typed_subject_alt_names=map(named, tls.subject_alt_names),
        verify_certificate_spki=tls.verify_certificate_spki,
        verify_certificate_hash=tls.verify_certificate_hash,
        trust_chain_verification=accept_untrusted if tls.insecure_skip_verify else None,
    )


# ---- secrets ------------------------------------------------------------------------------------


def _secret(name: str, cluster: str = "") -> SdsSecretConfig:
    """Returns a reference to a secret served by `cluster`. If that is empty, members serve it with
    the file paths."""
    return agent_secret(cluster, name) if cluster else SdsSecretConfig(name=name, sds_config=ADS)


def secret_of(name: str) -> Secret | None:
    """Returns the SDS secret with the file paths in its name, or None if the name is invalid."""
    kind, *files = name.split("|")
    if len(files) != 2:
        return None
    first, second = files
    if kind == _CERTIFICATE:
        pair = TlsCertificate(
            certificate_chain=DataSource(filename=first), private_key=DataSource(filename=second)
        )
        return Secret(name=name, tls_certificate=pair)
    if kind == AUTHORITIES:
        bundle = CertificateValidationContext(
            trusted_ca=DataSource(filename=first),
            crl=DataSource(filename=second) if second else None,
        )
        return Secret(name=name, validation_context=bundle)
    return None
