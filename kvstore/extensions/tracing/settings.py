"""The tracing settings."""

from __future__ import annotations

from typing import Final, NamedTuple

MILLION: Final = 1_000_000


class TracingConfig(NamedTuple):
    """The values of the `--distributed-tracing-*` flags."""

    address: str
    service_name: str
    instance_id: str
    rate_per_million: int
