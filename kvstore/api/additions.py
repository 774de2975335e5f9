"""What the extensions have added through `ServeApi`, for the server to start and stop."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from kvstore.api.dns_names import DnsNames
    from kvstore.frontends.http.application import Handler, Middleware


class Routes(Protocol):
    """An API on the member's own HTTP port."""

    @property
    def handlers(self) -> Sequence[tuple[str, Handler]]:
        """(path, handler) pairs for the `Router`."""

    def stop(self) -> None:
        """Ends the requests in flight, and rejects new ones that need the member."""


type OpenRoutes = Callable[[], Awaitable[Routes]]
type AddNames = Callable[[DnsNames], AbstractAsyncContextManager[object]]


@dataclass(frozen=True, slots=True)
class Additions:
    """Each list has the arguments of one operation of `ServeApi`."""

    middlewares: list[Middleware] = field(default_factory=list)
    """The outermost first."""
    http_routes: list[OpenRoutes] = field(default_factory=list)
    dns_names: list[AddNames] = field(default_factory=list)
    while_serving: list[AbstractAsyncContextManager[object]] = field(default_factory=list)
    on_shutdown: list[Callable[[], None]] = field(default_factory=list)
