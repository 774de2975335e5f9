"""The stored versions of one prefix. They are ordinary keys, so compaction does not remove them.

    /kvstore/config/versions/<prefix>/<number>             a `Version` message
    /kvstore/config/data/<prefix>/<number>/values/<part>   the applied keys after the version
    /kvstore/config/data/<prefix>/<number>/undo/<part>     the former values of the changed keys

The prefix is percent-encoded. A key counts as *applied* once a request has mentioned it. The two
mappings are encoded with msgpack and zlib, and split into parts that any client can read.

These keys are outside the prefix, so that applications do not see them, and its users cannot forge
an author.
"""

from __future__ import annotations

import asyncio
import zlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final
from urllib.parse import quote, unquote_to_bytes

import msgpack

from kvstore.errors import Code, EtcdError
from kvstore.extensions.config.limits import HISTORY_ROOT, VERSION_BYTES_MIN
from kvstore.extensions.config.plan import Values
from kvstore.extensions.config.scope import end_of
from kvstore.model.user_keys import directories_of, quoted
from kvstore.pb import config_pb2 as pb
from kvstore.pb.rpc_pb2 import Compare, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest

if TYPE_CHECKING:
    from kvstore.api.store import StoreApi

VERSIONS_ROOT: Final = HISTORY_ROOT + b"versions/"
_DATA_ROOT: Final = HISTORY_ROOT + b"data/"
_VALUES: Final = b"/values/"
_UNDO: Final = b"/undo/"
_PART_BYTES: Final = 512 * 1024
_FASTEST: Final = 1


def parse_version_key(key: bytes) -> tuple[bytes, int]:
    """Returns the prefix and the number in a key under `VERSIONS_ROOT`. Raises ValueError."""
    prefix, number = key.removeprefix(VERSIONS_ROOT).split(b"/")
    return unquote_to_bytes(prefix), int(number)


def parse_version(value: bytes, create_revision: int) -> pb.Version:
    """Decodes a stored version. Its revision was not known when it was written."""
    version = pb.Version.FromString(value)
    version.revision = create_revision
    return version


class History:
    """Reads the versions of a prefix, and adds its changes to transactions."""

    def __init__(self, store: StoreApi, prefix: bytes) -> None:
        self._store = store
        self._prefix = prefix
        self._versions = VERSIONS_ROOT + _folder(prefix)
        self._data = _DATA_ROOT + _folder(prefix)

    # ---- reading ---------------------------------------------------------------------------

    async def versions(self) -> tuple[int, list[pb.Version]]:
        """Returns the cluster's revision, and the versions at that revision, oldest first."""
        request = RangeRequest(key=self._versions, range_end=end_of(self._versions))
        revision, (found,) = await self._store.ranges([request], linearizable=True)
        return revision, [parse_version(kv.value, kv.create_revision) for kv in found.kvs]

    async def values(self, number: int, revision: int) -> Values:
        """Returns all applied keys that existed after a version."""
        return await self._mapping(number, _VALUES, revision)

    async def undo(self, number: int, revision: int) -> Values:
        """Returns the values that the keys which a version has changed had before it."""
        return await self._mapping(number, _UNDO, revision)

    async def _mapping(self, number: int, kind: bytes, revision: int) -> Values:
        start = self._data + _padded(number) + kind
        request = RangeRequest(
            key=start, range_end=end_of(start), revision=revision, serializable=True
        )
        parts = b"".join([kv.value for kv in (await self._store.range(request)).kvs])
        try:
            mapping: Values = msgpack.unpackb(await asyncio.to_thread(zlib.decompress, parts))
        except zlib.error, ValueError:
            raise EtcdError(
                Code.FAILED_PRECONDITION,
                f"kvstore: cannot read version {number} of {quoted(self._prefix)}: its keys under "
                f"{quoted(self._data)} were changed; an administrator can discard the history with "
                "`kvstore config delete-history`",
            ) from None
        return mapping

    async def values_of_version(
        self, versions: Sequence[pb.Version], number: int, revision: int
    ) -> Values:
        """Returns the keys that a rollback to a version wants.

        A key that only later versions have changed gets the value from before the first of them.
        That is all that is known of the version just before the oldest.
        """
        if not versions or not versions[0].number - 1 <= number <= versions[-1].number:
            raise self.not_found(versions, number)
        desired: dict[bytes, bytes | None] = {}
        for later in range(versions[-1].number, number, -1):
            desired.update(await self.undo(later, revision))
        if number >= versions[0].number:
            desired.update(await self.values(number, revision))
        return desired

    def not_found(self, versions: Sequence[pb.Version], number: int) -> EtcdError:
        """Returns the error for a version that is not among the retained ones."""
        if versions:
            problem = (
                f"has no version {number}: the oldest that is retained is {versions[0].number}, "
                f"and the latest is {versions[-1].number}"
            )
        else:
            problem = "has no history; `kvstore config history` lists the prefixes that have one"
        return EtcdError(Code.NOT_FOUND, f"kvstore: {quoted(self._prefix)} {problem}")

    # ---- writing ---------------------------------------------------------------------------

    def require_no_version_since(self, txn: TxnRequest, revision: int) -> None:
        """Makes `txn` fail if this prefix, a wider or a narrower one has got a later version."""
        wider = directories_of(self._prefix[:-1])
        # Without its final slash, the folder of this prefix starts those of all narrower ones.
        for start in (*(VERSIONS_ROOT + _folder(each) for each in wider), self._versions[:-1]):
            txn.compare.add(
                key=start,
                range_end=end_of(start),
                target=Compare.MOD,
                result=Compare.LESS,
                mod_revision=revision + 1,
            )

    async def append(
        self, txn: TxnRequest, version: pb.Version, values: Values, undo: Values
    ) -> None:
        """Makes `txn` store a version, and sets the version's size."""
        number = _padded(version.number)
        part_bytes = min(_PART_BYTES, self._store.max_request_bytes)
        puts = []
        for kind, mapping in ((_VALUES, values), (_UNDO, undo)):
            data = await asyncio.to_thread(zlib.compress, msgpack.packb(mapping), _FASTEST)
            for start in range(0, len(data), part_bytes):
                key = self._data + number + kind + _padded(start)
                puts.append(PutRequest(key=key, value=data[start : start + part_bytes]))
        header = PutRequest(key=self._versions + number, value=version.SerializeToString())
        size_bytes = sum(len(put.key) + len(put.value) for put in (*puts, header))
        version.size_bytes = max(size_bytes, VERSION_BYTES_MIN)
        header.value = version.SerializeToString()
        for put in (*puts, header):
            txn.success.add(request_put=put)

    def delete(self, txn: TxnRequest, up_to: int | None = None) -> None:
        """Makes `txn` delete the versions up to a number, by default all. The response of the
        first added operation counts them."""
        for folder in (self._versions, self._data):
            end = end_of(folder) if up_to is None else folder + _padded(up_to + 1)
            txn.success.add(request_delete_range=DeleteRangeRequest(key=folder, range_end=end))


def _folder(prefix: bytes) -> bytes:
    return quote(prefix, safe="").encode() + b"/"


def _padded(number: int) -> bytes:
    """Formats a number so that keys sort by it."""
    return b"%012d" % number
