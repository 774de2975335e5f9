"""Limits of Envoys and of the code that looks after them. Times are in seconds."""

from __future__ import annotations

from typing import Final

from kvstore.mesh.limits import TELL_S

__all__ = (
    "ADMIN_S",
    "ALIVE_S",
    "CONNECTIONS_MAX",
    "CONNECT_S",
    "DENIED_S",
    "DRAIN_GATEWAY_S",
    "DRAIN_S",
    "ENDS_MAX",
    "END_S",
    "GUARD_RETRY_S",
    "GUARD_TIMEOUT_S",
    "HANGS_S",
    "HEAP_BYTES_MAX",
    "IDENTITY_AGAIN_S",
    "LAST_ANSWERS_S",
    "LATE_S",
    "LEAVING_S",
    "LINE_BYTES_MAX",
    "LOG_FILE_LOOK_S",
    "LOG_FLUSH_S",
    "LOOK_S",
    "NAMED_MAX",
    "PATIENCE_S",
    "QUIET_LOOK_S",
    "QUIET_S",
    "READY_LOOK_S",
    "RECONNECT_MAX_S",
    "REPEATED_S",
    "REPEATS_KEPT",
    "REPORTS_MAX",
    "REPORTS_S",
    "RESTART_MAX_S",
    "RESTART_MIN_S",
    "STABLE_S",
    "START_LOOK_S",
    "TELL_S",
    "TOKEN_S",
    "WORKERS",
)

WORKERS: Final = 2
"""So many threads of Envoy serve connections, unless a flag says another number. So with the next
two."""
CONNECTIONS_MAX: Final = 20_000
"""An Envoy may have so many callers at once."""
HEAP_BYTES_MAX: Final = 1024**3
"""Near this size, Envoy gives memory back, then answers new requests with 503."""
CONNECT_S: Final = 2.0
"""How long a connection to a member may take. Then Envoy tries another one."""
ALIVE_S: Final = 30.0
"""How often Envoy asks a quiet member whether it is still there."""
HANGS_S: Final = 10
"""Envoy counts a thread as hanging that has not moved for so long."""
RECONNECT_MAX_S: Final = 5.0
"""The longest pause between two tries of Envoy to reach a member."""

ADMIN_S: Final = 2.0
"""How long Envoy's administration may take for an answer."""
LATE_S: Final = 15.0
"""An Envoy that has not answered for so long is DOWN."""
READY_LOOK_S: Final = 0.05
"""How often Envoy is asked while it starts."""
PATIENCE_S: Final = 10.0
"""After so long the log says what is missing, or the agent ends if waiting does not help."""
START_LOOK_S: Final = 0.2
LOOK_S: Final = 5.0
"""The longest pause between two looks at an Envoy."""
TOKEN_S: Final = 5.0
"""An Envoy that has had no connection to a member for so long gets a new token."""

RESTART_MIN_S: Final = 0.1
RESTART_MAX_S: Final = 5.0
"""The longest pause before an Envoy that has ended is started again. Each pause is twice as long as
the last."""
ENDS_MAX: Final = 3
"""An Envoy that ends so often before it is ready never will be."""
STABLE_S: Final = 30.0
"""An Envoy that has run for so long counts as healthy, and the next pause is short again."""
END_S: Final = 5.0
"""How long Envoy may take from SIGTERM to SIGKILL."""

IDENTITY_AGAIN_S: Final = 30.0
"""How often a service asks again for a certificate that was refused at the start."""
LEAVING_S: Final = 600.0
"""How long an Envoy that was replaced may keep its last connections."""

LAST_ANSWERS_S: Final = 1.0
"""How long Envoy has for the last answers of a program that has ended."""
QUIET_LOOK_S: Final = 0.05
QUIET_S: Final = 0.1
"""Nobody sends any more if there was no request for so long."""

LOG_FLUSH_S: Final = 1.0
"""How long a request may take to get into an access log."""
LOG_FILE_LOOK_S: Final = 1.0
"""How often an access log is checked, in case its file was put aside."""
LINE_BYTES_MAX: Final = 64 * 1024
"""The length of a line of Envoy's log."""
REPEATED_S: Final = 60.0
"""The log repeats a line only after so long."""
REPEATS_KEPT: Final = 256
"""How many different lines are remembered for that."""

REPORTS_MAX: Final = 20_000
"""So many connections and streams that last are judged at a time."""
NAMED_MAX: Final = 5
"""The log names so many callers whose connections were ended together."""
REPORTS_S: Final = 0.5
"""How long reports about them are gathered."""
DENIED_S: Final = 5.0
"""How long an Envoy may keep its connections that was replaced to end those of denied callers."""
DRAIN_S: Final = 86_400
"""How long connections may go on that were made before a listener of a sidecar changed."""
DRAIN_GATEWAY_S: Final = 600
"""The same at a gateway. A client that has to show a certificate by now may be among them."""
GUARD_TIMEOUT_S: Final = 10.0
"""How long a new sidecar waits for a transparent agent to block its ports before it warns."""
GUARD_RETRY_S: Final = 0.2
"""The delay before it reconnects to such an agent that has closed the connection."""
