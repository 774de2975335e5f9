"""Evaluates ReferenceGrants for cross-namespace references."""

from __future__ import annotations

from collections.abc import Iterable

from kvstore.extensions.mesh.gateway_api.values import Grantee, ReferenceGrant, Referent
from kvstore.extensions.mesh.resources.model import AnyResource, of_kind


class Grants:
    """An index of all ReferenceGrants."""

    def __init__(self, resources: Iterable[AnyResource]) -> None:
        self._grants = {
            (grantee, group, kind, resource.name.namespace, name)
            for resource in of_kind(resources, ReferenceGrant)
            for grantee in resource.spec.grantees
            for group, kind, name in resource.spec.to
        }

    def allow(self, referrer: Grantee, to: Referent) -> bool:
        """Returns whether resources of a kind and namespace may refer to an object."""
        group, kind, namespace, name = to
        return referrer.namespace == namespace or any(
            (referrer, group, kind, namespace, each) in self._grants for each in (name, "")
        )
