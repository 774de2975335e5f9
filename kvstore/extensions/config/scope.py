"""The keys that a prefix manages, and who may read and change them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, NamedTuple

from kvstore.errors import Code, EtcdError
from kvstore.extensions.config import limits
from kvstore.frontends.http.time_slicing import time_sliced
from kvstore.model.user_keys import as_directory, quoted
from kvstore.pb.rpc_pb2 import RangeRequest, RangeResponse
from kvstore.store.statemachine.tables import prefix_end

if TYPE_CHECKING:
    from kvstore.api.store import StoreApi
    from kvstore.store.statemachine.auth.permissions import UserPermissions

_PAGE_BYTES = 256 * 1024


def invalid(problem: str) -> EtcdError:
    """Returns the error for a request that no state of the cluster would accept."""
    return EtcdError(Code.INVALID_ARGUMENT, f"kvstore: {problem}")


class Contents(NamedTuple):
    """The keys of a scope at one revision, by their names without the prefix."""

    revision: int
    values: dict[bytes, bytes]
    """The keys without a lease, in the order of their names."""
    mod_revisions: dict[bytes, int]
    leased: set[bytes]


class Scope:
    """A prefix, without the parts of it that belong to kvstore itself."""

    def __init__(self, prefix: bytes, reserved: Iterable[bytes], max_request_bytes: int) -> None:
        """Raises EtcdError unless the prefix can hold a configuration."""
        if not prefix:
            raise invalid("the prefix is empty; pass one such as /shop/")
        if len(prefix) > limits.PREFIX_BYTES_MAX:
            raise invalid(f"the prefix has {len(prefix)} bytes (limit {limits.PREFIX_BYTES_MAX})")
        self.prefix = as_directory(prefix)
        self.bytes_max = limits.SIZE_FACTOR * max_request_bytes
        self._value_bytes_max = max_request_bytes
        self._reserved = tuple(sorted(reserved))
        self._check_not_reserved(self.prefix)
        self.spans = list(self._unreserved_spans())
        """The start and the end of each range of keys that the prefix manages."""

    def _unreserved_spans(self) -> Iterator[tuple[bytes, bytes]]:
        start = self.prefix
        for reserved in self._reserved:
            if reserved.startswith(self.prefix):
                if start < reserved:
                    yield start, reserved
                start = max(start, end_of(reserved))
        if start < end_of(self.prefix):
            yield start, end_of(self.prefix)

    def _check_not_reserved(self, key: bytes) -> None:
        if key.startswith(self._reserved):
            owner = next(each for each in self._reserved if key.startswith(each))
            raise invalid(
                f"cannot manage {quoted(key)}: the keys under {quoted(owner)} belong to kvstore or "
                "one of its other APIs; use another prefix"
            )

    def permit(self, permissions: UserPermissions | None, *, writing: bool = False) -> None:
        """Raises EtcdError unless a client may read all of the keys, and write them if asked."""
        if permissions is not None:
            for start, end in self.spans:
                if writing:
                    permissions.write(start, end)
                permissions.read(start, end)

    def is_readable(self, permissions: UserPermissions | None) -> bool:
        """Like `permit` for reading, but returns the decision."""
        return permissions is None or all(permissions.readable.covers(*span) for span in self.spans)

    def check_entry(self, name: bytes, value: bytes) -> None:
        """Raises EtcdError unless a put of this key would be accepted and may be managed."""
        key = self.prefix + name
        self._check_not_reserved(key)
        if len(key) + len(value) > self._value_bytes_max:
            raise invalid(
                f"key {quoted(key)} is too large: {len(key) + len(value)} bytes (limit "
                f"{self._value_bytes_max}); split its value, or raise --max-request-bytes"
            )

    def check_size(self, count: int, size_bytes: int) -> None:
        """Raises EtcdError if this many keys, whose names and values have this size, are too
        many or too large."""
        if count > limits.KEYS_MAX:
            problem = f"more than {limits.KEYS_MAX} keys; split it into narrower prefixes"
        elif size_bytes + count * len(self.prefix) > self.bytes_max:
            problem = (
                f"more than {self.bytes_max} bytes of keys and values; split it into narrower "
                "prefixes, or raise --max-request-bytes"
            )
        else:
            return
        raise invalid(f"the configuration of {quoted(self.prefix)} is too large: {problem}")

    async def read(self, store: StoreApi, revision: int) -> Contents:
        """Returns the keys at a revision that this member has. Raises EtcdError if they exceed the
        limits, without reading the rest."""
        contents = Contents(revision, {}, {}, set())
        cut, size_bytes = len(self.prefix), 0
        for start, end in self.spans:
            request = RangeRequest(key=start, range_end=end, revision=revision, serializable=True)
            async for _, page, _ in store.range_chunks(request, _PAGE_BYTES):
                async for kv in time_sliced(RangeResponse.FromString(page).kvs):
                    name = kv.key[cut:]
                    size_bytes += len(name)
                    if kv.lease:
                        contents.leased.add(name)
                    else:
                        contents.values[name] = value = kv.value
                        contents.mod_revisions[name] = kv.mod_revision
                        size_bytes += len(value)
                self.check_size(len(contents.values) + len(contents.leased), size_bytes)
        return contents


def end_of(prefix: bytes) -> bytes:
    """Returns the first key after those with a prefix that contains a slash."""
    end = prefix_end(prefix)
    assert end is not None
    return end
