"""Reads keys on demand, all at one revision, and records which were read.

The first read is linearizable and fixes the revision, so a snapshot is never older than an earlier
one, whichever member serves it. The methods block, because templates call them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from itertools import batched
from typing import Any, Final

from kvstore.agent.on_change.key_names import is_secret
from kvstore.client import operations
from kvstore.client.call import Unary, as_is
from kvstore.client.errors import InvalidRequestError, PermissionDeniedError
from kvstore.client.keys import prefix_end
from kvstore.client.limits import SCAN_PAGE
from kvstore.client.txn import Get, Txn
from kvstore.model.user_keys import directories_of, quoted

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
        self.leased: set[bytes] = set()
        """The listed keys that have a lease."""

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
                found = list(self._scan(prefix))
            self._listings[prefix] = {kv.key[len(prefix) :]: kv.value for kv in found}
            self.leased.update(kv.key for kv in found if kv.lease)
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
        """Yields the keys under a prefix, except secrets."""
        start, end = prefix, prefix_end(prefix)
        while True:
            page = self._read(
                operations.range(start, range_end=end, revision=self.revision, limit=SCAN_PAGE)
            )
            self._charge(page)
            yield from (kv for kv in page.kvs if not is_secret(kv.key))
            if not page.more:
                return
            start = page.kvs[-1].key + b"\0"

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
    if is_secret(key):
        raise BadKeyError(
            f"cannot read {quoted(key)}: secrets are not written to files or variables; let the "
            "application read it, for example with `kvstore secret get`"
        )


@contextmanager
def _naming_denials(subject: str) -> Iterator[None]:
    try:
        yield
    except PermissionDeniedError as denial:
        remedy = denial.detail or "grant the user permission to read it"
        raise BadKeyError(f"cannot read {subject}: permission denied; {remedy}") from None
