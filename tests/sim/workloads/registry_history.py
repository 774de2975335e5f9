"""Records of registry requests and responses, as passed to the invariants."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from tests.linear.history import Outcome

__all__ = (
    "RegistryCall",
    "HistoryResult",
    "Reading",
    "Shown",
    "RegistryEvent",
    "RegistryWatch",
    "RegistryWatchResponse",
)


@dataclass(slots=True)
class RegistryCall:
    """One request about one instance (namespace/service/id)."""

    kind: str
    """One of register, beat, deregister, report, override or drain."""
    name: str
    invoked_ns: int
    completed_ns: int | None = None
    """The time of the response or timeout."""
    outcome: Outcome = Outcome.UNKNOWN
    revision: int = 0
    """The revision of the registered instance."""
    ttl_s: int = 0
    """The TTL in the response, or 0 if the instance is not registered."""


class Shown(NamedTuple):
    """An instance in a response."""

    revision: int
    """The revision of its last change, or 0 if not reported."""
    status: str


@dataclass(slots=True)
class Reading:
    """The result of one service lookup."""

    how: str
    """Either "get" or "dns"."""
    service: str
    healthy: bool
    """Whether only routable instances were requested."""
    invoked_ns: int
    revision: int
    """The store revision of the response."""
    service_revision: int
    linearizable: bool
    shown: dict[str, Shown]


class RegistryEvent(NamedTuple):
    """One change, as reported by a watch or the history."""

    revision: int
    name: str
    event: str
    code: str
    text: str
    shown: Shown
    left: bool


@dataclass(slots=True)
class RegistryWatchResponse:
    """One response to a watch."""

    at_ns: int
    revision: int
    is_snapshot: bool
    is_progress: bool
    snapshot: dict[str, Shown]
    events: tuple[RegistryEvent, ...]


@dataclass(slots=True)
class RegistryWatch:
    """One watch stream. Resuming creates a new one."""

    client: int
    scope: str
    """A service, a namespace, or "*"."""
    healthy: bool
    after: int
    """The revision after which the watch resumes, or 0 for a new watch."""
    state: dict[str, Shown]
    """The client's view, initially the one from before it resumed."""
    member: str
    responses: list[RegistryWatchResponse] = field(default_factory=list)


@dataclass(slots=True)
class HistoryResult:
    """The response to a history request."""

    service: str
    first: int
    """The first requested revision."""
    revision: int
    """The store revision of the response."""
    oldest: int
    """The oldest retained revision."""
    events: tuple[RegistryEvent, ...]
    whole: bool
    """False if the response was truncated by its limit."""
