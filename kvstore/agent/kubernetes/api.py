"""A minimal Kubernetes API client."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Mapping
from typing import Any, Final, NamedTuple
from urllib.parse import urlencode

import aiohttp

from kvstore.agent.importer.source import SourceError
from kvstore.agent.kubernetes import limits
from kvstore.agent.kubernetes.access import Access

__all__ = ("Api", "GoneError", "Listed", "RefusalError")

Object = dict[str, Any]
_GONE: Final = 410
_WHOLE: Final = "application/json"
_ONLY_METADATA: Final = "application/json;as=PartialObjectMetadata{};g=meta.k8s.io;v=v1"
_ADVICE: Final = {
    401: "; the token is not valid",
    403: "; see examples/kubernetes/agent.yaml for the required permissions",
}


class RefusalError(SourceError):
    """The API server rejected a request."""

    def __init__(self, text: str, status: int) -> None:
        super().__init__(text)
        self.status = status


class GoneError(SourceError):
    """The requested resource version has expired, so the client must list again."""


class Listed(NamedTuple):
    """A consistent list of objects of one kind."""

    items: list[Object]
    version: str
    """Resource version from which to start a watch."""


class Api:
    """A client for one API server. Must be closed."""

    def __init__(self, access: Access) -> None:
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

    async def list(self, path: str, *, only_metadata: bool = False) -> Listed:
        """Lists all objects across pages. Raises SourceError rather than returning a partial
        list."""
        items: list[Object] = []
        more = ""
        while True:
            query = urlencode({"limit": limits.PAGE, **({"continue": more} if more else {})})
            accept = _ONLY_METADATA.format("List") if only_metadata else _WHOLE
            page = await self.ask("GET", f"{path}?{query}", accept=accept)
            metadata = page.get("metadata") or {}
            items += page.get("items") or ()
            more = metadata.get("continue") or ""
            if not more:
                return Listed(items, str(metadata.get("resourceVersion", "")))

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
        accept = _ONLY_METADATA.format("") if only_metadata else _WHOLE
        timeout = aiohttp.ClientTimeout(
            total=None,
            sock_connect=limits.ANSWER_S,
            sock_read=limits.WATCH_S + limits.ANSWER_S,
        )
        try:
            async with self._open("GET", f"{path}?{urlencode(query)}", accept, timeout) as response:
                if response.status != 200:
                    raise self._refusal(response.status, await response.read())
                waiting = b""
                async for piece in response.content.iter_any():
                    *lines, waiting = (waiting + piece).split(b"\n")
                    for line in lines:
                        yield self._event(line)
        except (TimeoutError, aiohttp.ClientError, OSError) as error:
            raise self._silent(error) from None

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

    async def ask(
        self, method: str, path: str, document: Object | None = None, *, accept: str = _WHOLE
    ) -> Object:
        """Sends a request and returns the response. Raises `RefusalError` or `SourceError`."""
        timeout = aiohttp.ClientTimeout(total=limits.ANSWER_S)
        try:
            async with self._open(method, path, accept, timeout, document) as response:
                body = await response.read()
        except (TimeoutError, aiohttp.ClientError, OSError) as error:
            raise self._silent(error) from None
        if response.status >= 300:
            raise self._refusal(response.status, body)
        try:
            answer = json.loads(body)
        except (ValueError, RecursionError):
            answer = None
        if not isinstance(answer, dict):
            raise SourceError(f"{self.server} did not return a JSON object")
        return answer

    def _open(
        self,
        method: str,
        path: str,
        accept: str,
        timeout: aiohttp.ClientTimeout,
        document: Object | None = None,
    ) -> Any:
        headers: Mapping[str, str] = {"Accept": accept}
        if credentials := self._access.credentials():
            headers = {**headers, "Authorization": credentials}
        return self._session.request(
            method,
            self.server + path,
            json=document,
            headers=headers,
            timeout=timeout,
            # A redirect could leak the credentials to another server.
            allow_redirects=False,
            server_hostname=self._access.server_name or None,
        )

    def _silent(self, error: Exception) -> SourceError:
        what = str(error) or f"timed out after {limits.ANSWER_S:g} s"
        return SourceError(f"the API server {self.server} cannot be reached: {what}")

    def _refusal(self, status: int, body: bytes) -> SourceError:
        try:
            said = json.loads(body)["message"]
        except (ValueError, TypeError, KeyError, RecursionError):
            said = body[: limits.TEXT_CHARS].decode(errors="replace")
        if status == _GONE:
            return GoneError(f"{self.server}: resource version expired")
        return RefusalError(
            f"the API server {self.server} rejected the request ({status}): "
            f"{said}{_ADVICE.get(status, '')}",
            status,
        )
