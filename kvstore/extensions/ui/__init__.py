"""The web UI and its HTTP API, `/api/v1/`, on each member's own HTTP port.

One table in `routes` defines the API and its OpenAPI description. The pages in `static` have no
build step or libraries. Only `component` and `mount` are imported before the first request.
"""

from kvstore.base.extension import Extension

EXTENSION = Extension(
    __name__,
    component="component:configure_ui",
    always_on=True,
    audit_rules="component:AUDIT_RULES",
)
