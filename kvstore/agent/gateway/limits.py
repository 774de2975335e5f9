"""Limits of gateways, besides those of every Envoy. Times are in seconds."""

from __future__ import annotations

from typing import Final

from kvstore.agent.limits import CLUSTER_ANSWER_S

__all__ = (
    "ADDRESSES_MAX",
    "ANSWER_S",
    "CERTIFICATE_LOOK_S",
    "CREDENTIALS_SCAN_S",
    "CREDENTIAL_FILE_BYTES_MAX",
    "DNS_S",
    "DRAIN_S",
    "MEMBER_AWAY_S",
    "QUESTIONS_MAX",
    "QUIET_S",
    "REPORT_BYTES_MAX",
    "REPORT_ERROR_CHARS_MAX",
    "SERVICES_KEPT",
    "TOKEN_LOOK_S",
)

ADDRESSES_MAX: Final = 32
"""At how many addresses a gateway may listen."""
DRAIN_S: Final = 30.0
"""How long a gateway that ends waits for its callers."""
DNS_S: Final = 5.0
"""How long callers may remember an answer of DNS that names a gateway."""
QUIET_S: Final = 1.0
"""Callers who have sent no request for so long do not count, even if they are still connected."""
ANSWER_S: Final = CLUSTER_ANSWER_S
"""After so long without an answer of the cluster, the log says so, as with every agent."""
CERTIFICATE_LOOK_S: Final = 5.0
"""How often the files of a certificate are compared."""
CREDENTIALS_SCAN_S: Final = 1.0
"""Interval between scans of the credentials, and between updates of the gateway's report."""
CREDENTIAL_FILE_BYTES_MAX: Final = 16 << 20
"""Maximum size of a certificate, key, CA bundle or revocation list."""
REPORT_BYTES_MAX: Final = 12 * 1024
"""Maximum size of the report in the gateway's metadata: several hundred credentials."""
REPORT_ERROR_CHARS_MAX: Final = 300
MEMBER_AWAY_S: Final = 2.0
"""How long a member that could not be reached is left out."""
QUESTIONS_MAX: Final = 100_000
"""How many calls may wait at once for an answer whether they may pass."""
SERVICES_KEPT: Final = 100_000
"""How many services with a port of their own are remembered."""
TOKEN_LOOK_S: Final = 1.0
"""How often the token of a gateway is shown to all members."""
