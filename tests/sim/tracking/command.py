"""A log entry's command, with named fields."""

from __future__ import annotations

from typing import NamedTuple

__all__ = ("Command",)


class Command(NamedTuple):
    """A decoded entry."""

    kind: int
    request_id: int
    payload: bytes
