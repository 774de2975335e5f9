"""Simple auth tokens: 16 letters, a dot, and the index of the log entry that created them.

Logins are replicated through that entry, so a token works on every member. Members store only the
hash of the letters, and discard it when the token has been idle too long or on restart.
"""

from __future__ import annotations

import secrets
import string
from collections.abc import Callable
from hashlib import sha256
from hmac import compare_digest
from typing import Final, Generic, TypeVar

__all__ = ("Kept", "Tokens", "digest_of", "index_of", "new_letters", "new_secret")

T = TypeVar("T")

_LETTERS: Final = 16
_OF_ONE_MAX: Final = 1_000
"""The maximum number of tokens per user. Beyond it, the least recently used one is evicted."""


def new_letters() -> str:
    """Returns the random prefix of a new simple token."""
    return "".join(secrets.choice(string.ascii_letters) for _ in range(_LETTERS))


def new_secret() -> str:
    """Generates a long-lived token. It contains no dot, unlike the other token types."""
    return "kvstore-" + secrets.token_urlsafe(32)


def digest_of(secret: str) -> bytes:
    """Returns the hash that is stored in place of a secret. The secret must be unguessable."""
    return sha256(secret.encode()).digest()


def index_of(token: str) -> int | None:
    """Returns the log index in a simple token, or None if `token` is not a simple token."""
    letters, dot, index = token.partition(".")
    if dot and letters and index.isascii() and index.isdigit() and len(index) < 20:
        return int(index)
    return None


class Kept(Generic[T]):
    """A member's record of one token."""

    __slots__ = ("digest", "holder", "index", "used_s")

    def __init__(self, digest: bytes, index: int, holder: T, now_s: float) -> None:
        self.digest = digest
        self.index = index
        self.holder = holder
        self.used_s = now_s


class Tokens(Generic[T]):
    """A member's table of simple tokens."""

    def __init__(self, ttl_s: float, clock: Callable[[], float]) -> None:
        self._ttl_s = ttl_s
        self._clock = clock
        self._by_digest: dict[bytes, Kept[T]] = {}
        self._of_user: dict[str, dict[bytes, Kept[T]]] = {}
        self._swept_s = clock()

    def __len__(self) -> int:
        return len(self._by_digest)

    def add(self, user: str, digest: bytes, index: int, holder: T) -> None:
        """Adds the token for a new login."""
        now_s = self._clock()
        if now_s - self._swept_s > self._ttl_s:
            self._sweep(now_s)
        theirs = self._of_user.setdefault(user, {})
        if len(theirs) >= _OF_ONE_MAX:
            idle = min(theirs.values(), key=lambda kept: kept.used_s)
            del theirs[idle.digest], self._by_digest[idle.digest]
        self._by_digest[digest] = theirs[digest] = Kept(digest, index, holder, now_s)

    def clear(self) -> None:
        """Discards all tokens."""
        self._by_digest.clear()
        self._of_user.clear()

    def find(self, token: str) -> Kept[T] | None:
        """Looks up a token and refreshes its TTL. Returns None if it is unknown or expired."""
        letters, _, index = token.partition(".")
        digest = digest_of(letters)
        kept = self._by_digest.get(digest)
        if kept is None or not compare_digest(str(kept.index), index):
            return None
        return kept if self.use(kept) else None

    def use(self, kept: Kept[T]) -> bool:
        """Refreshes the token's TTL and returns True, or returns False if it has expired."""
        now_s = self._clock()
        if now_s - kept.used_s > self._ttl_s:
            return False
        kept.used_s = now_s
        return True

    def _sweep(self, now_s: float) -> None:
        """Discards expired tokens."""
        self._swept_s = now_s
        for user, theirs in list(self._of_user.items()):
            for kept in [kept for kept in theirs.values() if now_s - kept.used_s > self._ttl_s]:
                del theirs[kept.digest], self._by_digest[kept.digest]
            if not theirs:
                del self._of_user[user]
