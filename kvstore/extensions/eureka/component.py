"""The Eureka API as a component of the server, and what the audit log records about it."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from kvstore.api.context import Component, ExtensionContext
from kvstore.base.async_import import load
from kvstore.base.audit_events import INSTANCE_FIELDS, AuditRules
from kvstore.server.settings import Settings

if TYPE_CHECKING:
    from kvstore.frontends.http.application import Application

AUDIT_RULES: Final = AuditRules(
    routes={
        "POST /eureka(/v2)?/apps/[^/]+/?": INSTANCE_FIELDS,
        "PUT /eureka/.*/status/?": "override=?value",
        "DELETE /eureka/.*/status/?": "reported=?value",
        "PUT /eureka/.*/metadata/?": "metadata[]=?",
    }
)


def configure_eureka(settings: Settings, _notes: list[str]) -> Component | None:
    """Returns the component, or None without a listener."""
    return _component if settings.list("listen-eureka") else None


def _component(context: ExtensionContext) -> None:
    context.serve.http_api("eureka", partial(_open_application, context))


async def _open_application(context: ExtensionContext) -> Application:
    await load("kvstore.extensions.eureka.app")
    from kvstore.extensions.eureka.app import make_app

    return make_app(context)
