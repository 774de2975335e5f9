"""The file format of `consul snapshot save`. Performs no I/O.

The archive is Consul's: a gzip-compressed tar file with `meta.json`, `state.bin` and `SHA256SUMS`.
`state.bin` has Consul's framing, which `consul snapshot inspect` parses, around kvstore's records:

    {"LastIndex": revision, "Format": "kvstore", "Version": 1, "Records": count}
    type, {"Kind": kind, "Key": name, "Value": bytes, "Flags": n, "LockIndex": n}
    ...

Each item is msgpack. A record's name is relative to its kind, so it cannot refer to other data.
"""

from __future__ import annotations

import gzip
import json
import tarfile
import zlib
from collections.abc import Iterator, Mapping, Sequence
from hashlib import sha256
from io import BytesIO
from typing import Any, Final, NamedTuple

import msgpack

from kvstore.extensions.consul import limits
from kvstore.model.names import ValidationError

KEY: Final = b"key"
QUERY: Final = b"query"
NODE: Final = b"node"
SERVICE: Final = b"service"
_CONSUL_TYPES: Final = {NODE: 0, SERVICE: 0, KEY: 2, QUERY: 7}
"""The message type under which `consul snapshot inspect` counts each kind."""

_FORMAT: Final = b"kvstore"
_VERSION: Final = 1
_RAFT_VERSION: Final = 1000
"""The version in `meta.json`. A Consul server rejects it before it discards its own state."""
_META: Final = "meta.json"
_STATE: Final = "state.bin"
_SUMS: Final = "SHA256SUMS"
_FILES: Final = (_META, _STATE, _SUMS)
_FIELDS: Final = (b"Kind", b"Key", b"Value", b"Flags", b"LockIndex")
_FIELDS_MAX: Final = 16
_SUMS_BYTES_MAX: Final = 1024
_UINT64_MAX: Final = (1 << 64) - 1


class Record(NamedTuple):
    """A key, prepared query, node or service in a snapshot."""

    kind: bytes
    name: bytes
    value: bytes
    flags: int = 0
    lock_index: int = 0


# ---- writing -------------------------------------------------------------------------------------


def encode_record(record: Record) -> bytes:
    """Serializes a record for `write_archive`."""
    numbers = (min(each, _UINT64_MAX) for each in (record.flags, record.lock_index))
    fields = dict(zip(_FIELDS, (record.kind, record.name, record.value, *numbers), strict=True))
    return _pack(_CONSUL_TYPES[record.kind]) + _pack(fields)


def _pack(value: Any) -> bytes:
    # Consul's decoder predates msgpack's binary type.
    encoded: bytes = msgpack.packb(value, use_bin_type=False)
    return encoded


def write_archive(records: Sequence[bytes], revision: int, term: int, now_ms: int) -> bytes:
    """Returns the archive of encoded records. Slow; call it in a thread."""
    header = {
        "LastIndex": revision,
        "Format": _FORMAT,
        "Version": _VERSION,
        "Records": len(records),
    }
    state = b"".join((_pack(header), *records))
    meta = {
        "Version": _RAFT_VERSION,
        "ID": f"{term}-{revision}-{now_ms}",
        "Index": revision,
        "Term": term,
        "Size": len(state),
    }
    files = {_META: json.dumps(meta).encode() + b"\n", _STATE: state}
    files[_SUMS] = b"".join(line + b"\n" for line in _checksums(files))
    output = BytesIO()
    with gzip.GzipFile(fileobj=output, mode="wb", compresslevel=1, mtime=0) as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode, entry.mtime = len(content), 0o600, now_ms // 1000
            archive.write(entry.tobuf(tarfile.USTAR_FORMAT))
            archive.write(content)
            archive.write(bytes(-len(content) % tarfile.BLOCKSIZE))
        # Consul rejects the additional padding that `tarfile` writes after the end marker.
        archive.write(bytes(2 * tarfile.BLOCKSIZE))
    return output.getvalue()


def _checksums(files: Mapping[str, bytes | memoryview]) -> list[bytes]:
    return [f"{sha256(files[name]).hexdigest()}  {name}".encode() for name in (_META, _STATE)]


# ---- reading -------------------------------------------------------------------------------------


def read_archive(data: bytes) -> bytes:
    """Verifies an archive and returns `state.bin`. Raises `ValidationError`. Slow; call it in a
    thread."""
    files = _files(memoryview(_decompress(data)))
    for name in _FILES:
        if name not in files:
            raise _corrupt(f"{name} is missing")
    listed = bytes(files[_SUMS][:_SUMS_BYTES_MAX]).splitlines()
    if sorted(listed) != sorted(_checksums(files)):
        raise _corrupt(f"the checksums in {_SUMS} do not match")
    return bytes(files[_STATE])


