"""The interface of an import source."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import NamedTuple, Protocol

from kvstore.model.instances import Instance
from kvstore.model.names import InstanceName


class SourceError(Exception):
    """A request to the source registry failed. The message contains no secrets."""


class SourceSnapshot(NamedTuple):
    """A snapshot of the source registry's instances."""

    instances: tuple[Instance, ...]
    """The instances, converted to the local model."""
    skipped: Mapping[str, str]
    """Instances that cannot be converted, with the reason for each."""
    complete: bool = True
    """False if the source may have filtered the results. Missing instances are then not removed."""
    switched: frozenset[InstanceName] = frozenset()
    """The instances on hosts whose agent now registers them here."""
    after_copy: Callable[[], Awaitable[None]] | None = None
    """Copies what depends on the imported instances."""


class Source(Protocol):
    """A registry that instances are imported from."""

    async def read(self) -> SourceSnapshot:
        """Returns the current instances. Raises SourceError."""
        ...

    async def changed(self) -> None:
        """Waits until something may have changed since the last `read`. Raises SourceError."""
        ...
