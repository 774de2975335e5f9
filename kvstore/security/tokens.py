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
from typing import Final

SECRET_PREFIX: Final = "kvstore-"
"""The start of every long-lived token."""
_LETTERS: Final = 16
_PER_USER_MAX: Final = 100_000
"""The number of tokens, about 50 MB, at which a user cannot log in until some have expired."""


def new_letters() -> str:
    """Returns the random prefix of a new simple token."""
    return "".join(secrets.choice(string.ascii_letters) for _ in range(_LETTERS))


def new_secret() -> str:
    """Generates a long-lived token. It contains no dot, unlike the other token types."""
    return SECRET_PREFIX + secrets.token_urlsafe(32)


def digest_of(secret: str) -> bytes:
    """Returns the hash that is stored in place of a secret. The secret must be unguessable."""
    return sha256(secret.encode(errors="surrogatepass")).digest()


def index_of(token: str) -> int | None:
    """Returns the log index in a simple token, or None if `token` is not a simple token."""
    letters, dot, index = token.partition(".")
    if dot and letters and index.isascii() and index.isdigit() and len(index) < 20:
        return int(index)
    return None


def session_of(token: str) -> bytes:
    """Returns the ID under which a logout is recorded, or b"" for a long-lived token.

    It is the hash of a simple token's letters, or of a JWT without its signature, because a
    signature can have several valid forms.
    """
    identity, dot, _ = token.rpartition(".")
    return digest_of(identity) if dot else b""


class TokenRecord[T]:
    """A member's record of one token."""

    __slots__ = ("digest", "holder", "index", "used_s")

    def __init__(self, digest: bytes, index: int, holder: T, now_s: float) -> None:
        self.digest = digest
        self.index = index
        self.holder = holder
        self.used_s = now_s


class Tokens[T]:
    """A member's table of simple tokens."""

    def __init__(self, ttl_s: float, clock: Callable[[], float]) -> None:
        self._ttl_s = ttl_s
        self._clock = clock
        self._by_digest: dict[bytes, TokenRecord[T]] = {}
        self._by_user: dict[str, dict[bytes, TokenRecord[T]]] = {}
        self._swept_s = clock()

    def __len__(self) -> int:
        return len(self._by_digest)

    def is_full(self, user: str) -> bool:
        """Returns whether the user's next login must be rejected. No valid token is evicted."""
        self.sweep()
        return len(self._by_user.get(user, ())) >= _PER_USER_MAX

    def add(self, user: str, digest: bytes, index: int, holder: T) -> None:
        """Adds the token for a new login."""
        self.sweep()
        now_s, user_tokens = self._clock(), self._by_user.setdefault(user, {})
        self._by_digest[digest] = user_tokens[digest] = TokenRecord(digest, index, holder, now_s)

    def holder_of(self, session: bytes) -> T | None:
        """Returns the holder of a session's token, even if it has expired, or None."""
        record = self._by_digest.get(session)
        return None if record is None else record.holder

    def discard(self, user: str, session: str) -> None:
        """Discards the token of a session that has been ended, if this table has it."""
        digest = bytes.fromhex(session)
        if self._by_user.get(user, {}).pop(digest, None) is not None:
            del self._by_digest[digest]

    def clear(self) -> None:
        """Discards all tokens."""
        self._by_digest.clear()
        self._by_user.clear()

    def find(self, token: str) -> TokenRecord[T] | None:
        """Looks up a token and refreshes its TTL. Returns None if it is unknown or expired."""
        letters, _, index = token.partition(".")
        digest = digest_of(letters)
        record = self._by_digest.get(digest)
        if record is None or not compare_digest(str(record.index), index):
            return None
        return record if self.refresh(record) else None

    def refresh(self, record: TokenRecord[T]) -> bool:
        """Refreshes the token's TTL and returns True, or returns False if it has expired."""
        now_s = self._clock()
        if now_s - record.used_s > self._ttl_s:
            return False
        record.used_s = now_s
        return True

    def sweep(self) -> None:
        """Discards expired tokens, at most once per TTL."""
        if (now_s := self._clock()) - self._swept_s <= self._ttl_s:
            return
        self._swept_s = now_s
        for user, user_tokens in list(self._by_user.items()):
            for record in [
                record for record in user_tokens.values() if now_s - record.used_s > self._ttl_s
            ]:
                del user_tokens[record.digest], self._by_digest[record.digest]
            if not user_tokens:
                del self._by_user[user]
