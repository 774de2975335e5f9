"""The agent's defaults and limits. Times are in seconds."""

from __future__ import annotations

from typing import Final

__all__ = (
    "ACK_WAIT_MAX_S",
    "BEATS_PER_TTL",
    "CALL_MAX_S",
    "CALL_MIN_S",
    "CHECK_INTERVAL_MIN_S",
    "CLUSTER_ANSWER_S",
    "DEFAULT_DRAIN_S",
    "DEFAULT_GRACE_S",
    "DEFAULT_STOP_TIMEOUT_S",
    "DEFAULT_TTL_S",
    "DEREGISTER_S",
    "ENVOY_BYTES_MIN",
    "FILE_BYTES_MAX",
    "IDENTITY_CALL_S",
    "IDENTITY_JITTER",
    "IDENTITY_LOOK_S",
    "IDENTITY_PAUSE_MAX_S",
    "ID_LOOKUP_S",
    "ID_NUMBER_MAX",
    "JITTER",
    "KILL_WAIT_S",
    "PAUSE_MAX_S",
    "PAUSE_MIN_S",
    "REFUSED_PAUSE_S",
    "SERVICES_MAX",
    "STARTING_AGAIN_MAX_S",
    "STARTING_TOLD_S",
)

ENVOY_BYTES_MIN: Final = 64 * 1024**2
"""An Envoy with less memory would refuse everything."""
DEFAULT_TTL_S: Final = 10
DEFAULT_GRACE_S: Final = 30
DEFAULT_DRAIN_S: Final = 5.0
DEFAULT_STOP_TIMEOUT_S: Final = 30.0
"""How long a program may take to end after its signal, until SIGKILL."""
ACK_WAIT_MAX_S: Final = 60.0
"""How long servers wait for acknowledgements at most."""
DEREGISTER_S: Final = 2.0
"""How long deregistering may take besides the waiting. After that, the instance has to expire."""
KILL_WAIT_S: Final = 10.0
"""How long a program may take to be gone after SIGKILL. It takes longer only if the kernel is
stuck."""

BEATS_PER_TTL: Final = 3
JITTER: Final = 0.1
CALL_MIN_S: Final = 1.0
CALL_MAX_S: Final = 5.0
"""A call to the cluster may take a third of the TTL, between these limits."""
CLUSTER_ANSWER_S: Final = 2.0
"""After so long without an answer of any member, the log says that there is no cluster yet."""
ID_LOOKUP_S: Final = 1.0
"""The timeout for looking up earlier registrations of a derived ID, which delays the start."""
ID_NUMBER_MAX: Final = 256
"""The highest number that is appended to a derived ID that other agents on the host have."""
PAUSE_MIN_S: Final = 0.1
PAUSE_MAX_S: Final = 2.0
"""The longest pause before the next try if the cluster does not answer. Each pause is twice as long
as the last."""
REFUSED_PAUSE_S: Final = 10.0
"""The pause before the next try if a registration is refused that was accepted before."""

IDENTITY_LOOK_S: Final = 300.0
"""How often an agent asks which authorities count, and whether its certificate is due."""
IDENTITY_JITTER: Final = 0.2
"""The largest part by which certificates are renewed early, and other waits are shorter. So many
agents that began together do not all come back at once."""
IDENTITY_CALL_S: Final = 10.0
IDENTITY_PAUSE_MAX_S: Final = 60.0
"""The longest pause before the next try to renew a certificate."""

CHECK_INTERVAL_MIN_S: Final = 0.1
STARTING_TOLD_S: Final = 5.0
"""An instance whose checks have not all passed after so long says why."""
STARTING_AGAIN_MAX_S: Final = 60.0
"""The longest time until it says another reason. Each time is twice as long as the last."""
SERVICES_MAX: Final = 256
FILE_BYTES_MAX: Final = 1024**2
