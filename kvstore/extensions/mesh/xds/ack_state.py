"""The subscription and ACK state of one xDS client for one resource type."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from kvstore.extensions.mesh.envoy.resources import ResourceType

ABSENT: Final = ""
"""The version of a resource that does not exist."""
_REJECTED: Final = "rejected"
"""A version that no resource has."""
_NOTHING: Final[frozenset[str]] = frozenset()


class Nack(NamedTuple):
    """A resource version that the client has rejected."""

    kind: ResourceType
    name: str
    version: str
    text: str
    """The client's error message."""


class InFlight(NamedTuple):
    """A response that the client has not ACKed or NACKed yet."""

    nonce: str
    versions: Mapping[str, str]
    """The resource versions in the response, by name."""


class AckState:
    """The state of one resource type. At most one response is in flight."""

    __slots__ = (
        "acked",
        "due",
        "in_flight",
        "kind",
        "nacks",
        "named",
        "nonce",
        "opened",
        "response_owed",
        "sent",
        "unresolved",
        "wildcard",
    )

    def __init__(self, kind: ResourceType) -> None:
        self.kind = kind
        self.opened = False
        """Whether the client has sent a request for this type."""
        self.wildcard = False
        """Whether the client has a wildcard subscription."""
        self.named: set[str] = set()
        """The resources that the client subscribes to by name."""
        self.unresolved: dict[str, bool] = {}
        """New subscriptions that have not been processed, and whether to send each."""
        self.sent: dict[str, str] = {}
        """The last versions sent, which need not be sent again."""
        self.acked: dict[str, str] = {}
        """The last versions that the client ACKed and is using."""
        self.nacks: dict[str, Nack] = {}
        """NACKs by resource name, retained until the client ACKs another version."""
        self.due: dict[str, None] = {}
        """Resources for which the client may have an outdated version."""
        self.response_owed = False
        """Whether the client expects a response even if nothing has changed."""
        self.nonce = ""
        """The nonce of the last response."""
        self.in_flight: InFlight | None = None

    def resend(self, name: str) -> None:
        """Marks a resource to be resent even if the client has it."""
        self.sent.pop(name, None)
        self.acked.pop(name, None)
        self.due[name] = None

    def retry(self, name: str) -> None:
        """Marks a rejected resource to be resent, or removed if the client no longer needs it."""
        self.sent[name] = _REJECTED
        self.due[name] = None

    def drop(self, name: str) -> None:
        """Records that the client no longer has a resource."""
        for table in (self.sent, self.acked, self.nacks, self.due, self.unresolved):
            table.pop(name, None)

    def mark_sent(self, nonce: str, versions: Mapping[str, str]) -> None:
        """Records a response as in flight."""
        self.nonce = nonce
        self.response_owed = False
        self.in_flight = InFlight(nonce, versions)
        self.sent.update(versions)
        for name in versions:
            self.due.pop(name, None)

    def handle_ack(self, nonce: str, error: str | None) -> list[Nack]:
        """Handles the ACK or NACK of a response, and returns the rejected resources."""
        in_flight = self.in_flight
        if in_flight is None or in_flight.nonce != nonce:
            return []
        self.in_flight = None
        versions = in_flight.versions
        rejected_names = _NOTHING if error is None else _rejected_names(error, versions)
        rejected = []
        for name, version in versions.items():
            # The client may have unsubscribed in the meantime.
            is_subscribed = name in self.sent
            if name in rejected_names:
                rejected.append(Nack(self.kind, name, version, error or ""))
                if is_subscribed:
                    self.nacks[name] = rejected[-1]
            elif is_subscribed:
                self.acked[name] = version
                if self.nacks:
                    self.nacks.pop(name, None)
        return rejected


def _rejected_names(error: str, names: Iterable[str]) -> frozenset[str]:
    """Returns the resources that a NACK's error message names, or all of them if it names none.

    Clients accept the valid resources of a response and name the invalid ones in the error.
    """
    words = {word.rstrip(":.") for word in _SEPARATORS.split(error)}
    return frozenset(name for name in names if name in words) or frozenset(names)


_SEPARATORS: Final = re.compile(r"[\s,;'\"()\[\]{}]+")
