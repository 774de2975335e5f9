"""Service discovery nodes in the forms that Spring Cloud ZooKeeper 4.3 and Dubbo 3.3 write."""

from __future__ import annotations

import json
from typing import Any
from urllib.parse import quote

__all__ = ("DUBBO_APPLICATION", "SPRING", "curator", "dubbo_url")


def curator(port: int | None = 8080, **fields: Any) -> bytes:
    """Returns the data of one of Curator's nodes."""
    record = {
        "name": "payment",
        "id": "p1",
        "address": "10.0.0.1",
        "port": port,
        "sslPort": None,
        "payload": None,
        "registrationTimeUTC": 1798280836907,
        "serviceType": "DYNAMIC",
        "uriSpec": None,
    }
    return json.dumps(record | fields).encode()


def dubbo_url(address: str = "10.0.0.1:20880", more: str = "") -> str:
    """Returns the name of a provider's node."""
    query = f"application=payment&dubbo=2.0.2&interface=shop.Payment&release=3.3.6{more}"
    return quote(f"dubbo://{address}/shop.Payment?{query}", safe="")


SPRING = curator(
    payload={
        "@class": "org.springframework.cloud.zookeeper.discovery.ZookeeperInstance",
        "id": "payment",
        "name": "payment",
        "metadata": {"instance_status": "UP", "zone": "a"},
    }
)
DUBBO_APPLICATION = curator(
    20880,
    id="10.0.0.1:20880",
    payload={
        "@class": "org.apache.dubbo.registry.zookeeper.ZookeeperInstance",
        "id": "10.0.0.1:20880",
        "name": "payment",
        "metadata": {"dubbo.metadata.storage-type": "local", "dubbo.metadata.revision": "fc87"},
    },
)
