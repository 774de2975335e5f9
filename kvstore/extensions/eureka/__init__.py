"""Eureka's REST API (--listen-eureka), on top of the registry.

Start with the routes in `app`. `model` converts between Eureka's records and instances, and
`importer` reads an existing Eureka server.
"""

from __future__ import annotations

from kvstore.base.extension import Extension, LocalPort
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


EXTENSION = Extension(
    __name__,
    flags={"Eureka API": EUREKA_FLAGS},
    listeners=("listen-eureka",),
    local_port=LocalPort("Eureka", 8761),
    component="component:configure_eureka",
    health_fields=("lastDirtyTimestamp",),
    self_preservation=True,
    audit_rules="component:AUDIT_RULES",
    import_source="importer:EurekaSourceKind",
)
