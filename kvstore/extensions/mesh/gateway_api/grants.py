"""Evaluates ReferenceGrants for cross-namespace references."""

from __future__ import annotations

from collections.abc import Iterable

from kvstore.extensions.mesh.gateway_api.values import Grantee, ReferenceGrant, Referent
from kvstore.extensions.mesh.model import AnyDocument, of_kind


class Grants:
    """An index of all ReferenceGrants."""

    def __init__(self, documents: Iterable[AnyDocument]) -> None:
        self._grants = {
            (grantee, group, kind, document.name.namespace, name)
            for document in of_kind(documents, ReferenceGrant)
            for grantee in document.spec.grantees
            for group, kind, name in document.spec.to
        }

    def allow(self, referrer: Grantee, to: Referent) -> bool:
        """Returns whether resources of a kind and namespace may refer to an object."""
        group, kind, namespace, name = to
        return referrer.namespace == namespace or any(
            (referrer, group, kind, namespace, each) in self._grants for each in (name, "")
        )
