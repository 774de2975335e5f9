"""The limits of what proxies are sent, with their units."""

from __future__ import annotations

from typing import Final

__all__ = (
    "AGENT_AGAIN_MS",
    "AGENT_KEYS_MS",
    "AGENT_MS",
    "AHEAD_BUSY_CALLS",
    "AHEAD_BUSY_MS",
    "AHEAD_KEYS_MAX",
    "AHEAD_MS",
    "AHEAD_TOLD",
    "BASES_KEPT",
    "BASIS_KEPT_NAMES",
    "CALLS_MAX",
    "CHAINS_KEPT",
    "CONNECT_TIMEOUT_MS",
    "DETECTION_MS",
    "DNS_REFRESH_MS",
    "EARLY_BYTES",
    "ENDPOINTS_KEPT",
    "GATEWAY_ADDRESSES_MAX",
    "GATEWAY_HEADERS_MS",
    "GATEWAY_HOSTS_KEPT",
    "GATEWAY_IDLE_MS",
    "GREETING_MS",
    "HANDSHAKE_MS",
    "HEADERS_KIB",
    "HEADERS_KIB_MAX",
    "INBOUND_MAX",
    "LABELS_MAX",
    "KEPT_BYTES",
    "KEY_ANSWER_MS",
    "KEY_PAUSE_MS",
    "KEY_TRIES",
    "KEY_TRY_MS",
    "MAINTENANCE_S",
    "ON_DEMAND_MS",
    "SERVICES_IN_A_STEP",
    "SILENT_MS",
    "SORTED_IN_A_STEP",
    "TRUSTED_HOPS_MAX",
    "UNLIMITED",
)

AGENT_KEYS_MS: Final = 60_000
"""An Envoy asks its agent so often whether the keys of an issuer have changed."""
AGENT_AGAIN_MS: Final = 5_000
"""The same while the keys are not known. Besides, each request with such a token asks."""
AGENT_MS: Final = 1_000
"""The agent has so much more time than the issuer that it asks."""
BASES_KEPT: Final = 16_384
"""So many different combinations of services that resources depend on are remembered."""
BASIS_KEPT_NAMES: Final = 16
"""A combination with more names than this is not remembered."""
CHAINS_KEPT: Final = 4_096
"""So many filter chains of sidecars are remembered, with about 1 KB each."""
CALLS_MAX: Final = 1_024
"""For so many hosts one sidecar listens."""
INBOUND_MAX: Final = 32
"""One program has at most so many ports."""
LABELS_MAX: Final = 1_024
"""One proxy has at most so many labels: tags and metadata."""
ENDPOINTS_KEPT: Final = 65_536
"""So many encoded endpoints are remembered, with about 200 bytes each."""
UNLIMITED: Final = 2**32 - 1
"""Envoy's largest number, where leaving a field out would mean a limit of Envoy's own."""
ON_DEMAND_MS: Final = 5_000
"""The first request to a service waits so long for its cluster."""
HEADERS_KIB: Final = 60
"""The headers of a request to a gateway may be so large, unless it was started with another size.
"""
HEADERS_KIB_MAX: Final = 1_024
"""Sidecars take headers of this size, so that they refuse nothing that a gateway lets in."""
TRUSTED_HOPS_MAX: Final = 100
CONNECT_TIMEOUT_MS: Final = 10_000
"""This applies to programs behind their sidecar, and to hosts that are not part of the mesh."""
EARLY_BYTES: Final = 65_536
"""A caller may send so much before its connection to the program is ready."""
KEPT_BYTES: Final = 16_384
"""A sidecar in front of a program keeps a request of this size until it is answered, so that it can
send it again."""
SILENT_MS: Final = 3_000
"""A caller that has sent nothing for so long is assumed not to encrypt."""
DETECTION_MS: Final = 3_600_000
"""Protocol detection waits this long for a client's first bytes: Envoy's HTTP idle timeout."""
GREETING_MS: Final = 250
"""The same on the port of a protocol in which the server speaks first."""
HANDSHAKE_MS: Final = 15_000
"""The same on a listener that accepts mutual TLS: Envoy's default for the TLS inspector."""
DNS_REFRESH_MS: Final = 60_000
"""Names are looked up again after this time, or earlier if their records say so."""

GATEWAY_ADDRESSES_MAX: Final = 32
"""One gateway is started with at most so many addresses."""
GATEWAY_HOSTS_KEPT: Final = 65_536
"""So many encoded hosts of gateways are remembered, with about 500 bytes each."""
SERVICES_IN_A_STEP: Final = 10
"""So many fixed names are made before other work gets its turn. A new one takes 0.1 ms."""
SORTED_IN_A_STEP: Final = 500
"""So many names of services are sorted before other work gets its turn."""
GATEWAY_HEADERS_MS: Final = 60_000
"""A client may take so long to send the headers of a request."""
GATEWAY_IDLE_MS: Final = 3_600_000
"""A request or an answer is given up if nothing moves for so long."""
AHEAD_BUSY_CALLS: Final = 10
AHEAD_BUSY_MS: Final = 100
"""A key is busy if one thread of a gateway gets so many calls with it in this time."""
AHEAD_MS: Final = 250
"""The calls of a busy key may go ahead for so long after a question about it."""
AHEAD_TOLD: Final = 4
"""If services take long to answer, so many calls are reported to the member together."""
AHEAD_KEYS_MAX: Final = 5_000
"""A thread remembers so many keys, good or not."""
KEY_ANSWER_MS: Final = 4_000
"""A request waits so long for the members to say whether its key is good. If their leader has just
died, they need another one first."""
KEY_TRY_MS: Final = 1_000
"""After this time another member is asked."""
KEY_TRIES: Final = 6
"""This includes tries that fail at once because a member is away."""
MAINTENANCE_S: Final = 60
"""While a service is closed, clients are asked to come back after this time."""
KEY_PAUSE_MS: Final = 1
"""The pause before another member is asked, if one is away. It is up to twice as long each time."""
