"""Mounts the web UI and its API on the member's HTTP server. The implementation is imported on
first use."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from kvstore.api.context import ExtensionContext
from kvstore.base.async_import import load
from kvstore.extensions.ui.peer_methods import STATS_METHOD
from kvstore.frontends.http.request import Request
from kvstore.frontends.http.response import Response
from kvstore.frontends.http.wait import Wait

if TYPE_CHECKING:
    from kvstore.extensions.ui.app import WebUi


class WebUiMount:
    """The lazily loaded entry point of the web UI."""

    def __init__(self, context: ExtensionContext) -> None:
        self._context = context
        self._ui: WebUi | None = None
        self._stopped = False
        self.handlers = [(path, self.handle) for path in ("/", "/ui", "/ui/*", "/api", "/api/*")]
        """(path, handler) pairs for the `Router`."""
        context.member.serve_peers(STATS_METHOD, self._serve_stats)

    async def handle(self, request: Request) -> Response | Wait:
        return await (self._ui or await self._load()).handle(request)

    async def _serve_stats(self, _request: Any) -> Any:
        """Returns this member's statistics for another member's web UI."""
        return (await self._load()).stats.report()

    async def _load(self) -> WebUi:
        if self._ui is None:
            await load("kvstore.extensions.ui.app")
            from kvstore.extensions.ui.app import WebUi

            if self._ui is None:  # another request may have created it during the import
                self._ui = WebUi(self._context)
                if self._stopped:
                    self._ui.stop()
        return self._ui

    def stop(self) -> None:
        """Closes event streams and rejects writes. Reads are still served."""
        self._stopped = True
        if self._ui is not None:
            self._ui.stop()
