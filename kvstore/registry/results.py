"""The results of the registry's write requests."""

from __future__ import annotations

from typing import NamedTuple

from kvstore.registry.catalog import CatalogEntry
from kvstore.registry.subscribers import AckResult


class RegisterResult(NamedTuple):
    """The result of a registration."""

    entry: CatalogEntry
    created: bool
    """False if the instance already existed."""


class DeregisterResult(NamedTuple):
    """The result of a deregistration."""

    last: CatalogEntry | None
    """The removed entry, or None if the instance was not registered."""
    acknowledged: AckResult | None
    """Set if the caller requested to wait for acknowledgments."""
    superseded: bool = False
    """Another owner holds the ID, so nothing was removed."""


class DrainResult(NamedTuple):
    """The result of a drain request."""

    entries: list[CatalogEntry]
    acknowledged: AckResult | None
