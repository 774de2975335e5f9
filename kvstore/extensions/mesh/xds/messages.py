"""Decodes xDS requests and encodes xDS responses.

A resource sent to many clients is encoded once. SDS secrets contain only the paths of files on the
gateway's host, never their contents.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import count
from typing import Any, Final, NamedTuple

from envoy.config.core.v3.base_pb2 import ControlPlane
from envoy.service.discovery.v3.discovery_pb2 import (
    DeltaDiscoveryRequest,
    DeltaDiscoveryResponse,
    DiscoveryRequest,
    DiscoveryResponse,
    Resource,
    ResourceError,
)
from google.protobuf.any_pb2 import Any as Packed
from google.protobuf.message import DecodeError

from kvstore.errors import Code, EtcdError
from kvstore.extensions.mesh.envoy.gateway.tls import SECRET, secret_of
from kvstore.extensions.mesh.envoy.messages import embedded, packed
from kvstore.extensions.mesh.envoy.node_metadata import Dialect, XdsClient, client_of_node
from kvstore.extensions.mesh.envoy.resources import ResourceType
from kvstore.extensions.mesh.xds.cache import CacheEntry
from kvstore.extensions.mesh.xds.delta import DeltaRequest
from kvstore.extensions.mesh.xds.sotw import SotwRequest
from kvstore.model.names import ValidationError
from kvstore.pb.xds_outline_pb2 import XdsRequestOutline

NAMES_MAX: Final = 20_000
"""Maximum resources of one type that a client may subscribe to by name."""
TOO_MANY_NAMES: Final = EtcdError(
    Code.RESOURCE_EXHAUSTED,
    f"discovery: too many subscriptions; the maximum is {NAMES_MAX} resources per type",
)
OTHER_BYTES_MAX: Final = 512 * 1024
"""Maximum size of a request without its resource names."""
METADATA_VALUES_MAX: Final = 10_000
"""Maximum number of values in the `kvstore` field of a node's metadata. An upstream takes up to
five."""
CACHED_REQUEST_BYTES_MAX: Final = 256
"""Requests up to this size are cached, so that identical ones are parsed only once."""
REQUEST_CACHE_SIZE: Final = 4_096
"""Capacity of the request cache."""

__all__ = (
    "NAMES_MAX",
    "SECRET",
    "TOO_MANY_NAMES",
    "ClientInfo",
    "ParsedRequest",
    "read_request",
    "response",
    "secrets",
)

_KINDS: Final = {str(kind): kind for kind in ResourceType}
_GRPC: Final = "grpc"
"""The user agent prefix of gRPC libraries in all languages."""


class ClientInfo(NamedTuple):
    """A client's identity, as reported in its node message."""

    node: XdsClient
    agent: str
    """The client's user agent and version."""


class ParsedRequest(NamedTuple):
    """A decoded request."""

    request: DeltaRequest | SotwRequest | None
    """None if the resource type is not one of the four cached types."""
    type_url: str
    names: tuple[str, ...]
    """The requested resource names."""
    client: ClientInfo | None
    """The sender. Only the first request of a stream includes it."""
    error: str = ""
    """The NACK message, if `request` is None."""


def read_request(payload: bytes, *, sotw: bool) -> ParsedRequest:
    """Decodes a request. Raises EtcdError if it is invalid or too large.

    Small requests are cached, because many clients send the same acknowledgment.
    """
    return (_read_cached if len(payload) <= CACHED_REQUEST_BYTES_MAX else _read)(payload, sotw)


def _read(payload: bytes, sotw: bool) -> ParsedRequest:
    kind = DiscoveryRequest if sotw else DeltaDiscoveryRequest
    try:
        _check_size(XdsRequestOutline.FromString(payload))
        message = kind.FromString(payload)
    except DecodeError as error:
        raise EtcdError(Code.INVALID_ARGUMENT, f"discovery: malformed request: {error}") from None
    client = _client(message.node) if message.HasField("node") else None
    names = tuple(message.resource_names if sotw else message.resource_names_subscribe)
    resource_type = _KINDS.get(message.type_url)
    request = None if resource_type is None else _request(resource_type, message, names, sotw=sotw)
    nack_message = "" if request else message.error_detail.message
    return ParsedRequest(request, message.type_url, names, client, nack_message)


def _check_size(outline: XdsRequestOutline) -> None:
    """Rejects a request whose decoding would block the event loop."""
    for field, names in outline.ListFields():
        if len(names) > NAMES_MAX:
            raise TOO_MANY_NAMES
        outline.ClearField(field.name)
    if (size := outline.ByteSize()) > OTHER_BYTES_MAX:
        raise EtcdError(
            Code.RESOURCE_EXHAUSTED,
            f"discovery: request is too large: {size} bytes without its resource names (limit "
            f"{OTHER_BYTES_MAX}); send less node metadata",
        )


_read_cached: Final = lru_cache(maxsize=REQUEST_CACHE_SIZE)(_read)
"""Cached `_read`. Most requests are ACKs, which are identical across clients."""


def _request(
    kind: ResourceType, message: Any, names: tuple[str, ...], *, sotw: bool
) -> DeltaRequest | SotwRequest:
    error = None
    if message.HasField("error_detail"):
        error = message.error_detail.message or "rejected without an error message"
    if sotw:
        return SotwRequest(kind, names, message.response_nonce, error)
    return DeltaRequest(
        kind,
        names,
        tuple(message.resource_names_unsubscribe),
        dict(message.initial_resource_versions),
        message.response_nonce,
        error,
    )


