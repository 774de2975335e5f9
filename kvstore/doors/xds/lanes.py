"""Remembers for one client and one kind of resources what the client has, and what it was sent."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from kvstore.mesh.envoy.resources import ResourceType

__all__ = ("ABSENT", "Flight", "Lane", "Refusal")

ABSENT: Final = ""
"""The version of a resource that does not exist."""
_NOTHING: Final[frozenset[str]] = frozenset()


class Refusal(NamedTuple):
    """A version that a client has refused."""

    kind: ResourceType
    name: str
    version: str
    text: str
    """The reason that the client gives."""


class Flight(NamedTuple):
    """A response that the client has not answered yet."""

    nonce: str
    versions: Mapping[str, str]
    """The versions in it, by name."""


class Lane:
    """One kind of resources. There is at most one unanswered response."""

    __slots__ = (
        "acked",
        "due",
        "flight",
        "kind",
        "named",
        "nonce",
        "opened",
        "owes",
        "refused",
        "sent",
        "wild",
    )

    def __init__(self, kind: ResourceType) -> None:
        self.kind = kind
        self.opened = False
        """Whether the client has asked for anything of this kind."""
        self.wild = False
        """Whether the client wants everything that is intended for it."""
        self.named: set[str] = set()
        """The resources that the client has asked for by name."""
        self.sent: dict[str, str] = {}
        """The versions that were sent last, and need not be sent again."""
        self.acked: dict[str, str] = {}
        """The versions that the client has accepted last, and works with."""
        self.refused: dict[str, Refusal] = {}
        """Refusals by name, until the client accepts another version."""
        self.due: dict[str, None] = {}
        """Names that have to be compared, since the client may have an old version."""
        self.owes = False
        """Whether the client waits for an answer, even if there is nothing new."""
        self.nonce = ""
        """The nonce of the last response."""
        self.flight: Flight | None = None

    def repeat(self, name: str) -> None:
        """Has a resource sent again, whether the client has it or not."""
        self.sent.pop(name, None)
        self.acked.pop(name, None)
        self.due[name] = None

    def forget(self, name: str) -> None:
        """Notes that the client drops a resource."""
        for known in (self.sent, self.acked, self.refused, self.due):
            known.pop(name, None)

    def launch(self, nonce: str, versions: Mapping[str, str]) -> None:
        """Notes that a response is being sent."""
        self.nonce = nonce
        self.owes = False
        self.flight = Flight(nonce, versions)
        self.sent.update(versions)
        for name in versions:
            self.due.pop(name, None)

    def land(self, nonce: str, error: str | None) -> list[Refusal]:
        """Takes the client's answer to a response. Returns what the client refuses."""
        flight = self.flight
        if flight is None or flight.nonce != nonce:
            return []
        self.flight = None
        versions = flight.versions
        blamed = _NOTHING if error is None else _blamed(error, versions)
        refusals = []
        for name, version in versions.items():
            # The client may have dropped some of them meanwhile.
            is_kept = name in self.sent
            if name in blamed:
                refusals.append(Refusal(self.kind, name, version, error or ""))
                if is_kept:
                    self.refused[name] = refusals[-1]
            elif is_kept:
                self.acked[name] = version
                if self.refused:
                    self.refused.pop(name, None)
        return refusals


def _blamed(error: str, names: Iterable[str]) -> frozenset[str]:
    """Finds the refused resources. A client accepts the good ones and names the others in its
    error. If it names none, all of them are refused."""
    words = {word.rstrip(":.") for word in _BETWEEN.split(error)}
    return frozenset(name for name in names if name in words) or frozenset(names)


_BETWEEN: Final = re.compile(r"[\s,;'\"()\[\]{}]+")
