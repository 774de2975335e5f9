"""Mounts the web UI and its API on the member's HTTP server. The implementation is imported on
first use."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from aiohttp import web

from kvstore.base.loading import load
from kvstore.doors.http.surroundings import Surroundings
from kvstore.doors.web.peer_methods import FIGURES

if TYPE_CHECKING:
    from kvstore.doors.web.app import Site

__all__ = ("PageDoor",)


class PageDoor:
    """The lazily loaded entry point of the web UI."""

    def __init__(self, surroundings: Surroundings) -> None:
        self._surroundings = surroundings
        self._site: Site | None = None
        self._stopped = False
        self.handlers = (
            ("/", self.handle),
            ("/ui{path:(/.*)?}", self.handle),
            (r"/api{path:(/[\s\S]*)?}", self.handle),  # keys may contain newlines
        )
        """(path, handler) pairs, for all HTTP methods."""
        surroundings.node.answer(FIGURES, self._figures)

    async def handle(self, request: web.Request) -> web.StreamResponse:
        return await (await self._opened()).handle(request)

    async def _figures(self, _question: Any) -> Any:
        """Returns this member's statistics for another member's web UI."""
        return (await self._opened()).figures.told()

    async def _opened(self) -> Site:
        if self._site is None:
            await load("kvstore.doors.web.app")
            from kvstore.doors.web.app import Site

            if self._site is None:  # another request may have created it during the import
                self._site = Site(self._surroundings)
                if self._stopped:
                    self._site.stop()
        return self._site

    def stop(self) -> None:
        """Closes event streams and rejects writes. Reads are still served."""
        self._stopped = True
        if self._site is not None:
            self._site.stop()
