"""Turns the extensions' flags into the components that run in a member."""

from __future__ import annotations

from collections.abc import Callable

from kvstore.api.context import Component
from kvstore.base.extension import installed
from kvstore.server.settings import Settings

Configure = Callable[[Settings, list[str]], Component | None]
"""Validates an extension's flags and returns its component, or None if it is disabled. Adds
warnings to the list. Raises UsageError."""


def build_components(settings: Settings, notes: list[str]) -> tuple[Component, ...]:
    """Returns the enabled components in startup order. Raises UsageError."""
    components = []
    for extension in installed():
        flags = {flag.name for group in extension.flags.values() for flag in group}
        if extension.component and (extension.always_on or flags & settings.explicit.keys()):
            configure: Configure = extension.load(extension.component)
            components.append(configure(settings, notes))
    return tuple(filter(None, components))
