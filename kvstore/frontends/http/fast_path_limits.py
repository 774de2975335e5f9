"""Limits of the HTTP fast path. Exceeding one never fails a request: aiohttp serves it instead."""

from __future__ import annotations

from typing import Final

HEAD_BYTES_MAX: Final = 8000
HEADERS_MAX: Final = 64
"""Maximum size of a request line with its headers. Both are below aiohttp's limits."""
HEADS_MAX: Final = 16_384
"""Parsed request heads kept per server. Each takes about 300 bytes, whatever its length."""
PIPELINED_MAX: Final = 16
"""Responses written per read from a connection, so that one client cannot block the event loop."""
WRITE_BODY_BYTES_MAX: Final = 16 * 1024
"""Maximum body of a PUT. It is below all the sizes at which `bodies` applies a limit."""

REPLAYS_BYTES_MAX: Final = 64 * 1024 * 1024
"""Total size of one server's recorded responses. Bodies are shared with the front end's cache."""
REPLAY_BYTES_MAX: Final = 8 * 1024 * 1024
"""Maximum size of one recorded response."""
REPLAY_OVERHEAD_BYTES: Final = 2048
"""Approximate size of a recorded response's key and checks, without parts of the request."""
PARSED_TARGET_FACTOR: Final = 40
"""Maximum memory per byte of a parsed request target. `?aa&ab&…` comes close to it."""
SWEEP_S: Final = 60.0
"""A recorded response is dropped if it is not used between two sweeps."""
JOINED_BYTES_MAX: Final = 64 * 1024
"""Smaller bodies are copied behind their headers, which saves a system call."""

ANNOUNCE_ITERATIONS: Final = 4
"""Event loop iterations that a handler gets to announce a shared wait. It starts in the second."""
