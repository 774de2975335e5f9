"""The subscription and ACK state of one xDS client for one resource type."""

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
    """A resource version that the client has rejected."""

    kind: ResourceType
    name: str
    version: str
    text: str
    """The client's error message."""


class Flight(NamedTuple):
    """A response that the client has not ACKed or NACKed yet."""

    nonce: str
    versions: Mapping[str, str]
    """The resource versions in the response, by name."""


class Lane:
    """The state of one resource type. At most one response is in flight."""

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
        """Whether the client has sent a request for this type."""
        self.wild = False
        """Whether the client has a wildcard subscription."""
        self.named: set[str] = set()
        """The resources that the client subscribes to by name."""
        self.sent: dict[str, str] = {}
        """The last versions sent, which need not be sent again."""
        self.acked: dict[str, str] = {}
        """The last versions that the client ACKed and is using."""
        self.refused: dict[str, Refusal] = {}
        """NACKs by resource name, retained until the client ACKs another version."""
        self.due: dict[str, None] = {}
        """Resources for which the client may have an outdated version."""
        self.owes = False
        """Whether the client expects a response even if nothing has changed."""
        self.nonce = ""
        """The nonce of the last response."""
        self.flight: Flight | None = None

    def repeat(self, name: str) -> None:
        """Marks a resource to be resent even if the client has it."""
        self.sent.pop(name, None)
        self.acked.pop(name, None)
        self.due[name] = None

    def forget(self, name: str) -> None:
        """Records that the client no longer has a resource."""
        for known in (self.sent, self.acked, self.refused, self.due):
            known.pop(name, None)

    def launch(self, nonce: str, versions: Mapping[str, str]) -> None:
        """Records a response as in flight."""
        self.nonce = nonce
        self.owes = False
        self.flight = Flight(nonce, versions)
        self.sent.update(versions)
        for name in versions:
            self.due.pop(name, None)

    def land(self, nonce: str, error: str | None) -> list[Refusal]:
        """Handles the ACK or NACK of a response, and returns the rejected resources."""
        flight = self.flight
        if flight is None or flight.nonce != nonce:
            return []
        self.flight = None
        versions = flight.versions
        blamed = _NOTHING if error is None else _blamed(error, versions)
        refusals = []
        for name, version in versions.items():
            # The client may have unsubscribed in the meantime.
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
    """Returns the resources that a NACK's error message names, or all of them if it names none.

    Clients accept the valid resources of a response and name the invalid ones in the error.
    """
    words = {word.rstrip(":.") for word in _BETWEEN.split(error)}
    return frozenset(name for name in names if name in words) or frozenset(names)


_BETWEEN: Final = re.compile(r"[\s,;'\"()\[\]{}]+")
