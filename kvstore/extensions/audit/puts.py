"""Extracts the audited fields of many puts at once.

Concatenated protobuf messages parse as one message in which repeated fields accumulate. The types
here declare a put's fields as repeated, so two calls to the parser replace two for each put.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor_pb2 import FieldDescriptorProto as Field
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.message import DecodeError

from kvstore.pb.rpc_pb2 import PutRequest

__all__ = ("keys_and_leases", "revisions")


def _message_types() -> dict[str, Any]:
    file = FileDescriptorProto(name="puts.proto", syntax="proto3")
    requests = file.message_type.add(name="Requests").field
    requests.add(name="key", number=1, type=Field.TYPE_BYTES, label=Field.LABEL_REPEATED)
    requests.add(name="value", number=2, type=Field.TYPE_BYTES)
    requests.add(name="lease", number=3, type=Field.TYPE_INT64, label=Field.LABEL_REPEATED)
    headers = file.message_type.add(name="Headers").field
    headers.add(name="revision", number=3, type=Field.TYPE_INT64, label=Field.LABEL_REPEATED)
    file.message_type.add(name="Responses").field.add(name="header", number=1, type_name="Headers")
    return message_factory.GetMessages([file], descriptor_pool.DescriptorPool())


_TYPES: Final = _message_types()


def keys_and_leases(requests: Sequence[bytes]) -> tuple[Sequence[bytes], Sequence[int]]:
    """Returns the key and the lease of each encoded request of a successful put."""
    try:
        merged = _TYPES["Requests"].FromString(b"".join(requests))
    except DecodeError:  # an unknown field that looks like a packed list of leases
        pass
    else:
        # Every request has a key, so equal counts mean that none has two.
        if len(merged.key) == len(requests) and not merged.lease:
            return merged.key[:], [0] * len(requests)
    parsed = [PutRequest.FromString(each) for each in requests]
    return [each.key for each in parsed], [each.lease for each in parsed]


def revisions(responses: Sequence[bytes]) -> Sequence[int]:
    """Returns the revision of each encoded response."""
    found: list[int] = _TYPES["Responses"].FromString(b"".join(responses)).header.revision[:]
    return found
