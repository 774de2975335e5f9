"""Builds the status report in a gateway's metadata (`kvstore.extensions.mesh.gateway_reports`)."""

from __future__ import annotations

import logging
import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from kvstore.extensions.mesh.agent.envoy.admin import Admin, AdminError
from kvstore.extensions.mesh.agent.gateway.limits import REPORT_BYTES_MAX, REPORT_ERROR_CHARS_MAX
from kvstore.extensions.mesh.gateway_reports import REPORT_KEY, GatewayReport, port_key
from kvstore.model.limits import METADATA_BYTES_MAX

__all__ = ("PortErrors", "with_report")

_LOG = logging.getLogger(__name__)
_LISTENER: Final = re.compile(r"edge\|(udp\|)?([0-9]+)(\|.*)?")


class PortErrors:
    """The ports whose listeners Envoy has rejected, for example because the port is in use."""

    def __init__(self, admin: Admin) -> None:
        self._admin = admin
        self._errors: dict[str, str] = {}

    async def poll(self) -> dict[str, str]:
        """Returns the errors by `port_key`.

        Envoy discards an error when any other listener changes, so an error is retained until its
        own listener is active.
        """
        try:
            self._errors |= await self._admin.listener_errors()
        except AdminError as error:
            _LOG.debug("%s", error)
        self._errors = {name: error for name, error in self._errors.items() if error}
        return {
            port_key(int(match[2]), udp=bool(match[1])): error
            for name, error in self._errors.items()
            if (match := _LISTENER.fullmatch(name))
        }


def with_report(
    metadata: Mapping[str, str], complete: GatewayReport, in_use: GatewayReport
) -> dict[str, str]:
    """Returns the metadata with as much of the report as the size limits allow: all credentials,
    those in use, or some of their errors."""
    others = {name: value for name, value in metadata.items() if name != REPORT_KEY}
    used = len("".join((REPORT_KEY, *others, *others.values())).encode())
    capacity = min(REPORT_BYTES_MAX, METADATA_BYTES_MAX - used)
    candidates = [_shortened(complete), _shortened(in_use)]
    candidates += [_shortened(in_use, errors_max) for errors_max in (16, 4, 1, 0)]
    for report in candidates:
        if len(text := report.encode()) <= capacity:
            return {**others, REPORT_KEY: text}
    return others


def _shortened(report: GatewayReport, errors_max: int | None = None) -> GatewayReport:
    def shorten(table: Mapping[str, str]) -> dict[str, str]:
        entries = sorted(each for each in table.items() if each[1] or errors_max is None)
        return {name: error[:REPORT_ERROR_CHARS_MAX] for name, error in entries[:errors_max]}

    return replace(
        report,
        certificates=shorten(report.certificates),
        cas=shorten(report.cas),
        files=shorten(report.files),
        ports=shorten(report.ports),
    )
