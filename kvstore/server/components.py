"""The list of a member's optional components. A disabled component loads none of its code."""

from __future__ import annotations

from kvstore.extensions.audit.component import configure_audit
from kvstore.extensions.backups.component import configure_backups
from kvstore.extensions.backups.time_marks import configure_time_marks
from kvstore.extensions.doctor import component as diagnostics
from kvstore.extensions.tracing.config import configure_tracing
from kvstore.extensions.zookeeper.component import configure_zookeeper
from kvstore.server.component import Component, Configure
from kvstore.server.settings import Settings

__all__ = ("build_components",)

_CONFIGURE: tuple[Configure, ...] = (
    diagnostics.configure,
    configure_time_marks,
    configure_backups,
    configure_tracing,
    configure_audit,
    configure_zookeeper,
)
"""In startup order. A later component wraps the gRPC handlers of earlier ones. The audit log is
last, so that it sees every request as the client sent it."""


def build_components(settings: Settings, notes: list[str]) -> tuple[Component, ...]:
    """Returns the enabled components, and adds warnings to `notes`. Raises UsageError."""
    return tuple(filter(None, (configure(settings, notes) for configure in _CONFIGURE)))
