"""Distributed tracing: OpenTelemetry spans for sampled client requests.

`component` wraps the member's RPCs and HTTP handlers, and `exporter` builds and sends the spans in
a thread. `kvstore.store.member.stages` records where a request spends its time.
"""

from kvstore.base.extension import Extension
from kvstore.extensions.tracing.flags import TRACING_FLAGS

EXTENSION = Extension(
    __name__,
    flags={"Distributed tracing": TRACING_FLAGS},
    component="config:configure_tracing",
)
