"""Hashes and verifies passwords in a thread pool shared fairly among clients.

After repeated failures, attempts are serialized and delayed with exponential backoff. Failures are
tracked per source and user, so a correct password from another source is never delayed.
"""

from __future__ import annotations

import asyncio
import base64
from collections import OrderedDict
from typing import Any, Final

from kvstore.base.async_import import load
from kvstore.base.backoff import exponential_s
from kvstore.base.fair_threads import FairExecutor
from kvstore.errors import PASSWORD_TOO_LONG, TOO_MANY_REQUESTS

_PENDING_MAX: Final = 50
"""The maximum number of pending attempts per source and user."""
_PENDING_IN_BACKOFF_MAX: Final = 10
"""The maximum number of pending attempts once backoff applies."""
_FREE_FAILURES: Final = 5
_FIRST_WAIT_S: Final = 0.25
_LONGEST_WAIT_S: Final = 8.0
_TRACKED_MAX: Final = 10_000
PASSWORD_MAX_BYTES: Final = 72
"""bcrypt ignores input beyond this length."""


class _Attempts:
    """The login attempts of one source for one user."""

    __slots__ = ("backoff_lock", "concurrency", "failures", "pending")

    def __init__(self) -> None:
        self.failures = 0
        """The number of failures since the last success."""
        self.pending = 0
        """The number of pending attempts."""
        self.concurrency = asyncio.Semaphore(_FREE_FAILURES)
        """Limits how many attempts are verified concurrently, before their results are known."""
        self.backoff_lock = asyncio.Lock()
        """Serializes the backoff delays."""


class Passwords:
    """A member's password hasher. `cost` is the bcrypt cost for new hashes."""

    def __init__(self, cost: int) -> None:
        self._cost = cost
        self._executor = FairExecutor()
        self._attempts: OrderedDict[tuple[str, int], _Attempts] = OrderedDict()
        """Attempts by source and hash of the user name (which can be as long as a request). Entries
        with failures are retained, most recent last."""
        self._dummy_hash = b""
        """A dummy hash that is compared for unknown users, so that the check takes equally long."""

    async def hash(self, password: str, source: str) -> str:
        """Returns the base64-encoded bcrypt hash of a password. Raises PASSWORD_TOO_LONG."""
        encoded = password.encode()
        if len(encoded) > PASSWORD_MAX_BYTES:
            raise PASSWORD_TOO_LONG
        bcrypt = await _load_bcrypt()
        salt = bcrypt.gensalt(self._cost, prefix=b"2a")
        hashed = await self._executor.run(lambda: bcrypt.hashpw(encoded, salt), source)
        return base64.b64encode(hashed).decode()

    async def matches(self, user: str, password: str, hashed: bytes | None, source: str) -> bool:
        """Returns whether the password matches `hashed`, which is None for an unknown user."""
        key = source, hash(user)
        attempts = self._attempts.setdefault(key, _Attempts())
        if attempts.pending >= (
            _PENDING_IN_BACKOFF_MAX if attempts.failures >= _FREE_FAILURES else _PENDING_MAX
        ):
            raise TOO_MANY_REQUESTS
        attempts.pending += 1
        try:
            async with attempts.concurrency:
                await _back_off(attempts)
                correct = await self._compare(password, hashed, source)
            attempts.failures = 0 if correct else attempts.failures + 1
            return correct
        finally:
            attempts.pending -= 1
            self._remember(key, attempts)

    async def _compare(self, password: str, hashed: bytes | None, source: str) -> bool:
        bcrypt = await _load_bcrypt()
        if hashed is None and not self._dummy_hash:
            self._dummy_hash = bcrypt.gensalt(self._cost, prefix=b"2a") + b"." * 31
        compared = self._dummy_hash if hashed is None else hashed

        def compare() -> bool:
            try:
                return bool(bcrypt.checkpw(password.encode()[:PASSWORD_MAX_BYTES], compared))
            except ValueError:  # not a bcrypt hash, so no password matches it
                return False

        return await self._executor.run(compare, source) and hashed is not None

    def _remember(self, key: tuple[str, int], attempts: _Attempts) -> None:
        """Retains entries with failures, evicting the oldest, and discards idle ones without."""
        if self._attempts.get(key) is not attempts:
            return
        if attempts.failures:
            self._attempts.move_to_end(key)
            if len(self._attempts) > _TRACKED_MAX:
                self._attempts.popitem(last=False)
        elif not attempts.pending:
            del self._attempts[key]


async def _back_off(attempts: _Attempts) -> None:
    """Applies the backoff delay serially, so that concurrent guesses gain nothing."""
    if attempts.failures < _FREE_FAILURES:
        return
    async with attempts.backoff_lock:
        delayed = attempts.failures - _FREE_FAILURES + 1
        await asyncio.sleep(exponential_s(delayed, _FIRST_WAIT_S, _LONGEST_WAIT_S))


async def _load_bcrypt() -> Any:
    """Imports bcrypt on first use."""
    await load("bcrypt")
    import bcrypt

    return bcrypt
