"""Decides which objects, and which of their fields, the agent may change. Performs no I/O."""

from __future__ import annotations

from typing import Final

from kvstore.agent.kubernetes.from_kubernetes import MANAGED_BY, MANAGER
from kvstore.agent.kubernetes.objects import Object

OWNER_LABEL: Final = "app.kubernetes.io/managed-by"


def is_managed(obj: Object) -> bool:
    """Returns whether the agent owns a Service or EndpointSlice, and may change or delete it."""
    labels = obj["metadata"].get("labels") or {}
    if "addressType" in obj:
        # Kubernetes copies a Service's labels, including OWNER_LABEL, to the slices that it makes.
        return labels.get(MANAGED_BY) == MANAGER
    # `kubectl apply` keeps labels that the manifest omits, so the label survives a takeover.
    spec = obj.get("spec") or {}
    is_taken_over = spec.get("selector") or spec.get("type") == "ExternalName"
    return labels.get(OWNER_LABEL) == MANAGER and not is_taken_over


def with_fields(before: Object, desired: Object) -> Object | None:
    """Returns the object with the desired values in all fields that the agent owns, or None if it
    already has them.

    The agent owns its labels, a slice's ports, endpoints and owner, and a Service's list of ports.
    All other fields are preserved, including `resourceVersion`, which makes the update conditional.
    """
    metadata = before.get("metadata") or {}
    labels = (metadata.get("labels") or {}) | desired["metadata"]["labels"]
    after = before | {"metadata": metadata | desired["metadata"] | {"labels": labels}}
    if "spec" in desired:
        spec = before.get("spec") or {}
        ports = _service_ports(spec.get("ports") or [], desired["spec"]["ports"])
        after["spec"] = spec | desired["spec"] | {"ports": ports}
    else:
        after |= {name: desired[name] for name in ("addressType", "ports", "endpoints")}
    if after == before:
        return None
    return after | {"apiVersion": desired["apiVersion"], "kind": desired["kind"]}


def _service_ports(before: list[Object], desired: list[Object]) -> list[Object]:
    """Returns the desired ports with the fields that others have set, such as `nodePort`."""
    names = {each["name"] for each in desired}
    by_name = {each.get("name"): each for each in before}
    renamed = {each["port"]: each for each in before if each.get("name") not in names}
    return [(by_name.get(each["name"]) or renamed.get(each["port"], {})) | each for each in desired]
