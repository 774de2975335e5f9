"""Credentials of simulated clients and records of their accesses, used to check authorization."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

__all__ = ("ROOT", "Credentials", "RequiredAccess", "AccessRecord")


class Credentials:
    """A user's credentials: a token if one is set, otherwise a client certificate."""

    __slots__ = ("metadata", "token", "user")

    def __init__(self, user: str, token: str = "") -> None:
        self.user = user
        self.token = token
        self.metadata: Mapping[str, str | bytes] = {"token": token} if token else {}
        """Request metadata. All calls share one object, as calls on a real connection do."""

    @property
    def certificate_user(self) -> str | None:
        """The user named in the client certificate, or None if a token is used."""
        return None if self.token else self.user

    def __repr__(self) -> str:
        # Keep tokens out of traces, because they can differ between runs of a seed.
        return f"{self.user} by {'token' if self.token else 'certificate'}"


ROOT: Final = Credentials("root")
"""Credentials of clients that do not test authorization. Ignored while authentication is
disabled."""


class RequiredAccess(NamedTuple):
    """A key range and the type of access that it requires."""

    writes: bool
    key: bytes
    range_end: bytes = b""


class AccessRecord(NamedTuple):
    """A successful access that required permissions: a response, values or watch events."""

    credentials: Credentials
    needs: tuple[RequiredAccess, ...]
    sent_ns: int
    """The time at which the request was sent."""
    lags: bool = False
    """Whether the access used the member's local state (a serializable read or a watch)."""
    revision: int = 0
    """The revision of the newest value or event returned."""
    watching: bool = False
    """Whether this is a watch. Watches outlive their login, so only the user's permissions
    apply."""
