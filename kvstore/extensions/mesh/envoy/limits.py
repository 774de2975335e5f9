"""Limits and timeouts for xDS resources."""

from __future__ import annotations

from typing import Final

BASIS_CACHE_SIZE: Final = 16_384
"""Number of distinct dependency sets to cache."""
BASIS_CACHE_NAMES_MAX: Final = 16
"""Dependency sets with more names are not cached."""
CHAIN_CACHE_SIZE: Final = 4_096
"""Number of sidecar filter chains to cache, at about 1 KB each."""
ENDPOINT_CACHE_SIZE: Final = 65_536
"""Number of serialized endpoints to cache, at about 200 bytes each."""
UNLIMITED: Final = 2**32 - 1
"""Envoy's largest value, for fields whose default would impose a limit."""
HEADERS_KIB_MAX: Final = 1_024
"""Request header size limit of sidecars, large enough for anything that a gateway accepts."""
TRUSTED_HOPS_MAX: Final = 100
CONNECT_TIMEOUT_MS: Final = 10_000
"""Connect timeout for the local application and for hosts outside the mesh."""
EARLY_BYTES: Final = 65_536
"""Data buffered from a client while the upstream connection is being established."""
PLAINTEXT_DETECTION_MS: Final = 3_000
"""Time after which a client that has sent nothing is assumed to use plaintext."""
