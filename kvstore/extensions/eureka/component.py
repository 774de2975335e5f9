"""The Eureka API as a component of the server."""

from __future__ import annotations

from kvstore.server.component import Component, ComponentContext
from kvstore.server.http import serving_api
from kvstore.server.settings import Settings


def configure_eureka(settings: Settings, _notes: list[str]) -> Component | None:
    """Returns the component, or None without a listener."""

    def component(context: ComponentContext) -> None:
        api = serving_api(context, "eureka", "kvstore.extensions.eureka.app")
        context.while_serving.append(api)

    return component if settings.list("listen-eureka") else None
