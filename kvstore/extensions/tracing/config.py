"""Validates the tracing flags. The tracing code itself is imported only if tracing is enabled."""

from __future__ import annotations

import os
import re
from contextlib import AbstractAsyncContextManager
from importlib.util import find_spec
from typing import Final

from kvstore.api.context import Component, ExtensionContext
from kvstore.base.extras import missing_extra
from kvstore.extensions.tracing.flags import MILLION, TracingConfig
from kvstore.server.settings import Settings, reject_if

_ENABLE: Final = "enable-distributed-tracing"
_PREFIX: Final = "distributed-tracing-"
_ADDRESS: Final = re.compile(r"(?:[\w.-]+|\[[0-9A-Fa-f:.]+\]):([0-9]{1,5})", re.ASCII)
_UNUSED_VARIABLES: Final = ("OTEL_EXPORTER_OTLP_", "OTEL_TRACES_", "OTEL_BSP_", "OTEL_SERVICE_NAME")


def configure_tracing(settings: Settings, notes: list[str]) -> Component | None:
    """Returns the tracing component, or None if tracing is disabled. Raises UsageError."""
    if not settings.flag(_ENABLE):
        notes += [
            f"{origin} has no effect without --{_ENABLE}"
            for name, origin in settings.explicit.items()
            if name.startswith(_PREFIX)
        ]
        return None
    config = TracingConfig(
        settings.text(_PREFIX + "address"),
        settings.text(_PREFIX + "service-name"),
        settings.text(_PREFIX + "instance-id"),
        settings.int(_PREFIX + "sampling-rate"),
    )
    address = _ADDRESS.fullmatch(config.address)
    reject_if(
        address is None or not 0 < int(address[1]) < 65536,
        f"{settings.origin(_PREFIX + 'address')}: invalid address {config.address!r}; use the "
        "host:port of an OTLP gRPC receiver, such as localhost:4317",
    )
    reject_if(
        not 0 <= config.rate_per_million <= MILLION,
        f"{settings.origin(_PREFIX + 'sampling-rate')}: invalid rate {config.rate_per_million}; "
        f"use a number from 0 to {MILLION}",
    )
    reject_if(
        find_spec("opentelemetry") is None or find_spec("opentelemetry.sdk") is None,
        missing_extra(settings.origin(_ENABLE), "tracing"),
    )
    notes += [
        f"{name} has no effect: the --{_PREFIX}* flags configure tracing"
        for name in sorted(os.environ)
        if name.startswith(_UNUSED_VARIABLES)
    ]

    def start(context: ExtensionContext) -> AbstractAsyncContextManager[None]:
        from kvstore.extensions.tracing.component import tracing

        return tracing(config, context)

    return start
