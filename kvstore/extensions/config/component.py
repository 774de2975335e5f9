"""Registers the Config service."""

from __future__ import annotations

from kvstore.api.context import Component, ExtensionContext
from kvstore.base.extension import prefix_flags
from kvstore.extensions.config.service import ConfigService
from kvstore.model.key_copies import INTERNAL_PREFIX
from kvstore.server.settings import Settings


def configure(settings: Settings, _notes: list[str]) -> Component:
    """Returns the component, which is always enabled."""
    reserved = (INTERNAL_PREFIX, *(settings.text(flag).encode() for flag in prefix_flags()))

    def component(context: ExtensionContext) -> None:
        context.serve.rpcs(ConfigService(context, reserved))

    return component
