"""The Eureka API as a component of the server, and what the audit log records about it."""

from __future__ import annotations

from typing import Final

from kvstore.base.audit_events import INSTANCE_FIELDS, AuditRules
from kvstore.server.component import Component, ComponentContext
from kvstore.server.http import serving_api
from kvstore.server.settings import Settings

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

    def component(context: ComponentContext) -> None:
        api = serving_api(context, "eureka", "kvstore.extensions.eureka.app")
        context.while_serving.append(api)

    return component if settings.list("listen-eureka") else None
