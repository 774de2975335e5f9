"""What every registry that can be copied must offer, and what it shows."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple, Protocol

from kvstore.model.instances import Instance

__all__ = ("Seen", "Source", "SourceError")


class SourceError(Exception):
    """The other registry does not answer as it should. The text is a sentence without secrets."""


class Seen(NamedTuple):
    """All instances that another registry shows."""

    instances: tuple[Instance, ...]
    """The instances in the form in which they are registered here."""
    left_out: Mapping[str, str]
    """Instances that cannot be registered here, each with the reason."""
    complete: bool = True
    """False if the registry may have more than it shows us. Then nothing is removed because
    it is missing there."""


class Source(Protocol):
    """A registry from which instances are copied."""

    async def read(self) -> Seen:
        """Reads everything that it has at this moment. Raises SourceError."""
        ...

    async def changed(self) -> None:
        """Returns when something may have changed since `read`. Raises SourceError."""
        ...
