"""Builders for Kubernetes Service and EndpointSlice objects."""

from __future__ import annotations

from typing import Any

__all__ = ("endpoint", "endpoint_slice", "service")


def service(name: str, *ports: dict[str, Any], **spec: Any) -> dict[str, Any]:
    """Builds a Service, by default with the unnamed port 8080."""
    spec = {"ports": list(ports or ({"port": 8080},)), **spec}
    metadata = {"name": name, "namespace": "shop"}
    return {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}


def endpoint(address: str, **conditions: bool) -> dict[str, Any]:
    return {"addresses": [address], "conditions": conditions}


def endpoint_slice(
    name: str,
    *endpoints: str | dict[str, Any],
    ports: int | list[dict[str, Any]] = 3000,
    labels: dict[str, str] | None = None,
    **fields: Any,
) -> dict[str, Any]:
    """Builds an EndpointSlice. A slice named `web-1` belongs to the Service `web`."""
    labels = {"kubernetes.io/service-name": name.rpartition("-")[0], **(labels or {})}
    return {
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"name": name, "namespace": "shop", "labels": labels},
        "addressType": "IPv4",
        "ports": [{"port": ports}] if isinstance(ports, int) else ports,
        "endpoints": [endpoint(each) if isinstance(each, str) else each for each in endpoints],
        **fields,
    }
