"""Resolves BackendTLSPolicies and the client certificates of gateways.

A policy for one port takes precedence over one for the whole Service. Among conflicting policies,
the oldest wins.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Final

from kvstore.extensions.mesh.credentials import Credential, CredentialUse
from kvstore.extensions.mesh.gateway_api.conditions import ACCEPTED, RESOLVED, ResourceCondition
from kvstore.extensions.mesh.gateway_api.grants import Grants
from kvstore.extensions.mesh.gateway_api.values import (
    GROUP,
    BackendTlsPolicy,
    Grantee,
    KubernetesGateway,
)
from kvstore.extensions.mesh.names import ResourceName
from kvstore.extensions.mesh.resources.gateway import Gateway
from kvstore.extensions.mesh.resources.model import AnyResource, MeshResource, of_kind

_UNRESOLVED: Final = Credential(CredentialUse.CLIENT_CERTIFICATE, "")
"""Represents a reference that is not permitted. It has no name, so it resolves to nothing."""

type Encryption = Mapping[str, Mapping[str, MeshResource[BackendTlsPolicy]]]
"""Policies by host and port name. An empty name means all ports."""


def encryption_of(
    resources: Iterable[AnyResource], grants: Grants
) -> tuple[Encryption, list[ResourceCondition]]:
    """Indexes the policies, which must be sorted oldest first, and returns their conditions."""
    found: dict[str, dict[str, MeshResource[BackendTlsPolicy]]] = {}
    conditions: list[ResourceCondition] = []
    for resource in of_kind(resources, BackendTlsPolicy):
        conditions += _add_policy(_restricted(resource, grants, conditions), found)
    return found, conditions


def _restricted(
    resource: MeshResource[BackendTlsPolicy], grants: Grants, conditions: list[ResourceCondition]
) -> MeshResource[BackendTlsPolicy]:
    """Returns the policy without access to a CA bundle that it may not use."""
    tls = resource.spec.tls
    grantee = Grantee(GROUP, "BackendTLSPolicy", resource.name.namespace)
    for each in resource.spec.authorities:
        if each.kind_error("ConfigMap", "Secret"):
            tls = replace(tls, is_unresolved=True)
        elif not grants.allow(grantee, each):
            tls = replace(tls, namespace="")
            text = (
                f"no ReferenceGrant permits {each}, so only a shared CA bundle of that name is used"
            )
            field = "spec.validation.caCertificateRefs"
            conditions.append(
                ResourceCondition(resource.key, "", RESOLVED, False, "RefNotPermitted", text, field)
            )
    return replace(resource, spec=replace(resource.spec, tls=tls))


def client_certificates_of(
    listeners: Iterable[MeshResource[Gateway]], resources: Iterable[AnyResource]
) -> dict[ResourceName, Credential]:
    """Returns the client certificate of each translated listener whose Gateway names one."""
    grants = Grants(resources)
    found = {}
    for listener in listeners:
        (gateway,) = of_kind(listener.parts, KubernetesGateway)
        if secret := gateway.spec.client_certificate:
            grantee = Grantee(GROUP, "Gateway", gateway.name.namespace)
            is_usable = not secret.kind_error("Secret") and grants.allow(grantee, secret)
            credential = _UNRESOLVED._replace(namespace=secret.namespace, name=secret.name)
            found[listener.name] = credential if is_usable else _UNRESOLVED
    return found


def _add_policy(
    resource: MeshResource[BackendTlsPolicy],
    found: dict[str, dict[str, MeshResource[BackendTlsPolicy]]],
) -> Iterator[ResourceCondition]:
    for at, target in enumerate(resource.spec.targets):
        if target.host is None:
            continue
        by_port = found.setdefault(target.host.name, {})
        first = by_port.setdefault(target.section, resource)
        is_first, reason, text = first is resource, "Accepted", ""
        if not is_first:
            reason, text = "Conflicted", f"the older {first} targets the same port"
        field = f"spec.targetRefs[{at}]"
        yield ResourceCondition(
            resource.key, str(target.to), ACCEPTED, is_first, reason, text, field
        )
