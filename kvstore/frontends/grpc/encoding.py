"""The few parts of the protobuf wire format that are encoded by hand."""

from __future__ import annotations

from google.protobuf.message import Message

from kvstore.base.protobuf_wire import varint


def serialize(message: Message, header: bytes = b"") -> bytes:
    """Serializes a response, prepending `header`, the already encoded header field."""
    body: bytes = message.SerializeToString()
    return header + body


def length_delimited(field: int, content: bytes) -> bytes:
    """Encodes a bytes, string or message field as tag, length and content."""
    return prefix(field, len(content)) + content


def prefix(field: int, length: int) -> bytes:
    """Encodes the tag and length that precede a length-delimited field's content."""
    return varint(field << 3 | 2) + varint(length)
