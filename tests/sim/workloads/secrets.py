"""Fast, deterministic replacements for password hashing and token generation.

A real hash takes at least a millisecond, and the simulator does not need its security.
"""

from __future__ import annotations

import string
from collections.abc import Sequence
from hashlib import sha256
from types import SimpleNamespace
from typing import Any

from tests.sim.prng import Prng

__all__ = ("replacements",)


class _Hashes:
    """The subset of `bcrypt` that the product uses, with hashes of the same length."""

    def __init__(self, rng: Prng) -> None:
        self._rng = rng

    def gensalt(self, rounds: int, prefix: bytes) -> bytes:
        return b"$%s$%02d$%022x" % (prefix, rounds, self._rng.next64())

    def hashpw(self, password: bytes, salt: bytes) -> bytes:
        return salt + sha256(salt + password).hexdigest()[:31].encode()

    def checkpw(self, password: bytes, hashed: bytes) -> bool:
        return self.hashpw(password, hashed[:-31]) == hashed


def replacements(rng: Prng) -> Sequence[tuple[str, Any]]:
    """Returns (dotted name, replacement) pairs to patch while a seed runs."""
    hashes = _Hashes(rng.fork("hashes"))
    letters = rng.fork("letters")

    async def library() -> _Hashes:
        return hashes

    def new_letters() -> str:
        return "".join(letters.pick(string.ascii_letters) for _ in range(16))

    passwords = SimpleNamespace(token_bytes=lambda _size: new_letters().encode())
    return (
        ("kvstore.extensions.zookeeper.session.secrets", passwords),
        ("kvstore.security.passwords._load_bcrypt", library),
        ("kvstore.frontends.grpc.services.auth.new_letters", new_letters),
        ("kvstore.frontends.grpc.services.tokens.new_secret", lambda: f"kvstore-{new_letters()}"),
    )
