"""The web UI as a component of the server, and what the audit log records about it."""

from __future__ import annotations

from functools import partial
from typing import Final

from kvstore.api.additions import Routes
from kvstore.api.context import Component, ExtensionContext
from kvstore.base.async_import import load
from kvstore.base.audit_events import INSTANCE_FIELDS, AuditRules
from kvstore.server.settings import Settings

AUDIT_RULES: Final = AuditRules(
    routes={
        "POST /api/v1/services/.*/instances": f"{INSTANCE_FIELDS} persistent=lasting",
        "POST /api/v1/services/.*/status": "override=status reported=reported",
    }
)


def configure_ui(_settings: Settings, _notes: list[str]) -> Component:
    """Returns the component, which is always enabled."""
    return _component


def _component(context: ExtensionContext) -> None:
    context.serve.http_routes(partial(_open_routes, context))


async def _open_routes(context: ExtensionContext) -> Routes:
    await load("kvstore.extensions.ui.mount")
    from kvstore.extensions.ui.mount import WebUiMount

    return WebUiMount(context)
