"""The component that records time marks. It runs on members that take scheduled backups."""

from __future__ import annotations

from kvstore.server.component import Component
from kvstore.server.settings import Settings

__all__ = ("configure_time_marks",)


def configure_time_marks(settings: Settings, _notes: list[str]) -> Component | None:
    """Returns the component if --backup-destination is set."""
    if not settings.text("backup-destination"):
        return None
    from kvstore.extensions.backups.mark_recorder import recording_marks

    return lambda context: recording_marks(context.node)
