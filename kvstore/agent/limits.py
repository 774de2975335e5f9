"""The agent's defaults and limits. Times are in seconds."""

from __future__ import annotations

from typing import Final

ENVOY_THREADS: Final = 2
ENVOY_CONNECTIONS: Final = 20_000
ENVOY_HEAP_BYTES: Final = 1024**3
"""The defaults of `EnvoyConfig`."""
DEFAULT_TTL_S: Final = 10
DEFAULT_GRACE_S: Final = 30
DEFAULT_DRAIN_S: Final = 5.0
DEFAULT_STOP_TIMEOUT_S: Final = 30.0
"""Default time between the stop signal and SIGKILL."""
ACK_WAIT_MAX_S: Final = 60.0
"""The servers' upper limit for waiting on acknowledgments."""
DEREGISTER_S: Final = 2.0
"""Timeout for deregistration, in addition to the drain time. After that, the instance is left to
expire."""
KILL_WAIT_S: Final = 10.0
"""Time allowed for a process to exit after SIGKILL. Only a process stuck in the kernel takes
longer."""
RESTART_MIN_S: Final = 0.1
RESTART_MAX_S: Final = 5.0
"""Maximum delay of the exponential backoff for restarting a process."""
STABLE_S: Final = 30.0
"""Uptime after which the restart backoff is reset."""

HEARTBEATS_PER_TTL: Final = 3
JITTER: Final = 0.1
CALL_MIN_S: Final = 1.0
CALL_MAX_S: Final = 5.0
"""The request timeout is a third of the TTL, clamped to this range."""
CLUSTER_RESPONSE_S: Final = 2.0
"""Time without a response from any member after which the cluster is logged as unreachable."""
ID_LOOKUP_S: Final = 1.0
"""The timeout for looking up earlier registrations of a derived ID, which delays the start."""
ID_NUMBER_MAX: Final = 256
"""Highest numeric suffix tried when a derived ID is in use on this host."""
BACKOFF_MIN_S: Final = 0.1
BACKOFF_MAX_S: Final = 2.0
"""Maximum delay of the exponential backoff while the cluster is unreachable."""
REJECTED_RETRY_S: Final = 10.0
"""Retry delay when a previously accepted registration is rejected."""

IDENTITY_POLL_S: Final = 300.0
"""Polling interval for CA changes and certificate renewal."""
IDENTITY_JITTER: Final = 0.2
"""Maximum fraction by which renewals and delays are shortened, so that agents started together
spread out."""
IDENTITY_CALL_S: Final = 10.0
IDENTITY_BACKOFF_MAX_S: Final = 60.0
"""Maximum backoff between certificate renewal attempts."""

CHECK_INTERVAL_MIN_S: Final = 0.1
STARTING_REPORT_S: Final = 5.0
"""Time after which an instance that is still STARTING reports its check results."""
STARTING_REPORT_MAX_S: Final = 60.0
"""Maximum interval between such reports. The interval doubles each time."""
SERVICES_MAX: Final = 256
FILE_BYTES_MAX: Final = 1024**2
