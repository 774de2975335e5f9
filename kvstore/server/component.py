"""What a component (DNS, or an extension's part of a running member) can use, and when it runs."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from kvstore.base.extension import declared, installed
from kvstore.base.metrics import Metrics
from kvstore.frontends.grpc.services.method_table import GrpcApi
from kvstore.registry.registry import Registry
from kvstore.security.settings import TlsWrapper
from kvstore.server.binding import DnsSockets, Listener
from kvstore.server.settings import Settings
from kvstore.store.member.member import Member

if TYPE_CHECKING:
    from kvstore.frontends.http.application import Middleware
    from kvstore.frontends.http.context import ServerContext


@dataclass(frozen=True, slots=True)
class ComponentContext:
    """The parts of a running member that a component can use."""

    member: Member
    registry: Registry
    api: GrpcApi
    metrics: Metrics
    sockets: Mapping[str, Sequence[Listener]]
    """The bound sockets of the extensions' listeners, by flag name."""
    dns_sockets: DnsSockets
    host: str
    """The host name that this member advertises to clients."""
    tls_acceptor: Callable[[str], TlsWrapper | None]
    """Returns the TLS acceptor for a kind of client port, or None without client TLS."""
    trusted_cas: tuple[str, ...]
    """The CA files against which the member verifies clients and peers."""
    http_context: Callable[[], ServerContext]
    """Returns what HTTP handlers need. Their modules must already be loaded."""
    middlewares: list[Middleware] = field(default_factory=list)
    """Middlewares for the HTTP APIs, outermost first."""
    until_shutdown: list[AbstractAsyncContextManager[object]] = field(default_factory=list)
    """Like `while_serving`, for listeners that have no requests to finish. Entered before it, and
    exited as soon as the shutdown begins."""
    while_serving: list[AbstractAsyncContextManager[object]] = field(default_factory=list)
    """Listeners and background work. Entered once the member has caught up and its client port is
    open, and exited after that port has closed."""
    on_shutdown: list[Callable[[], None]] = field(default_factory=list)
    """Called when the shutdown begins, to close streams so that their clients fail over."""


Component = Callable[[ComponentContext], AbstractAsyncContextManager[None] | None]
"""Registers RPCs and metrics and adds to the context's lists, before any client port opens. A
context manager that it returns is exited last, while the member still runs. Raises ServerStopError.
"""

Configure = Callable[[Settings, list[str]], Component | None]
"""Validates an extension's flags and returns its component, or None if it is disabled. Adds
warnings to the list. Raises UsageError."""


def build_components(settings: Settings, notes: list[str]) -> tuple[Component, ...]:
    """Returns the enabled components in startup order. Raises UsageError."""
    components = []
    for extension in installed():
        flags = {flag.name for group in extension.flags.values() for flag in group}
        if extension.component and (extension.always_on or flags & settings.explicit.keys()):
            components.append(extension.load(extension.component)(settings, notes))
    return (*filter(None, components), *declared("background"))
