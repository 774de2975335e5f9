"""The flag of the Eureka API."""

from __future__ import annotations

from kvstore.base.flag import Flag, FlagType, implemented

EUREKA_FLAGS: tuple[Flag, ...] = (
    implemented(
        "listen-eureka",
        FlagType.LIST,
        "",
        "Addresses on which to serve the Eureka REST API, such as 127.0.0.1:8761 or "
        "https://127.0.0.1:8762.",
        is_extension=True,
    ),
)
