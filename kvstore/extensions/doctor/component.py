"""Registers the Diagnostics service, and passes it the server flags without secrets."""

from __future__ import annotations

from typing import Final

from kvstore.api.context import Component, ExtensionContext
from kvstore.base.extension import installed, prefix_flags
from kvstore.extensions.doctor.redaction import without_credentials
from kvstore.extensions.doctor.service import DiagnosticsService
from kvstore.server.settings import Settings

_PUBLIC_TEXT: Final = frozenset(
    {
        *("name", "datacenter", "metrics", "log-level", "feature-gates", "initial-cluster-state"),
        *("auto-compaction-mode", "auto-compaction-retention"),
        *("tls-min-version", "tls-max-version", "cipher-suites"),
        *("listen-client-urls", "listen-client-http-urls", "listen-metrics-urls"),
        *("listen-peer-urls", "listen-dns", "allow-plaintext"),
        *("advertise-client-urls", "initial-advertise-peer-urls"),
        *(name for each in installed() for name in each.listeners),
        *prefix_flags(),
    }
)
"""The text flags whose values are reported. Any other, including a future one, is redacted."""


def redacted_flags(settings: Settings) -> dict[str, str]:
    """Returns the flags that have a value, as text."""
    flags = {}
    for name, value in settings.values.items():
        if not isinstance(value, str | tuple):
            flags[name] = str(value).lower()
        elif value and name in _PUBLIC_TEXT:
            items = (value,) if isinstance(value, str) else value
            flags[name] = ",".join(map(without_credentials, items))
        elif value and name in settings.explicit:
            flags[name] = "<redacted>"
    return flags


def configure(settings: Settings, _notes: list[str]) -> Component:
    """Returns the component, which is always enabled."""

    def component(context: ExtensionContext) -> None:
        context.serve.rpcs(DiagnosticsService(context, redacted_flags(settings)))

    return component