def _client(node: Any) -> ClientInfo:
    version = node.user_agent_version
    if node.HasField("user_agent_build_version"):
        number = node.user_agent_build_version.version
        version = f"{number.major_number}.{number.minor_number}.{number.patch}"
    agent = f"{node.user_agent_name} {version}".strip()
    is_grpc = agent.lower().startswith(_GRPC)
    # Other programs' metadata may be large, and converting it is slow.
    own = node.metadata.fields.get("kvstore")
    try:
        xds_client = client_of_node(
            node.id,
            {} if own is None else {"kvstore": _json(own, count())},
            region=node.locality.region,
            zone=node.locality.zone,
            dialect=Dialect.GRPC if is_grpc else Dialect.ENVOY,
        )
    except ValidationError as error:
        raise EtcdError(Code.INVALID_ARGUMENT, f"discovery: node {node.id!r}: {error}") from None
    return ClientInfo(xds_client, agent)


def _json(value: Any, counter: Iterator[int]) -> Any:
    """Converts a protobuf Value. Raises ValidationError if it has too many nested values."""
    if next(counter) >= METADATA_VALUES_MAX:
        raise ValidationError(f"the kvstore metadata has more than {METADATA_VALUES_MAX} values")
    kind = value.WhichOneof("kind")
    if kind == "struct_value":
        return {name: _json(each, counter) for name, each in value.struct_value.fields.items()}
    if kind == "list_value":
        return [_json(each, counter) for each in value.list_value.values]
    return None if kind in (None, "null_value") else getattr(value, kind)


_HEAD_CACHE_SIZE: Final = 64
_NOT_FOUND: Final = Code.NOT_FOUND.value
_NONCE_FIELD: Final = DiscoveryResponse.NONCE_FIELD_NUMBER
assert DeltaDiscoveryResponse.NONCE_FIELD_NUMBER == _NONCE_FIELD
_DELTA_FIELD: Final = DeltaDiscoveryResponse.RESOURCES_FIELD_NUMBER
_SOTW_FIELD: Final = DiscoveryResponse.RESOURCES_FIELD_NUMBER


def response(
    type_url: str,
    nonce: str,
    entries: Iterable[CacheEntry],
    removed: Sequence[str] = (),
    *,
    revision: int,
    member: str,
    sotw: bool,
) -> bytes:
    """Encodes a response with these resources. The revision and member name are included for
    debugging."""
    fields = [_head(type_url, revision, member, sotw), embedded(_NONCE_FIELD, nonce.encode())]
    if removed and sotw:
        missing = DiscoveryResponse(resource_errors=map(_error, removed))
        fields.append(missing.SerializeToString())
    elif removed:
        fields.append(DeltaDiscoveryResponse(removed_resources=removed).SerializeToString())
    fields += [entry.encoded.get(sotw) or _field(entry, sotw=sotw) for entry in entries]
    return b"".join(fields)


@lru_cache(maxsize=_HEAD_CACHE_SIZE)
def _head(type_url: str, revision: int, member: str, sotw: bool) -> bytes:
    """Encodes the fields that all responses of a type share at one revision.

    Cached, because an update goes to many clients.
    """
    version, source = str(revision), ControlPlane(identifier=member)
    head = (
        DiscoveryResponse(version_info=version, type_url=type_url, control_plane=source)
        if sotw
        else DeltaDiscoveryResponse(
            system_version_info=version, type_url=type_url, control_plane=source
        )
    )
    encoded: bytes = head.SerializeToString()
    return encoded


def _error(name: str) -> ResourceError:
    """Returns a resource error, for clients that have no other way to learn that a resource does
    not exist."""
    return ResourceError(
        resource_name={"name": name},
        error_detail={"code": _NOT_FOUND, "message": "resource not found"},
    )


def _field(entry: CacheEntry, *, sotw: bool) -> bytes:
    """Encodes a resource, and retains the result in a shared entry, for its other clients."""
    resource = entry.result.resource
    assert resource is not None
    body = Packed(type_url=resource.type, value=resource.body)
    if sotw:
        encoded = embedded(_SOTW_FIELD, body.SerializeToString())
    else:
        wrapper = Resource(name=resource.name, version=resource.version, resource=body)
        encoded = embedded(_DELTA_FIELD, wrapper.SerializeToString())
    if len(entry.subscribers) > 1:
        entry.encoded[sotw] = encoded
    return encoded


_SECRET_VERSION: Final = "1"
"""The version of every secret. Secrets contain only file paths, which never change."""


def secrets(names: Iterable[str], revision: int, member: str) -> Iterator[bytes]:
    """Yields one response per secret, because Envoy rejects a whole response if any file is
    missing."""
    for name in names:
        secret = secret_of(name)
        message = DeltaDiscoveryResponse(
            type_url=SECRET,
            nonce="0",
            system_version_info=str(revision),
            control_plane=ControlPlane(identifier=member),
            removed_resources=() if secret else (name,),
        )
        if secret:
            message.resources.add(name=name, version=_SECRET_VERSION, resource=packed(secret))
        body: bytes = message.SerializeToString()
        yield body
