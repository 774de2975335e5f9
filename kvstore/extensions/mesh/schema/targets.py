"""Parses the `targetRefs` of security policies: a Service or a Gateway API Gateway.

A target is stored as the equivalent `selector`, so members that predate `targetRefs` make the same
authorization decisions.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from kvstore.base.parsing.strict_yaml import SourceNode
from kvstore.extensions.mesh.names import check_resource_name
from kvstore.extensions.mesh.resources.common_types import GATEWAY_NAME, Labels
from kvstore.extensions.mesh.schema.fields import (
    Field,
    FieldError,
    FieldType,
    Message,
    Reader,
    ReadValue,
    Scalar,
)
from kvstore.extensions.mesh.schema.scalars import TEXT

_LABELS: Final = {
    ("", "Service"): "app",
    ("gateway.networking.k8s.io", "Gateway"): GATEWAY_NAME,
}
"""The label that selects each kind of target."""
_ALTERNATIVES: Final = {
    "GatewayClass": "select all gateways with selector.matchLabels: {istio: ingressgateway}",
    "ServiceEntry": "policies are not enforced outside the mesh; restrict the callers instead",
}


def _target(kind: str, name: str, group: str = "") -> Labels:
    if (group, kind) not in _LABELS:
        text = 'expected a Service (group: "") or a Gateway (group: gateway.networking.k8s.io)'
        raise FieldError("kind", _ALTERNATIVES.get(kind, text))
    return {_LABELS[group, kind]: name}


_NAME: Final = Scalar("name", lambda node, _: check_resource_name(node.text()))
_TARGET: Final = Message(
    "PolicyTargetReference",
    "An object in the policy's namespace.",
    _target,
    (
        Field("kind", TEXT, "`Service` or `Gateway`", required=True),
        Field("name", _NAME, "", required=True),
        Field("group", TEXT, '`""` or `gateway.networking.k8s.io`'),
    ),
)


@dataclass(frozen=True, slots=True)
class _Single:
    """A list with exactly one item."""

    of: FieldType

    @property
    def title(self) -> str:
        """The human-readable type name."""
        return f"list of one {self.of.title}"

    def read(self, node: SourceNode, reader: Reader) -> ReadValue:
        """Parses the only item."""
        nodes = node.items()
        if len(nodes) != 1:
            raise node.error("expected exactly one target; create a separate policy for each")
        return reader.read(self.of, nodes[0])


_TEXT: Final = (
    "alternative to `selector`: `{kind: Service, name: payment}` equals `app: payment`; a "
    "[Gateway API](gateway-api.md) Gateway selects requests for its hosts"
)
TARGETS: Final = (
    Field("targetRefs", _Single(_TARGET), _TEXT, "selector"),
    Field("targetRef", _TARGET, "like `targetRefs`, with one target", "selector"),
)
"""The alternatives to `selector`."""
EXCLUSIVE: Final = (("selector", "targetRefs", "targetRef"),)


def with_selector(spec: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the stored form of a spec, with its target converted to a selector."""
    stored = dict(spec)
    for name in ("targetRefs", "targetRef"):
        if target := stored.pop(name, None):
            label = _LABELS[target.get("group", ""), target["kind"]]
            stored = {"selector": {"matchLabels": {label: target["name"]}}, **stored}
    return stored
