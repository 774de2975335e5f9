"""Caches the JWKS that one instance's Envoy requests.

Envoy requests keys over a Unix socket and is served from memory. Each issuer is refreshed in the
background until Envoy stops requesting it. Issuers are independent: if one's keys are unavailable,
only its tokens are rejected.
"""

from __future__ import annotations

import asyncio
import logging
import random
import re
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

from kvstore.base.async_import import load
from kvstore.base.backoff import Backoff
from kvstore.extensions.mesh.agent.jwks.server import serve_keys
from kvstore.extensions.mesh.issuers import KeyRequest, format_key_status
from kvstore.extensions.mesh.key_sets import NO_KEYS
from kvstore.model.checks.probes import one_line

ISSUERS_MAX: Final = 256
"""Maximum number of issuers per Envoy."""
REFRESH_S: Final = 300.0
"""Refresh interval, which picks up key rotations."""
RETRY_MIN_S: Final = 1.0
RETRY_MAX_S: Final = 60.0
"""Maximum delay of the exponential backoff after failed fetches."""
STALE_KEYS_S: Final = 86_400.0
"""How long cached keys stay valid while their issuer is unavailable."""
IDLE_EVICTION_S: Final = 300.0
"""Time without a request from Envoy after which an issuer is evicted."""

_LOG = logging.getLogger(__name__)


def _without_query(text: str) -> str:
    """Strips URL queries, which may contain secrets, from text for logs and reports."""
    return re.sub(r"\?\S+", "", text)


class _Issuer:
    """The cached state of one issuer."""

    def __init__(self, url: str, is_key_set: bool) -> None:
        self.url = url
        self.is_key_set = is_key_set
        self.name = _without_query(url)
        self.keys = b""
        """Empty if the keys are unavailable."""
        self.is_revoked = False
        """Whether Envoy may have cached keys that are no longer valid. An error response would
        leave them in use, so Envoy is sent a replacement set."""
        self.fetched_at = 0.0
        self.problem = ""
        """Error from the last fetch, or an empty string if it succeeded."""
        self.timeout_s = 0.0
        self.requested_at = 0.0
        """Time of Envoy's last request."""
        self.tried = asyncio.Event()
        """Set after the first fetch attempt."""


class JwksCache:
    """The JWKS cache and server for one instance."""

    def __init__(self, service: str, path: Path) -> None:
        """`path` is the Unix socket to serve on."""
        self._service = service
        self._path = path
        self._issuers: dict[tuple[str, bool], _Issuer] = {}
        self._on_change: Callable[[str], None] | None = None

    def report(self, on_change: Callable[[str], None]) -> None:
        """Sets the callback for status changes, which are in the format that
        `kvstore.extensions.mesh.issuers.parse_key_status` parses."""
        self._on_change = on_change
        if any(each.tried.is_set() for each in self._issuers.values()):
            self._changed()

    def _changed(self) -> None:
        if self._on_change:
            tried = (each for each in self._issuers.values() if each.tried.is_set())
            self._on_change(
                format_key_status({it.name: "" if it.keys else it.problem for it in tried})
            )

    async def serve(self) -> None:
        """Serves Envoy until canceled."""
        async with asyncio.TaskGroup() as tasks:
            await serve_keys(self._path, partial(self._keys, tasks))

    async def _keys(self, tasks: asyncio.TaskGroup, request: KeyRequest) -> tuple[bytes, str]:
        """Returns an issuer's keys and the last fetch error."""
        key = request.issuer, request.is_key_set
        issuer = self._issuers.get(key)
        if issuer is None:
            if len(self._issuers) >= ISSUERS_MAX:
                return b"", f"too many issuers (maximum {ISSUERS_MAX})"
            issuer = self._issuers[key] = _Issuer(*key)
            tasks.create_task(self._refresh_loop(issuer))
        issuer.requested_at, issuer.timeout_s = time.monotonic(), request.timeout_ms / 1000
        await issuer.tried.wait()
        return issuer.keys or (NO_KEYS.encode() if issuer.is_revoked else b""), issuer.problem

    # ---- fetching ------------------------------------------------------------------------------

    async def _refresh_loop(self, issuer: _Issuer) -> None:
        """Refreshes an issuer's keys for as long as Envoy requests them."""
        backoff = Backoff(RETRY_MIN_S, RETRY_MAX_S)
        while time.monotonic() - issuer.requested_at < IDLE_EVICTION_S:
            before = bool(issuer.keys), issuer.problem
            await _refresh(issuer)
            if issuer.problem:
                delay_s = backoff.next_s()
            else:
                delay_s = REFRESH_S
                backoff.reset()
            is_first = not issuer.tried.is_set()
            issuer.tried.set()
            if is_first or before != (bool(issuer.keys), issuer.problem):
                self._log(issuer)
                self._changed()
            await asyncio.sleep(delay_s * random.uniform(0.9, 1.0))
        del self._issuers[issuer.url, issuer.is_key_set]
        self._changed()

    def _log(self, issuer: _Issuer) -> None:
        if not issuer.problem:
            _LOG.info("%s fetched the keys of %s", self._service, issuer.name)
        elif issuer.keys:
            text = "%s cannot refresh the keys of %s and is using the cached ones: %s"
            _LOG.warning(text, self._service, issuer.name, issuer.problem)
        else:
            text = "%s rejects tokens from %s (401) because its keys are unavailable: %s"
            _LOG.warning(text, self._service, issuer.name, issuer.problem)


async def _refresh(issuer: _Issuer) -> None:
    """Fetches an issuer's keys once. Never raises, because that would cancel all other issuers."""
    await load("kvstore.extensions.mesh.agent.jwks.discovery")
    from kvstore.extensions.mesh.agent.jwks.discovery import (
        KeyFetchError,
        NoKeysError,
        fetch_key_set,
        find_keys,
    )

    fetch = fetch_key_set if issuer.is_key_set else find_keys
    try:
        issuer.keys = await fetch(issuer.url, issuer.timeout_s)
    except Exception as error:
        _LOG.debug("cannot fetch the keys of %s", issuer.name, exc_info=True)
        problem = str(error) if isinstance(error, KeyFetchError) else f"unexpected error: {error!r}"
        # The problem is always displayed after the issuer's name, so do not repeat it.
        problem = problem.replace(f"{issuer.url.removesuffix('/')}/", "/")
        issuer.problem = one_line(_without_query(problem))
        has_expired = issuer.keys and time.monotonic() - issuer.fetched_at > STALE_KEYS_S
        if has_expired or isinstance(error, NoKeysError):
            issuer.keys, issuer.is_revoked = b"", True
    else:
        issuer.problem, issuer.fetched_at, issuer.is_revoked = "", time.monotonic(), False
