"""An authenticated JSON-over-HTTP client for the source registry."""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple
from urllib.parse import unquote, urlsplit

import aiohttp

from kvstore.agent.importer import limits
from kvstore.agent.importer.source import SourceError
from kvstore.base.network.aiohttp_resolver import tcp_connector
from kvstore.base.network.tls_contexts import web_context

_OK: Final = 200
_DENIED: Final = (401, 403)
_TEXT_CHARS: Final = 200


@dataclass(frozen=True, slots=True)
class SourceCredentials:
    """Credentials for the source registry. They are never printed."""

    token: str = field(default="", repr=False)
    user: str = field(default="", repr=False)
    """Basic authentication credentials as NAME:PASSWORD."""
    cacert: str = ""
    """CA bundle for verifying the server. If empty, the system's CAs are used."""


class SourceResponse(NamedTuple):
    """A response from the source registry."""

    status: int
    headers: Mapping[str, str]
    data: Any
    """The decoded JSON body for status 200, and None otherwise."""


def split_url(url: str, default_path: str = "") -> tuple[str, str]:
    """Splits a URL into the base URL (without credentials, query or trailing slash) and
    NAME:PASSWORD.

    Raises ValueError. The message omits the URL, which may contain a password.
    """
    parts = urlsplit(url if "://" in url else f"http://{url}")
    if parts.scheme not in ("http", "https") or not parts.hostname:
        raise ValueError("expected an HTTP or HTTPS URL such as http://127.0.0.1:8500")
    user, _, authority = parts.netloc.rpartition("@")
    path = parts.path.rstrip("/") or default_path
    return f"{parts.scheme}://{authority}{path}", unquote(user)


class SourceClient:
    """An HTTP client for one source registry. Must be closed."""

    def __init__(self, base_url: str, access: SourceCredentials) -> None:
        """Requires a running event loop. Raises OSError if the CA bundle is unreadable."""
        self.base_url = base_url
        headers = {"Accept": "application/json"}
        if access.token:
            headers["X-Consul-Token"] = access.token
        if access.user:
            headers["Authorization"] = f"Basic {b64encode(access.user.encode()).decode()}"
        self._session = aiohttp.ClientSession(
            headers=headers,
            connector=tcp_connector(
                # As many again for the blocking queries.
                limit=2 * limits.MAX_CONCURRENCY,
                ssl=web_context(access.cacert or None),
            ),
            cookie_jar=aiohttp.DummyCookieJar(),
        )

    async def close(self) -> None:
        """Closes all connections."""
        await self._session.close()

    async def get(
        self,
        path: str,
        *,
        wait_s: float = 0.0,
        accept: tuple[int, ...] = (),
        text: bool = False,
        anonymous: bool = False,
    ) -> SourceResponse:
        """Sends a GET request. `wait_s` extends the timeout for blocking queries. With `text`,
        the body is not parsed as JSON. With `anonymous`, no token is sent.

        Raises SourceError on failure, including any status other than 200 that is not in `accept`.
        """
        try:
            async with self._session.get(
                self.base_url + path,
                headers={"X-Consul-Token": ""} if anonymous else None,
                timeout=aiohttp.ClientTimeout(total=wait_s + limits.REQUEST_TIMEOUT_S),
                # A redirect could leak the credentials to another server.
                allow_redirects=False,
            ) as response:
                body = await response.read()
                if response.status == _OK:
                    return SourceResponse(
                        _OK, response.headers, body.decode() if text else json.loads(body)
                    )
                if response.status in accept:
                    return SourceResponse(response.status, response.headers, None)
        except TimeoutError:
            raise self._error(f"did not respond within {limits.REQUEST_TIMEOUT_S:g} s") from None
        except (aiohttp.ClientError, OSError) as error:
            raise self._error(f"cannot be reached: {error}") from None
        except ValueError, RecursionError:
            raise self._error(f"returned invalid JSON for {path}") from None
        start = body[:_TEXT_CHARS].decode("utf-8", "replace").strip()
        hint = (
            "; provide a token or user with read permission" if response.status in _DENIED else ""
        )
        raise self._error(f"returned status {response.status} for {path}: {start}{hint}")

    def _error(self, message: str) -> SourceError:
        return SourceError(f"{self.base_url} {message}")
