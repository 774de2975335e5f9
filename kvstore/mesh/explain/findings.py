"""The individual lines of an explanation."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from kvstore.mesh.lint.advice import listed

__all__ = ("Finding", "by_instance")


class Finding(NamedTuple):
    """One fact that affects a caller."""

    topic: str
    """A one-word category."""
    passes: bool
    """False if it makes some or all requests fail."""
    text: str


def by_instance(topic: str, found: Iterable[tuple[str, bool, str]]) -> list[Finding]:
    """Converts per-instance results (ID, passes, text) to findings, merging instances with the same
    text."""
    groups: dict[tuple[bool, str], list[str]] = {}
    for id_, passes, text in found:
        groups.setdefault((passes, text), []).append(id_)
    return [
        Finding(topic, passes, text if len(groups) == 1 else f"{listed(ids)}: {text}")
        for (passes, text), ids in groups.items()
    ]
