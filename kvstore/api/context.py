"""The one object that an extension receives from the running member."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kvstore.api.access import AccessApi
    from kvstore.api.member import MemberApi
    from kvstore.api.registry import RegistryApi
    from kvstore.api.serve import ServeApi
    from kvstore.api.store import StoreApi


@dataclass(frozen=True, slots=True)
class ExtensionContext:
    """Everything that an extension can do in a running member.

    An extension passes the context to its handlers and background tasks, or only the parts that
    they need.
    """

    store: StoreApi
    """Keys and leases."""
    registry: RegistryApi
    """Service instances."""
    access: AccessApi
    """Authentication, permissions and the audit log."""
    serve: ServeApi
    """HTTP APIs, RPCs, DNS names, TCP listeners and middlewares."""
    member: MemberApi
    """Identity, time, leadership, peers, background tasks and metrics."""


type Component = Callable[[ExtensionContext], AbstractAsyncContextManager[None] | None]
"""The function that sets up an extension in a member.

It is called before any client port opens, and registers what the extension serves. It may return a
context manager, which is exited at shutdown after the ports have closed, while the member still
runs. It raises ServerStopError to abort the startup.
"""
