"""Limits and timeouts for xDS resources."""

from __future__ import annotations

from typing import Final

AGENT_KEYS_MS: Final = 60_000
"""How long Envoy caches an issuer's keys from its agent."""
AGENT_RETRY_MS: Final = 5_000
"""Retry interval while the keys are unavailable. Each request with such a token also triggers a
fetch."""
AGENT_MS: Final = 1_000
"""Added to the issuer's timeout to get Envoy's timeout for the agent."""
BASIS_CACHE_SIZE: Final = 16_384
"""Number of distinct dependency sets to cache."""
BASIS_CACHE_NAMES_MAX: Final = 16
"""Dependency sets with more names are not cached."""
CHAIN_CACHE_SIZE: Final = 4_096
"""Number of sidecar filter chains to cache, at about 1 KB each."""
CALLS_MAX: Final = 1_024
"""Maximum number of upstream hosts per sidecar."""
INBOUND_MAX: Final = 32
"""Maximum number of inbound ports per application."""
LABELS_MAX: Final = 1_024
"""Maximum number of labels (tags and metadata) per proxy."""
ENDPOINT_CACHE_SIZE: Final = 65_536
"""Number of serialized endpoints to cache, at about 200 bytes each."""
UNLIMITED: Final = 2**32 - 1
"""Envoy's largest value, for fields whose default would impose a limit."""
DRAIN_TIMEOUT_MS: Final = 300_000
"""How long the client of a draining HTTP connection has to close it. After that, Envoy discards the
buffered end of a response as soon as the client stops reading for a second."""
ON_DEMAND_MS: Final = 5_000
"""How long the first request to a service waits for its cluster."""
HEADERS_KIB: Final = 60
"""Default request header size limit of a gateway."""
HEADERS_KIB_MAX: Final = 1_024
"""Request header size limit of sidecars, large enough for anything that a gateway accepts."""
TRUSTED_HOPS_MAX: Final = 100
CONNECT_TIMEOUT_MS: Final = 10_000
"""Connect timeout for the local application and for hosts outside the mesh."""
EARLY_BYTES: Final = 65_536
"""Data buffered from a client while the upstream connection is being established."""
RETRY_BUFFER_BYTES: Final = 16_384
"""Request size up to which an inbound sidecar buffers a request so that it can retry it."""
PLAINTEXT_DETECTION_MS: Final = 3_000
"""Time after which a client that has sent nothing is assumed to use plaintext."""
DETECTION_MS: Final = 3_600_000
"""Protocol detection waits this long for a client's first bytes: Envoy's HTTP idle timeout."""
GREETING_MS: Final = 250
"""The same on the port of a protocol in which the server speaks first."""
HANDSHAKE_MS: Final = 15_000
"""The same on a listener that accepts mutual TLS: Envoy's default for the TLS inspector."""
DNS_REFRESH_MS: Final = 60_000
"""Maximum DNS refresh interval. Shorter record TTLs are respected."""

GATEWAY_ADDRESSES_MAX: Final = 32
"""Maximum number of `--listen` addresses per gateway."""
GATEWAY_HOST_CACHE_SIZE: Final = 65_536
"""Number of serialized gateway virtual hosts to cache, at about 500 bytes each."""
SERVICES_IN_A_STEP: Final = 10
"""Number of built-in virtual hosts to build before yielding. An uncached one takes 0.1 ms."""
SORTED_IN_A_STEP: Final = 500
"""Number of service names to sort before yielding."""
GATEWAY_HEADERS_MS: Final = 60_000
"""Timeout for receiving a request's headers."""
GATEWAY_IDLE_MS: Final = 3_600_000
"""Idle timeout of a request or response."""
AHEAD_BUSY_CALLS: Final = 10
AHEAD_BUSY_MS: Final = 100
"""A key is busy if one worker thread gets this many requests with it in this interval."""
AHEAD_MS: Final = 250
"""Lifetime of a pre-authorization for a busy key."""
AHEAD_REPORT_BATCH: Final = 4
"""Number of pre-authorized requests after which they are reported without waiting for a
response."""
AHEAD_KEYS_MAX: Final = 5_000
"""Number of keys, valid or not, that a worker thread tracks."""
KEY_CHECK_TIMEOUT_MS: Final = 4_000
"""Timeout of an API key check. It allows for a leader election."""
KEY_TRY_MS: Final = 1_000
"""Timeout of one attempt, after which another member is tried."""
KEY_TRIES: Final = 6
"""Includes attempts that fail immediately because a member is unreachable."""
MAINTENANCE_S: Final = 60
"""The `Retry-After` value for a service under maintenance."""
KEY_BACKOFF_MS: Final = 1
"""Initial backoff before trying another member. It grows exponentially."""