def _decompress(data: bytes) -> bytes:
    decompressor = zlib.decompressobj(wbits=zlib.MAX_WBITS | 16)  # expects a gzip header
    try:
        content = decompressor.decompress(data, limits.SNAPSHOT_ARCHIVE_BYTES_MAX + 1)
    except zlib.error as error:
        raise _corrupt(f"it is not a valid gzip file ({error})") from None
    if len(content) > limits.SNAPSHOT_ARCHIVE_BYTES_MAX:
        raise ValidationError(
            f"the snapshot is too large: over {limits.SNAPSHOT_BYTES_MAX} bytes uncompressed"
        )
    if not decompressor.eof:
        raise _corrupt("it is empty or truncated")
    if decompressor.unused_data:
        raise _corrupt("data follows the end of the archive")
    return content


def _files(content: memoryview) -> dict[str, memoryview]:
    """Returns the files of a tar archive. Unlike `tarfile.open`, does not interpret links, sparse
    files or extended headers, none of which a snapshot has."""
    files: dict[str, memoryview] = {}
    block = tarfile.BLOCKSIZE
    while any(content[:block]):
        try:
            entry = tarfile.TarInfo.frombuf(bytes(content[:block]), "utf-8", "replace")
        except tarfile.HeaderError as error:
            raise _corrupt(f"it is not a valid tar file ({error})") from None
        if entry.name not in _FILES or entry.name in files or entry.type != tarfile.REGTYPE:
            raise _corrupt(f"it has the unexpected entry {entry.name!r}")
        if not 0 <= entry.size <= len(content) - block:
            raise _corrupt(f"{entry.name} is truncated")
        files[entry.name] = content[block : block + entry.size]
        content = content[block + entry.size + -entry.size % block :]
    return files


def read_records(state: bytes) -> Iterator[Record]:
    """Yields the records in `state.bin`. Raises `ValidationError`, possibly after the last one."""
    unpacker = msgpack.Unpacker(
        BytesIO(state),
        raw=True,
        max_buffer_size=len(state) + 1,
        max_array_len=0,
        max_map_len=_FIELDS_MAX,
        object_hook=_flat,
    )

    def unpack() -> Any:
        try:
            return unpacker.unpack()
        except ValueError, msgpack.UnpackException:
            raise _corrupt(f"{_STATE} is malformed at byte {unpacker.tell()}") from None

    for number in range(_record_count(unpack())):
        consul_type, fields = unpack(), unpack()
        match [fields.get(name) for name in _FIELDS] if isinstance(fields, dict) else None:
            case [bytes(kind), bytes(name), bytes(value), int(flags), int(lock_index)] if (
                kind in _CONSUL_TYPES
                and consul_type == _CONSUL_TYPES[kind]
                and min(flags, lock_index) >= 0
            ):
                yield Record(kind, name, value, int(flags), int(lock_index))
            case _:
                raise _corrupt(f"record {number + 1} is malformed")
    if unpacker.tell() != len(state):
        raise _corrupt("data follows the last record")


def _flat(fields: dict[bytes, Any]) -> dict[bytes, Any]:
    """Rejects nested maps, which take far more memory than their encoding."""
    if dict in map(type, fields.values()):
        raise ValueError("nested map")
    return fields


def _record_count(header: Any) -> int:
    if not isinstance(header, dict) or b"LastIndex" not in header:
        raise _corrupt(f"{_STATE} has no header")
    if header.get(b"Format") != _FORMAT:
        raise ValidationError(
            "the snapshot was saved by a Consul server, whose state format kvstore does not read; "
            "copy that server's data with `kvstore service import --from consul URL --keys`"
        )
    version, count = header.get(b"Version"), header.get(b"Records")
    if type(version) is not int or type(count) is not int or count < 0:
        raise _corrupt(f"the header of {_STATE} is malformed")
    if version != _VERSION:
        raise ValidationError(
            f"the snapshot has format version {version}, but this member reads version "
            f"{_VERSION}; upgrade kvstore"
        )
    if count > limits.SNAPSHOT_RECORDS_MAX:
        raise ValidationError(
            f"the snapshot is too large: {count} records (limit {limits.SNAPSHOT_RECORDS_MAX})"
        )
    return count


def _corrupt(reason: str) -> ValidationError:
    return ValidationError(
        f"the snapshot is corrupt: {reason}; use an unmodified file from `consul snapshot save`"
    )
