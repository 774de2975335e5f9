"""Finds settings that pass the schema, but that status and `lint` report as invalid."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from kvstore.extensions.mesh.gateway_api.conditions import ACCEPTED, RESOLVED, ResourceCondition
from kvstore.extensions.mesh.gateway_api.grants import Grants
from kvstore.extensions.mesh.gateway_api.values import (
    GROUP,
    BackendTlsPolicy,
    GatewayClass,
    Grantee,
    KubernetesGateway,
)
from kvstore.extensions.mesh.model import AnyDocument, Document, of_kind

__all__ = ("invalid_settings",)

_PARAMETERS: Final = "parametersRef is not supported: remove it, and use flags of `gateway run`"


def invalid_settings(
    resources: Sequence[AnyDocument], grants: Grants
) -> Iterator[ResourceCondition]:
    """Yields a failed condition for each invalid setting outside listeners and routes."""
    for each in of_kind(resources, GatewayClass):
        if each.spec.parameters:
            yield _failed(each, ACCEPTED, "InvalidParameters", _PARAMETERS, "parametersRef")
    for gateway in of_kind(resources, KubernetesGateway):
        yield from _of_gateway(gateway, grants)
    for policy in of_kind(resources, BackendTlsPolicy):
        for bundle in policy.spec.authorities:
            if error := bundle.kind_error("ConfigMap", "Secret"):
                field = "validation.caCertificateRefs"
                yield _failed(policy, RESOLVED, "InvalidKind", error, field)


def _of_gateway(
    gateway: Document[KubernetesGateway], grants: Grants
) -> Iterator[ResourceCondition]:
    if gateway.spec.parameters:
        field = "infrastructure.parametersRef"
        yield _failed(gateway, ACCEPTED, "InvalidParameters", _PARAMETERS, field)
    for at, (kind, _) in enumerate(gateway.spec.addresses):
        if kind not in ("IPAddress", "Hostname"):
            text = f"unsupported address type {kind:.60}: use IPAddress or Hostname"
            yield _failed(gateway, ACCEPTED, "UnsupportedAddress", text, f"addresses[{at}]")
    if secret := gateway.spec.client_certificate:
        field = "tls.backend.clientCertificateRef"
        if not grants.allow(Grantee(GROUP, "Gateway", gateway.name.namespace), secret):
            text = f"no ReferenceGrant in {secret.namespace} permits the use of {secret}"
            yield _failed(gateway, RESOLVED, "RefNotPermitted", text, field)
        elif error := secret.kind_error("Secret"):
            yield _failed(gateway, RESOLVED, "InvalidClientCertificateRef", error, field)


def _failed(
    resource: AnyDocument, type_: str, reason: str, text: str, field: str
) -> ResourceCondition:
    return ResourceCondition(resource.key, "", type_, False, reason, text, f"spec.{field}")
