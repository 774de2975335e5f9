"""A minimal Kubernetes API client.

It limits its request rate and sends nothing until a `Retry-After` has passed. Callers retry.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from http import HTTPStatus
from typing import Any, Final, NamedTuple
from urllib.parse import urlencode

import aiohttp

from kvstore.agent.importer.source import SourceError
from kvstore.agent.kubernetes.access import ApiAccess
from kvstore.agent.kubernetes.exec_plugin import TEXT_CHARS, Credential
from kvstore.base.network.aiohttp_resolver import tcp_connector
from kvstore.base.parsing.go_values import json_object

PAGE: Final = 500
"""Page size for lists."""
REQUEST_TIMEOUT_S: Final = 30.0
"""Timeout for API requests."""
WATCH_S: Final = 300
"""Lifetime of a watch. Restarting it is the only way to detect a dead connection."""
REQUESTS_PER_S: Final = 50
"""Sustained request rate, which is also the kubelet's default."""
REQUEST_BURST: Final = 100
RETRY_AFTER_MAX_S: Final = 300.0
"""Longest `Retry-After` that is honored."""

Object = dict[str, Any]
_URL_CREDENTIALS: Final = re.compile(r"(?<=://).*@")
_FULL_OBJECT: Final = "application/json"
_ONLY_METADATA: Final = "application/json;as=PartialObjectMetadata{};g=meta.k8s.io;v=v1"
_HINTS: Final = {
    401: "; the credentials are not valid",
    403: "; see examples/kubernetes/agent.yaml for the required permissions",
}


class ApiStatusError(SourceError):
    """The API server rejected a request."""

    def __init__(self, text: str, status: int) -> None:
        super().__init__(text)
        self.status = status


class GoneError(SourceError):
    """The requested resource version has expired, so the client must list again."""


class ObjectList(NamedTuple):
    """A consistent list of objects of one kind."""

    items: list[Object]
    version: str
    """Resource version from which to start a watch."""


