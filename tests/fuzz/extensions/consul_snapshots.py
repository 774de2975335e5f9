"""Fuzz targets for the archives that `consul snapshot restore` uploads."""

from __future__ import annotations

import gzip
import json

import msgpack

from kvstore.extensions.consul.catalog.nodes import ConsulNode
from kvstore.extensions.consul.model.services import instance_of
from kvstore.extensions.consul.snapshot.archive import (
    KEY,
    NODE,
    QUERY,
    SERVICE,
    Record,
    encode_record,
    read_archive,
    read_records,
    write_archive,
)
from kvstore.extensions.consul.snapshot.state import validate
from kvstore.model.instances import encode
from kvstore.model.names import ValidationError
from tests.fuzz.registry import Target, stateless

__all__ = ("TARGETS",)


def _archives() -> list[bytes]:
    instance = instance_of({"Service": "web", "Port": 80, "Tags": ["v1"]}, "10.0.0.1")
    records = (
        Record(KEY, b"app/db", b"postgres://db", 7, 1),
        Record(QUERY, b"q", json.dumps({"ID": "q", "Service": {"Service": "web"}}).encode()),
        Record(NODE, b"n%2F1", ConsulNode("n/1", "10.0.0.1", external=True).encode()),
        Record(SERVICE, f"web/{instance.id}".encode(), encode(instance)),
    )
    groups = [(), records, *((each,) for each in records)]
    return [write_archive(list(map(encode_record, each)), 5, 2, 1_000) for each in groups]


def _state(data: bytes) -> None:
    """Checks that every accepted record round-trips."""
    records = list(read_records(data))
    for record in records:
        validate(record)
    header = {"LastIndex": 1, "Format": "kvstore", "Version": 1, "Records": len(records)}
    again = b"".join((msgpack.packb(header), *map(encode_record, records)))
    assert list(read_records(again)) == records


def _tar(data: bytes) -> None:
    """Compresses the input, so that mutations reach the tar parser."""
    _state(read_archive(gzip.compress(data, 1)))


TARGETS = (
    Target(
        name="Consul snapshot archive",
        open=stateless(_tar),
        declared=(ValidationError,),
        seeds=lambda: [gzip.decompress(each) for each in _archives()],
        words=(b"meta.json", b"state.bin", b"SHA256SUMS", b"\xff" * 12),
    ),
    Target(
        name="Consul snapshot state",
        open=stateless(_state),
        declared=(ValidationError,),
        seeds=lambda: [read_archive(each) for each in _archives()],
        words=(b"\xa3key", b"\xa4node", b"\xa5query", b"\xa7service", b"\x80", b"\xc0", b"../"),
    ),
)
