"""Configuration of remote datacenters."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

NEAREST: Final = "nearest"
"""Failover value that selects all remote datacenters, ordered by round-trip time."""


@dataclass(frozen=True, slots=True)
class DatacentersSettings:
    """Validated datacenter settings."""

    own: str
    """Name of the local datacenter."""
    urls: Mapping[str, tuple[str, ...]]
    """Consul API URLs by remote datacenter, such as `https://consul.dc2.example:8500`."""
    failover: tuple[str, ...] = ()
    """Datacenters that DNS fails over to, in order, when a service has no healthy local
    instance."""
    ca_file: str = ""
    """CA bundle for verifying remote servers. If empty, the host's CAs are used."""
    token_files: Mapping[str, str] = field(default_factory=dict)
    """Files with the token that DNS lookups send, by datacenter."""
