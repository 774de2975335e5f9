"""Builds TLS transport sockets with mesh identities or with the certificates in a DestinationRule.

Private keys never leave their host. An identity's directory contains two SDS resources:
`default.json` with the certificate and `ROOTCA.json` with the CA bundle. Envoy reloads them when
new files are moved into place. They must exist before Envoy starts, because it rejects a resource
that refers to a missing file.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from envoy.config.core.v3.base_pb2 import DataSource, TransportSocket
from envoy.config.core.v3.config_source_pb2 import (
    ApiConfigSource,
    ApiVersion,
    ConfigSource,
    PathConfigSource,
)
from envoy.config.core.v3.grpc_service_pb2 import GrpcService
from envoy.extensions.transport_sockets.raw_buffer.v3.raw_buffer_pb2 import RawBuffer
from envoy.extensions.transport_sockets.tls.v3.common_pb2 import (
    CertificateValidationContext,
    SubjectAltNameMatcher,
    TlsCertificate,
    TlsParameters,
)
from envoy.extensions.transport_sockets.tls.v3.secret_pb2 import SdsSecretConfig
from envoy.extensions.transport_sockets.tls.v3.tls_pb2 import (
    CommonTlsContext,
    DownstreamTlsContext,
    UpstreamTlsContext,
)
from envoy.type.matcher.v3.string_pb2 import StringMatcher

from kvstore.extensions.mesh.credentials import Credential
from kvstore.extensions.mesh.envoy.messages import boolean, packed
from kvstore.extensions.mesh.envoy.node_metadata import XdsClient
from kvstore.extensions.mesh.resources.traffic import ClientTls, ClientTlsMode
from kvstore.model.checks.addresses import is_ip

AUTHORITIES: Final = "authorities"
"""The prefix of legacy SDS names for CA bundles."""

CERTIFICATE: Final = "default"
TRUSTED: Final = "ROOTCA"
MESH_PROTOCOL: Final = "istio"
"""The ALPN protocol that mesh clients offer. Applications do not know it, so both sides still
detect the application protocol."""
_PARAMETERS: Final = TlsParameters(tls_minimum_protocol_version=TlsParameters.TLSv1_2)


def upstream_mutual_tls(identity: str, accounts: Iterable[str], sni: str) -> TransportSocket:
    """Builds the upstream mutual TLS socket, which accepts servers with one of these identities
    (`spiffe://…`)."""
    common = _with_identity(identity, map(named, accounts), (MESH_PROTOCOL,))
    return tls_socket(UpstreamTlsContext(sni=sni, common_tls_context=common))


def downstream_mutual_tls(identity: str, callers: StringMatcher) -> TransportSocket:
    """Builds the downstream mutual TLS socket, which accepts callers whose identity matches."""
    names = SubjectAltNameMatcher(san_type=SubjectAltNameMatcher.URI, matcher=callers)
    common = _with_identity(identity, (names,), ("h2", "http/1.1"))
    return tls_socket(
        DownstreamTlsContext(require_client_certificate=boolean(True), common_tls_context=common)
    )


def plaintext() -> TransportSocket:
    """Builds a plaintext transport socket."""
    return TransportSocket(
        name="envoy.transport_sockets.raw_buffer", typed_config=packed(RawBuffer())
    )


def custom_tls(
    tls: ClientTls,
    names: Iterable[str],
    sni: str,
    protocols: Iterable[str],
    client: XdsClient,
    default_certificate: Credential | None = None,
) -> TransportSocket:
    """Builds an upstream TLS socket with the credentials that a resource names, instead of a mesh
    identity.

    A gateway also gets files from its agent, which keeps them from crossing namespaces.
    """
    common = CommonTlsContext(tls_params=_PARAMETERS, alpn_protocols=protocols)
    certificate, ca = tls.client_credential or default_certificate, tls.ca_credential
    if certificate and client.secrets:
        common.tls_certificate_sds_secret_configs.append(
            agent_secret(client.secrets, certificate.sds_name)
        )
    elif tls.mode is ClientTlsMode.MUTUAL:
        common.tls_certificates.append(
            TlsCertificate(
                certificate_chain=DataSource(filename=tls.client_certificate),
                private_key=DataSource(filename=tls.private_key),
            )
        )
    if ca and (client.secrets or ca.name):
        combined = common.combined_validation_context
        combined.default_validation_context.match_typed_subject_alt_names.extend(map(named, names))
        trusted = agent_secret(client.secrets or client.credentials, ca.sds_name)
        combined.validation_context_sds_secret_config.CopyFrom(trusted)
    elif not tls.insecure_skip_verify:
        checked = common.validation_context
        checked.trusted_ca.filename = tls.ca_certificates or client.authorities
        checked.match_typed_subject_alt_names.extend(map(named, names))
        if tls.ca_crl:
            checked.crl.filename = tls.ca_crl
    return tls_socket(UpstreamTlsContext(sni=sni, common_tls_context=common))


def tls_socket(context: UpstreamTlsContext | DownstreamTlsContext) -> TransportSocket:
    """Builds a TLS transport socket."""
    return TransportSocket(name="envoy.transport_sockets.tls", typed_config=packed(context))


def _with_identity(
    identity: str, names: Iterable[SubjectAltNameMatcher], protocols: Iterable[str]
) -> CommonTlsContext:
    return CommonTlsContext(
        tls_params=_PARAMETERS,
        alpn_protocols=protocols,
        tls_certificate_sds_secret_configs=[_secret(CERTIFICATE, identity)],
        combined_validation_context=CommonTlsContext.CombinedCertificateValidationContext(
            default_validation_context=CertificateValidationContext(
                match_typed_subject_alt_names=names
            ),
            validation_context_sds_secret_config=_secret(TRUSTED, identity),
        ),
    )


def agent_secret(agent: str, name: str) -> SdsSecretConfig:
    """Returns a reference to a secret served by an agent. `agent` is the agent's cluster."""
    source = ApiConfigSource(
        api_type=ApiConfigSource.DELTA_GRPC,
        transport_api_version=ApiVersion.V3,
        grpc_services=[GrpcService(envoy_grpc=GrpcService.EnvoyGrpc(cluster_name=agent))],
    )
    config = ConfigSource(api_config_source=source, resource_api_version=ApiVersion.V3)
    return SdsSecretConfig(name=name, sds_config=config)


def _secret(name: str, identity: str) -> SdsSecretConfig:
    path = PathConfigSource(path=f"{identity.rstrip('/')}/{name}.json")
    return SdsSecretConfig(
        name=name,
        sds_config=ConfigSource(path_config_source=path, resource_api_version=ApiVersion.V3),
    )


def named(text: str) -> SubjectAltNameMatcher:
    """Builds a matcher for a subject alternative name."""
    kind = SubjectAltNameMatcher.DNS
    if "://" in text:
        kind = SubjectAltNameMatcher.URI
    elif is_ip(text):
        kind = SubjectAltNameMatcher.IP_ADDRESS
    return SubjectAltNameMatcher(san_type=kind, matcher=StringMatcher(exact=text))
