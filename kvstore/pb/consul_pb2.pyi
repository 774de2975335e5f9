from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable
from typing import ClassVar as _ClassVar, Optional as _Optional

DESCRIPTOR: _descriptor.FileDescriptor

class ImportAclRequest(_message.Message):
    __slots__ = ("kind", "id", "record")
    KIND_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    RECORD_FIELD_NUMBER: _ClassVar[int]
    kind: str
    id: str
    record: str
    def __init__(self, kind: _Optional[str] = ..., id: _Optional[str] = ..., record: _Optional[str] = ...) -> None: ...

class ImportAclResponse(_message.Message):
    __slots__ = ("records", "datacenter")
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    DATACENTER_FIELD_NUMBER: _ClassVar[int]
    records: _containers.RepeatedScalarFieldContainer[str]
    datacenter: str
    def __init__(self, records: _Optional[_Iterable[str]] = ..., datacenter: _Optional[str] = ...) -> None: ...
