"""The settings of the ZooKeeper front end."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class ZooKeeperSettings:
    """The values of the --zookeeper-… flags."""

    prefix: bytes = b"/zookeeper/"
    services_path: str = "/services"
    """Where service instances are registered, or "" if they are not shared with the registry."""
    user: str = ""
    """The user of connections without a login or client certificate, or "" for none."""
    min_timeout_ms: int = 4000
    max_timeout_ms: int = 40_000
