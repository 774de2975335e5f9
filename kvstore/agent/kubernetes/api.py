"""A minimal Kubernetes API client."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Mapping
from typing import Any, Final, NamedTuple
from urllib.parse import urlencode

import aiohttp

from kvstore.agent.importer.source import SourceError
from kvstore.agent.kubernetes import limits
from kvstore.agent.kubernetes.access import ApiAccess

__all__ = ("Api", "GoneError", "ObjectList", "ApiStatusError")

Object = dict[str, Any]
_GONE: Final = 410
_FULL_OBJECT: Final = "application/json"
_ONLY_METADATA: Final = "application/json;as=PartialObjectMetadata{};g=meta.k8s.io;v=v1"
_HINTS: Final = {
    401: "; the token is not valid",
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
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, ssl=access.context),
            cookie_jar=aiohttp.DummyCookieJar(),
        )

    @property
    def server(self) -> str:
        """The server's base URL."""
        return self._access.server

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
                {"limit": limits.PAGE, **({"continue": continue_token} if continue_token else {})}
            )
            accept = _ONLY_METADATA.format("List") if only_metadata else _FULL_OBJECT
            page = await self.request("GET", f"{path}?{query}", accept=accept)
            metadata = page.get("metadata") or {}
            items += page.get("items") or ()
            continue_token = metadata.get("continue") or ""
            if not continue_token:
                return ObjectList(items, str(metadata.get("resourceVersion", "")))

    async def watch(
        self, path: str, version: str, *, only_metadata: bool = False
    ) -> AsyncIterator[tuple[str, Object]]:
        """Yields the type (ADDED, MODIFIED, DELETED or BOOKMARK) and object of each event after
        `version`.

        The server closes the watch after a few minutes. Raises GoneError or another SourceError.
        """
        query = {
            "watch": 1,
            "resourceVersion": version,
            "allowWatchBookmarks": "true",
            "timeoutSeconds": limits.WATCH_S,
        }
        accept = _ONLY_METADATA.format("") if only_metadata else _FULL_OBJECT
        timeout = aiohttp.ClientTimeout(
            total=None,
            sock_connect=limits.REQUEST_TIMEOUT_S,
            sock_read=limits.WATCH_S + limits.REQUEST_TIMEOUT_S,
        )
        try:
            async with self._open("GET", f"{path}?{urlencode(query)}", accept, timeout) as response:
                if response.status != 200:
                    raise self._status_error(response.status, await response.read())
                partial = b""
                async for chunk in response.content.iter_any():
                    *lines, partial = (partial + chunk).split(b"\n")
                    for line in lines:
                        yield self._event(line)
        except (TimeoutError, aiohttp.ClientError, OSError) as error:
            raise self._connection_error(error) from None

    def _event(self, line: bytes) -> tuple[str, Object]:
        try:
            event = json.loads(line)
            kind, changed = event["type"], event["object"]
        except (ValueError, TypeError, KeyError, RecursionError):
            raise SourceError(f"{self.server} sent an invalid watch event") from None
        if kind == "ERROR":
            if changed.get("code") == _GONE:
                raise GoneError(f"{self.server}: resource version expired")
            raise SourceError(f"{self.server} closed the watch: {changed.get('message')}")
        return kind, changed

    async def request(
        self, method: str, path: str, payload: Object | None = None, *, accept: str = _FULL_OBJECT
    ) -> Object:
        """Sends a request and returns the response. Raises `ApiStatusError` or `SourceError`."""
        timeout = aiohttp.ClientTimeout(total=limits.REQUEST_TIMEOUT_S)
        try:
            async with self._open(method, path, accept, timeout, payload) as response:
                body = await response.read()
        except (TimeoutError, aiohttp.ClientError, OSError) as error:
            raise self._connection_error(error) from None
        if response.status >= 300:
            raise self._status_error(response.status, body)
        try:
            result = json.loads(body)
        except (ValueError, RecursionError):
            result = None
        if not isinstance(result, dict):
            raise SourceError(f"{self.server} did not return a JSON object")
        return result

    def _open(
        self,
        method: str,
        path: str,
        accept: str,
        timeout: aiohttp.ClientTimeout,
        payload: Object | None = None,
    ) -> Any:
        headers: Mapping[str, str] = {"Accept": accept}
        if credentials := self._access.credentials():
            headers = {**headers, "Authorization": credentials}
        return self._session.request(
            method,
            self.server + path,
            json=payload,
            headers=headers,
            timeout=timeout,
            # A redirect could leak the credentials to another server.
            allow_redirects=False,
            server_hostname=self._access.server_name or None,
        )

    def _connection_error(self, error: Exception) -> SourceError:
        reason = str(error) or f"timed out after {limits.REQUEST_TIMEOUT_S:g} s"
        return SourceError(f"the API server {self.server} cannot be reached: {reason}")

    def _status_error(self, status: int, body: bytes) -> SourceError:
        try:
            message = json.loads(body)["message"]
        except (ValueError, TypeError, KeyError, RecursionError):
            message = body[: limits.TEXT_CHARS].decode(errors="replace")
        if status == _GONE:
            return GoneError(f"{self.server}: resource version expired")
        return ApiStatusError(
            f"the API server {self.server} rejected the request ({status}): "
            f"{message}{_HINTS.get(status, '')}",
            status,
        )
