"""Keys and metadata with which DNS finds the gateways for a `SERVICE.lb.ZONE` name.

A non-HTTP service has a dedicated gateway port, defined by the Gateway resource `lb-SERVICE`. This
module reads the port directly from the stored JSON, for callers that need nothing else.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Final

from kvstore.model.fields import ServiceName
from kvstore.model.names import MESH_PREFIX

GATEWAY: Final = "gateway"
"""Name of the service under which gateways register."""
OPEN_LABEL: Final = ("open", "true")
"""Metadata of gateways that require no API key."""
TCP_LABEL: Final = ("tcp-ports", "true")
"""Metadata of gateways that listen on per-service TCP ports."""
GATEWAYS_PREFIX: Final = MESH_PREFIX + b"gateway/"


def resource_name(service: str) -> str:
    """Returns the name of the resources that assign a service its gateway port."""
    return f"lb-{service}"


def fixed_port_key(name: ServiceName) -> bytes:
    """Returns the key of a service's Gateway resource."""
    return GATEWAYS_PREFIX + f"{name.namespace}/{resource_name(name.service)}".encode()


def is_fixed_port_key(key: bytes) -> bool:
    """Returns whether a key is that of some service's Gateway resource."""
    name = key.rpartition(b"/")[2]
    return key.startswith(GATEWAYS_PREFIX) and name.startswith(resource_name("").encode())


def definition_key(name: ServiceName) -> bytes:
    """Returns the key of the Service resource that defines this name."""
    return MESH_PREFIX + f"service/{name.namespace}/{name.service}".encode()


def ports_in(gateway: bytes) -> Iterator[int]:
    """Yields the listener ports of a stored Gateway resource."""
    try:
        for server in json.loads(gateway)["spec"]["servers"]:
            yield int(server["port"]["number"])
    except ValueError, LookupError, TypeError:
        return
