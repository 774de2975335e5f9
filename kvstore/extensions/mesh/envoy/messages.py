"""Helpers for building Envoy's protobuf messages."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any as Message
from typing import Final

from envoy.config.core.v3.address_pb2 import Address as WireAddress
from envoy.config.core.v3.address_pb2 import SocketAddress
from envoy.config.core.v3.config_source_pb2 import (
    AggregatedConfigSource,
    ApiVersion,
    ConfigSource,
)
from google.protobuf.any_pb2 import Any
from google.protobuf.duration_pb2 import Duration
from google.protobuf.struct_pb2 import Struct
from google.protobuf.wrappers_pb2 import BoolValue, UInt32Value

from kvstore.base.protobuf_wire import bytes_field as embedded
from kvstore.extensions.mesh.envoy.node_metadata import Address
from kvstore.extensions.mesh.envoy.resources import Resource, ResourceType, resource

__all__ = (
    "ADS",
    "Message",
    "boolean",
    "duration",
    "embedded",
    "extension",
    "finished",
    "number",
    "optional_duration",
    "optional_number",
    "packed",
    "socket_address",
    "struct",
)

ADS: Final = ConfigSource(ads=AggregatedConfigSource(), resource_api_version=ApiVersion.V3)
"""The config source for resources delivered on the same ADS stream."""


def packed(message: Message) -> Any:
    """Packs a message into an `Any`."""
    found = Any()
    found.Pack(message, deterministic=True)
    return found


def extension(name: str, config: Message) -> Message:
    """Returns the fields of a `TypedExtensionConfig`, Envoy's or xDS's, for its parent message."""
    return {"name": name, "typed_config": packed(config)}


def finished(kind: ResourceType, name: str, message: Message) -> Resource:
    """Serializes a message into a resource."""
    return resource(kind, name, message.SerializeToString(deterministic=True))


def duration(ms: int) -> Duration:
    """Converts milliseconds to a `Duration`."""
    return Duration(seconds=ms // 1_000, nanos=ms % 1_000 * 1_000_000)


def number(value: int) -> UInt32Value:
    """Wraps an integer in a `UInt32Value`."""
    return UInt32Value(value=value)


def optional_duration(ms: int) -> Duration | None:
    """Like `duration`, but 0 leaves the field unset, so that Envoy's default applies."""
    return duration(ms) if ms else None


def optional_number(value: int) -> UInt32Value | None:
    """Like `number`, but 0 leaves the field unset, so that Envoy's default applies."""
    return number(value) if value else None


def boolean(value: bool) -> BoolValue:
    """Wraps a boolean in a `BoolValue`."""
    return BoolValue(value=value)


def struct(fields: Mapping[str, str]) -> Struct:
    """Converts a string mapping to a `Struct`."""
    found = Struct()
    found.update(fields)
    return found


def socket_address(address: Address) -> WireAddress:
    """Converts an address to Envoy's `Address`."""
    return WireAddress(socket_address=SocketAddress(address=address.ip, port_value=address.port))
