"""Gateway-specific limits. Times are in seconds."""

from __future__ import annotations

from typing import Final

from kvstore.agent.limits import CLUSTER_RESPONSE_S

ADDRESSES_MAX: Final = 32
"""Maximum number of listen addresses."""
DRAIN_S: Final = 30.0
"""Default drain time on shutdown."""
DNS_S: Final = 5.0
"""How long clients may cache a gateway's DNS record."""
IDLE_S: Final = 1.0
"""Time without requests after which draining is complete, even if connections remain open."""
RESPONSE_S: Final = CLUSTER_RESPONSE_S
"""Time without a response from the cluster after which a warning is logged."""
CERTIFICATE_POLL_S: Final = 5.0
"""Polling interval for the certificate files."""
CREDENTIALS_SCAN_S: Final = 1.0
"""Interval between scans of the credentials, and between updates of the gateway's report."""
CREDENTIAL_FILE_BYTES_MAX: Final = 16 << 20
"""Maximum size of a certificate, key, CA bundle or revocation list."""
REPORT_BYTES_MAX: Final = 12 * 1024
"""Maximum size of the report in the gateway's metadata: several hundred credentials."""
REPORT_ERROR_CHARS_MAX: Final = 300
MEMBER_EJECTION_S: Final = 2.0
"""Base ejection time for an unreachable member."""
AUTHZ_REQUESTS_MAX: Final = 100_000
"""Maximum number of concurrent API key checks."""
SERVICES_CACHED: Final = 100_000
"""Size of the cache of services that have a dedicated port."""
TOKEN_REFRESH_S: Final = 1.0
"""Interval at which the gateway uses its token on all members to keep it valid."""
