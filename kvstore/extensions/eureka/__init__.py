"""Eureka's REST API (--listen-eureka), on top of the registry.

Start with the routes in `app`. `model` converts between Eureka's records and instances, and
`importer` reads an existing Eureka server.
"""

from kvstore.base.extension import Extension, LocalPort
from kvstore.extensions.eureka.flags import EUREKA_FLAGS

EXTENSION = Extension(
    __name__,
    flags={"Eureka API": EUREKA_FLAGS},
    listeners=("listen-eureka",),
    local_port=LocalPort("Eureka", 8761),
    component="component:configure_eureka",
    audit_rules="component:AUDIT_RULES",
    import_source="importer:EurekaSourceKind",
)
