"""Reads keys on demand, all at one revision, and records which were read.

The first read is linearizable and fixes the revision, so a snapshot is never older than an earlier
one, whichever member serves it. The methods block, because templates call them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from itertools import batched, groupby
from typing import Any, Final

from kvstore.agent.on_change.key_names import (
    SECRETS_PREFIX,
    directories_of,
    hidden_directory,
    quoted,
)
from kvstore.client import operations
from kvstore.client.call import Unary, as_is
from kvstore.client.errors import InvalidRequestError, PermissionDeniedError
from kvstore.client.keys import prefix_end
from kvstore.client.limits import SCAN_PAGE
from kvstore.client.txn import Get, Txn

BATCH_KEYS: Final = 100
"""Keys per transaction when reading ahead. By default, members accept 128 operations."""
SNAPSHOT_BYTES_MAX: Final = 256 * 1024**2
"""Maximum size of the keys and values of one snapshot."""


class BadKeyError(Exception):
    """A key is missing, may not be read, or cannot be used. The message never has its value."""


class KeySnapshot:
    """The store at one revision. Methods raise BadKeyError, or KvError if a request fails."""

    def __init__(self, call: Callable[[Unary[Any]], Any], expected: Collection[bytes] = ()) -> None:
        """`call` executes an operation. The `expected` keys are read ahead in batches."""
        self._call = call
        self._expected = expected
        self._values: dict[bytes, bytes | None] = {}
        self._listings: dict[bytes, dict[bytes, bytes]] = {}
        self._size_bytes = 0
        self.revision = 0
        """The revision of all reads, or 0 before the first."""
        self.keys: set[bytes] = set()
        """The single keys that were read, including missing ones."""

    @property
    def prefixes(self) -> Collection[bytes]:
        """The prefixes that were listed."""
        return self._listings.keys()

    def get(self, key: bytes) -> bytes | None:
        """Returns a key's value, or None if it does not exist."""
        _check_visible(key)
        for directory in directories_of(key):
            if directory in self._listings:
                return self._listings[directory].get(key[len(directory) :])
        self._read_ahead()
        if key not in self._values:
            with _naming_denials(f"key {quoted(key)}"):
                self._store(key, self._read(operations.range(key, revision=self.revision)))
        self.keys.add(key)
        return self._values[key]

    def listing(self, prefix: bytes) -> dict[bytes, bytes]:
        """Returns the values under a prefix that ends with a slash, by relative name, in order."""
        _check_visible(prefix)
        if prefix not in self._listings:
            with _naming_denials(f"prefix {quoted(prefix)}"):
                self._listings[prefix] = {
                    kv.key[len(prefix) :]: kv.value for kv in self._scan(prefix)
                }
        return self._listings[prefix]

    def _read_ahead(self) -> None:
        expected, self._expected = self._expected, ()
        for keys in batched(sorted(expected), BATCH_KEYS, strict=False):
            txn = Txn().then(*(Get(key, revision=self.revision) for key in keys))
            # After a rejection, the keys that are still needed are read one by one.
            with suppress(PermissionDeniedError, InvalidRequestError):
                for key, each in zip(keys, self._read(txn.build()).responses, strict=True):
                    self._store(key, each.response_range)

    def _store(self, key: bytes, response: Any) -> None:
        self._charge(response)
        self._values[key] = response.kvs[0].value if response.kvs else None

    def _scan(self, prefix: bytes) -> Iterator[Any]:
        """Yields the visible keys. It reads names first, so that no hidden value is downloaded."""
        start, end = prefix, prefix_end(prefix)
        while True:
            page = self._range(start, end, keys_only=True, limit=SCAN_PAGE)
            names: list[bytes] = [kv.key for kv in page.kvs]
            for hidden, group in groupby(names, hidden_directory):
                if not hidden:
                    run = list(group)
                    response = self._range(run[0], run[-1] + b"\0")
                    self._charge(response)
                    yield from response.kvs
            if not page.more:
                return
            hidden = hidden_directory(names[-1])
            start = prefix_end(hidden) if hidden else names[-1] + b"\0"

    def _range(self, start: bytes, end: bytes, *, keys_only: bool = False, limit: int = 0) -> Any:
        return self._read(
            operations.range(
                start, range_end=end, revision=self.revision, keys_only=keys_only, limit=limit
            )
        )

    def _read(self, operation: Unary[Any]) -> Any:
        response = self._call(operation._replace(convert=as_is))
        self.revision = self.revision or response.header.revision
        return response

    def _charge(self, response: Any) -> None:
        self._size_bytes += response.ByteSize()
        if self._size_bytes > SNAPSHOT_BYTES_MAX:
            raise BadKeyError(
                f"the keys are too large: more than {SNAPSHOT_BYTES_MAX} bytes; read fewer keys or "
                "a longer prefix"
            )


def _check_visible(key: bytes) -> None:
    hidden = hidden_directory(key)
    if hidden == SECRETS_PREFIX:
        raise BadKeyError(
            f"cannot read {quoted(key)}: secrets are not written to files or variables; let the "
            "application read it, for example with `kvstore secret get`"
        )
    if hidden:
        raise BadKeyError(
            f"cannot read {quoted(key)}: {quoted(hidden)} holds kvstore's own records; read a key "
            "outside it"
        )


@contextmanager
def _naming_denials(subject: str) -> Iterator[None]:
    try:
        yield
    except PermissionDeniedError as denial:
        remedy = denial.detail or "grant the user permission to read it"
        raise BadKeyError(f"cannot read {subject}: permission denied; {remedy}") from None
