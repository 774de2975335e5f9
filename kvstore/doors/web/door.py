"""Puts the page and its API into a member's HTTP. The first request loads the code behind it."""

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
    """The door of one member."""

    def __init__(self, surroundings: Surroundings) -> None:
        self._surroundings = surroundings
        self._site: Site | None = None
        self._stopped = False
        self.handlers = (
            ("/", self.handle),
            ("/ui{path:(/.*)?}", self.handle),
            (r"/api{path:(/[\s\S]*)?}", self.handle),  # a key may have line ends in it
        )
        """The handlers by path, for every HTTP method."""
        surroundings.node.answer(FIGURES, self._figures)

    async def handle(self, request: web.Request) -> web.StreamResponse:
        """Answers one request."""
        return await (await self._opened()).handle(request)

    async def _figures(self, _question: Any) -> Any:
        """Answers another member, whose page somebody looks at."""
        return (await self._opened()).figures.told()

    async def _opened(self) -> Site:
        if self._site is None:
            await load("kvstore.doors.web.app")
            from kvstore.doors.web.app import Site

            if self._site is None:  # another request may have opened it meanwhile
                self._site = Site(self._surroundings)
                if self._stopped:
                    self._site.stop()
        return self._site

    def stop(self) -> None:
        """Ends streams, and refuses changes. Questions are still answered."""
        self._stopped = True
        if self._site is not None:
            self._site.stop()
