"""The web UI and its HTTP API, `/api/v1/`, on each member's own HTTP port.

One table in `routes` defines the API and its OpenAPI description. The pages in `static` have no
build step or libraries. Only `mount` is imported before the first request.
"""

from kvstore.base.extension import Extension

EXTENSION = Extension(
    __name__,
    requires=("backups",),
    routes="mount:WebUiMount",
    audit_rules="mount:AUDIT_RULES",
)
