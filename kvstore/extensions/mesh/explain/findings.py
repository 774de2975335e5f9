"""The individual lines of an explanation."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from kvstore.extensions.mesh.lint.warning import format_list
from kvstore.extensions.mesh.resources.model import group_by_key


class ExplainFinding(NamedTuple):
    """One fact that affects a caller."""

    topic: str
    """A one-word category."""
    passes: bool
    """False if it makes some or all requests fail."""
    text: str
    redacted: str = ""
    """The text for a user who may not read its cause. If empty, a generic one is used."""


def by_instance(topic: str, found: Iterable[tuple[str, bool, str]]) -> list[ExplainFinding]:
    """Converts per-instance results (ID, passes, text) to findings, merging instances with the same
    text."""
    groups = group_by_key(((passes, text), id_) for id_, passes, text in found)
    return [
        ExplainFinding(topic, passes, text if len(groups) == 1 else f"{format_list(ids)}: {text}")
        for (passes, text), ids in groups.items()
    ]
