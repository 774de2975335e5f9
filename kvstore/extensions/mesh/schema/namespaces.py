"""Schema of the Kubernetes Namespace, which supplies the labels that namespace selectors match."""

from __future__ import annotations

from typing import Final

from kvstore.extensions.mesh.gateway_api.values import Namespace
from kvstore.extensions.mesh.schema.fields import Field, ListOf, Message
from kvstore.extensions.mesh.schema.scalars import TEXT

KUBERNETES_NAMESPACE: Final = Message(
    "Namespace",
    "The Kubernetes `Namespace` (`apiVersion: v1`). A Gateway's [namespace "
    "selectors](gateway-api.md#namespace-selectors) match its `metadata.labels`. It does not "
    "create the namespace in the registry (`kvstore service namespace create`), and deleting it "
    "removes only the labels.",
    lambda finalizers=(): Namespace(),
    (Field("finalizers", ListOf(TEXT), "stored; Kubernetes adds it to every Namespace"),),
)