class Api:
    """A client for one API server. Must be closed."""

    def __init__(self, access: ApiAccess) -> None:
        """Requires a running event loop."""
        self._access = access
        self.server: Final = access.server
        self._session = aiohttp.ClientSession(
            connector=tcp_connector(limit=0, ssl=access.context),
            cookie_jar=aiohttp.DummyCookieJar(),
        )
        self._paused_until = 0.0
        self._next_request_at = 0.0
        """When the next request is due at the sustained rate. A burst may run ahead of it."""

    async def close(self) -> None:
        """Closes all connections."""
        await self._session.close()

    async def list(self, path: str, *, only_metadata: bool = False) -> ObjectList:
        """Lists all objects across pages. Raises SourceError rather than returning a partial
        list."""
        items: list[Object] = []
        continue_token = ""
        while True:
            query = urlencode(
                {"limit": PAGE, **({"continue": continue_token} if continue_token else {})}
            )
            accept = _ONLY_METADATA.format("List") if only_metadata else _FULL_OBJECT
            page = await self.request("GET", f"{path}?{query}", accept=accept)
            metadata, listed = page.get("metadata"), page.get("items") or []
            # Mistaking another response for an empty list would remove every instance.
            if not (
                _has_metadata(page, "resourceVersion")
                and "items" in page
                and isinstance(metadata, dict)
                and isinstance(listed, list)
                and all(_has_metadata(each, "name") for each in listed)
            ):
                raise SourceError(f"{self.server} sent an invalid list for {path}")
            items += listed
            continue_token = metadata.get("continue") or ""
            if not continue_token:
                return ObjectList(items, str(metadata.get("resourceVersion", "")))

    async def watch(
        self, path: str, version: str, *, only_metadata: bool = False
    ) -> AsyncGenerator[tuple[str, Object]]:
        """Yields the type (ADDED, MODIFIED, DELETED or BOOKMARK) and object of each event after
        `version`.

        The server closes the watch after a few minutes. Raises GoneError or another SourceError.
        """
        query = {
            "watch": 1,
            "resourceVersion": version,
            "allowWatchBookmarks": "true",
            "timeoutSeconds": WATCH_S,
        }
        accept = _ONLY_METADATA.format("") if only_metadata else _FULL_OBJECT
        timeout = aiohttp.ClientTimeout(
            total=None,
            sock_connect=REQUEST_TIMEOUT_S,
            sock_read=WATCH_S + REQUEST_TIMEOUT_S,
        )
        async with self._open("GET", f"{path}?{urlencode(query)}", accept, timeout) as response:
            partial = b""
            async for chunk in response.content.iter_any():
                *lines, partial = (partial + chunk).split(b"\n")
                for line in filter(bytes.strip, lines):
                    yield self._event(line)

    def _event(self, line: bytes) -> tuple[str, Object]:
        try:
            event = json.loads(line)
            kind, changed = event["type"], event["object"]
        except ValueError, TypeError, KeyError, RecursionError:
            kind = changed = None
        if kind == "ERROR" and isinstance(changed, dict):
            if changed.get("code") == HTTPStatus.GONE:
                raise GoneError(f"{self.server}: resource version expired")
            if isinstance(details := changed.get("details"), dict):
                self._pause(str(details.get("retryAfterSeconds", "")))
            raise SourceError(f"{self.server} closed the watch: {changed.get('message')}")
        has_name = kind == "BOOKMARK" or _has_metadata(changed, "name")
        if not has_name or not _has_metadata(changed, "resourceVersion"):
            raise SourceError(f"{self.server} sent an invalid watch event")
        return kind, changed

    async def request(
        self, method: str, path: str, payload: Object | None = None, *, accept: str = _FULL_OBJECT
    ) -> Object:
        """Sends a request and returns the response. Raises `ApiStatusError` or `SourceError`."""
        timeout = aiohttp.ClientTimeout(total=REQUEST_TIMEOUT_S)
        async with self._open(method, path, accept, timeout, payload) as response:
            body = await response.read()
        try:
            result = json.loads(body)
        except ValueError, RecursionError:
            result = None
        if not isinstance(result, dict):
            raise SourceError(f"{self.server} did not return a JSON object")
        if method in ("POST", "PUT") and not _has_metadata(result, "name"):
            raise SourceError(f"{self.server} did not return the object that it stored")
        return result

    @asynccontextmanager
    async def _open(
        self,
        method: str,
        path: str,
        accept: str,
        timeouts: aiohttp.ClientTimeout,
        payload: Object | None = None,
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Yields a successful response. Raises SourceError, also if reading its body fails."""
        access = self._access
        await self._throttle()
        credential = await self._credential()
        headers = [("Accept", accept), ("User-Agent", "kvstore-agent"), *access.headers]
        if credential.authorization:
            headers.append(("Authorization", credential.authorization))
        try:
            async with self._session.request(
                method,
                self.server + path,
                json=payload,
                headers=headers,
                timeout=timeouts,
                # A redirect could leak the credentials to another server.
                allow_redirects=False,
                ssl=credential.context,
                server_hostname=access.server_name or None,
                proxy=access.proxy or None,
            ) as response:
                if response.status == HTTPStatus.UNAUTHORIZED and access.plugin is not None:
                    access.plugin.invalidate(credential)
                if response.status >= 300:
                    self._pause(response.headers.get("Retry-After", ""))
                    raise self._status_error(response.status, await response.read())
                yield response
        except (TimeoutError, aiohttp.ClientError, OSError, ValueError) as error:
            reason = str(error) or f"timed out after {REQUEST_TIMEOUT_S:g} s"
            reason = _URL_CREDENTIALS.sub("", reason)  # aiohttp quotes the proxy's URL
            raise SourceError(f"the API server {self.server} cannot be reached: {reason}") from None

    async def _credential(self) -> Credential:
        if self._access.plugin is not None:
            return await self._access.plugin.credential()
        try:
            return Credential(self._access.credentials(), self._access.context)
        except (OSError, ValueError) as error:
            raise SourceError(f"cannot read the token file: {error}") from None

    async def _throttle(self) -> None:
        """Waits until both the server's `Retry-After` and the rate limit allow a request."""
        burst_s = REQUEST_BURST / REQUESTS_PER_S
        while True:
            now = asyncio.get_running_loop().time()
            delay_s = max(self._paused_until, self._next_request_at - burst_s) - now
            if delay_s <= 0:
                break
            await asyncio.sleep(delay_s)
        self._next_request_at = max(self._next_request_at, now) + 1 / REQUESTS_PER_S

    def _pause(self, retry_after: str) -> None:
        """Applies a `Retry-After` value, which the API server gives in seconds."""
        if retry_after.isdecimal():
            until = asyncio.get_running_loop().time() + min(float(retry_after), RETRY_AFTER_MAX_S)
            self._paused_until = max(self._paused_until, until)

    def _status_error(self, status: int, body: bytes) -> SourceError:
        message = json_object(body).get("message", body[:TEXT_CHARS].decode(errors="replace"))
        if status == HTTPStatus.GONE:
            return GoneError(f"{self.server}: resource version expired")
        # A terminating namespace also causes a 403, which no permission resolves.
        hint = "" if b'"NamespaceTerminating"' in body else _HINTS.get(status, "")
        return ApiStatusError(
            f"the API server {self.server} rejected the request ({status}): {message}{hint}",
            status,
        )


def _has_metadata(obj: Any, field: str) -> bool:
    metadata = obj.get("metadata") if isinstance(obj, dict) else None
    return isinstance(metadata, dict) and isinstance(metadata.get(field), str)
