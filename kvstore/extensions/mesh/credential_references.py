"""Finds the credentials that resources refer to, and the running gateways that need each one."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from kvstore.extensions.mesh.credentials import Credential
from kvstore.extensions.mesh.gateway_api.values import KubernetesGateway, ListenerSet
from kvstore.extensions.mesh.gateway_reports import RunningGateway, credential_error
from kvstore.extensions.mesh.policy.gateway_selection import serves_listeners
from kvstore.extensions.mesh.policy.policies import Policies
from kvstore.extensions.mesh.policy.precedence import applies_to
from kvstore.extensions.mesh.resources.common_types import (
    CREDENTIALS_LABEL,
    matches_labels,
)
from kvstore.extensions.mesh.resources.gateway import Gateway, Server, ServerTlsMode
from kvstore.extensions.mesh.resources.model import AnyResource, MeshResource
from kvstore.extensions.mesh.resources.traffic import DestinationRule

MODES_WITHOUT_CREDENTIALS: Final = (ServerTlsMode.PASSTHROUGH, ServerTlsMode.ISTIO_MUTUAL)


class CredentialReference(NamedTuple):
    """A field that refers to a credential."""

    resource: AnyResource
    field: str
    credential: Credential
    gateways: tuple[RunningGateway, ...]
    """The running gateways that need the credential."""
    host: str = ""
    """The backend host, which may be a pattern. Empty for a Gateway's own references."""

    @property
    def is_permitted(self) -> bool:
        """False for a client certificate of the wrong kind, or without a ReferenceGrant."""
        return bool(self.credential.name or self.credential.files)

    @property
    def error(self) -> str:
        """Why a gateway cannot use the credential, or an empty string."""
        if not self.is_permitted:
            return (
                "requests to TLS backends get a 503, because the client certificate is not a "
                "Secret, or is in another namespace and no ReferenceGrant permits it"
            )
        return credential_error(self.gateways, self.credential)


def server_field(gateway: MeshResource[Gateway], server: Server) -> tuple[AnyResource, str]:
    """Returns the resource and the field in which a user wrote a server or listener."""
    owner = gateway.parts[-1] if gateway.parts else gateway
    if isinstance(owner.spec, KubernetesGateway | ListenerSet):
        names = [each.name for each in owner.spec.listeners]
        return owner, f"spec.listeners[{names.index(server.port_name)}]"
    return owner, f"spec.servers[{gateway.spec.servers.index(server)}]"


def listener_references(
    policies: Policies,
    gateway: MeshResource[Gateway],
    server: Server,
    running: Sequence[RunningGateway],
) -> Iterator[CredentialReference]:
    """Yields a listener's certificates and CA bundle, and its Gateway's client certificate."""
    gateways = tuple(each for each in running if serves_listeners(each, gateway))
    tls, namespace = server.tls, gateway.name.namespace
    if tls and server.protocol.is_encrypted and tls.mode not in MODES_WITHOUT_CREDENTIALS:
        owner, field = server_field(gateway, server)
        for each in filter(
            None, (*tls.server_credentials(namespace), tls.ca_credential(namespace))
        ):
            yield CredentialReference(owner, f"{field}.tls", each, gateways)
    if certificate := policies.client_certificates.get(gateway.name):
        field = "spec.tls.backend.clientCertificateRef"
        yield CredentialReference(gateway.parts[0], field, certificate, gateways)


def backend_references(
    policies: Policies, running: Sequence[RunningGateway]
) -> Iterator[CredentialReference]:
    """Yields the credentials of BackendTLSPolicies and DestinationRules."""
    # These resources do not specify which gateways route to their hosts. Assume that it is those
    # with a credentials directory, if there are any.
    candidates = [it for it in running if CREDENTIALS_LABEL in it.labels.items()] or running
    for host, by_port in policies.gateway_api.encryption.items():
        for policy in by_port.values():
            if (ca := policy.spec.tls.ca_credential) and not policy.spec.tls.is_unresolved:
                field = "spec.validation.caCertificateRefs"
                yield CredentialReference(policy, field, ca, tuple(candidates), host)
    for rule in policies.destination_rules:
        for credential in _credentials_of(rule.spec):
            gateways = tuple(
                each
                for each in (running if credential.files else candidates)
                if applies_to(policies, rule, rule.spec.host, each.namespace)
                and matches_labels(rule.spec.workload_selector, each.labels)
            )
            yield CredentialReference(rule, "spec", credential, gateways, rule.spec.host.name)


def _credentials_of(rule: DestinationRule) -> Iterator[Credential]:
    for each in rule.traffic_policies():
        if each.tls:
            yield from filter(None, (each.tls.client_credential, each.tls.ca_credential))
