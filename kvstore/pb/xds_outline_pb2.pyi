from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable
from typing import ClassVar as _ClassVar, Optional as _Optional

DESCRIPTOR: _descriptor.FileDescriptor

class XdsRequestOutline(_message.Message):
    __slots__ = ("subscribe", "unsubscribe", "initial_versions")
    SUBSCRIBE_FIELD_NUMBER: _ClassVar[int]
    UNSUBSCRIBE_FIELD_NUMBER: _ClassVar[int]
    INITIAL_VERSIONS_FIELD_NUMBER: _ClassVar[int]
    subscribe: _containers.RepeatedScalarFieldContainer[bytes]
    unsubscribe: _containers.RepeatedScalarFieldContainer[bytes]
    initial_versions: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, subscribe: _Optional[_Iterable[bytes]] = ..., unsubscribe: _Optional[_Iterable[bytes]] = ..., initial_versions: _Optional[_Iterable[bytes]] = ...) -> None: ...
