from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class RaiseRevisionRequest(_message.Message):
    __slots__ = ("revision",)
    REVISION_FIELD_NUMBER: _ClassVar[int]
    revision: int
    def __init__(self, revision: _Optional[int] = ...) -> None: ...

class RaiseRevisionResponse(_message.Message):
    __slots__ = ("revision",)
    REVISION_FIELD_NUMBER: _ClassVar[int]
    revision: int
    def __init__(self, revision: _Optional[int] = ...) -> None: ...

class ImportNodesRequest(_message.Message):
    __slots__ = ("nodes", "overwrite", "dry_run")
    NODES_FIELD_NUMBER: _ClassVar[int]
    OVERWRITE_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    nodes: _containers.RepeatedCompositeFieldContainer[Node]
    overwrite: bool
    dry_run: bool
    def __init__(self, nodes: _Optional[_Iterable[_Union[Node, _Mapping]]] = ..., overwrite: _Optional[bool] = ..., dry_run: _Optional[bool] = ...) -> None: ...

class Node(_message.Message):
    __slots__ = ("path", "data", "acl", "ctime_ms", "mtime_ms", "version", "aversion", "sequence", "container", "ttl_ms", "keep_type")
    PATH_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    ACL_FIELD_NUMBER: _ClassVar[int]
    CTIME_MS_FIELD_NUMBER: _ClassVar[int]
    MTIME_MS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    AVERSION_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    CONTAINER_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    KEEP_TYPE_FIELD_NUMBER: _ClassVar[int]
    path: str
    data: bytes
    acl: _containers.RepeatedCompositeFieldContainer[Acl]
    ctime_ms: int
    mtime_ms: int
    version: int
    aversion: int
    sequence: int
    container: bool
    ttl_ms: int
    keep_type: bool
    def __init__(self, path: _Optional[str] = ..., data: _Optional[bytes] = ..., acl: _Optional[_Iterable[_Union[Acl, _Mapping]]] = ..., ctime_ms: _Optional[int] = ..., mtime_ms: _Optional[int] = ..., version: _Optional[int] = ..., aversion: _Optional[int] = ..., sequence: _Optional[int] = ..., container: _Optional[bool] = ..., ttl_ms: _Optional[int] = ..., keep_type: _Optional[bool] = ...) -> None: ...

class Acl(_message.Message):
    __slots__ = ("perms", "scheme", "id")
    PERMS_FIELD_NUMBER: _ClassVar[int]
    SCHEME_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    perms: int
    scheme: str
    id: str
    def __init__(self, perms: _Optional[int] = ..., scheme: _Optional[str] = ..., id: _Optional[str] = ...) -> None: ...

class ImportNodesResponse(_message.Message):
    __slots__ = ("results", "max_node_bytes")
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    MAX_NODE_BYTES_FIELD_NUMBER: _ClassVar[int]
    results: _containers.RepeatedCompositeFieldContainer[NodeResult]
    max_node_bytes: int
    def __init__(self, results: _Optional[_Iterable[_Union[NodeResult, _Mapping]]] = ..., max_node_bytes: _Optional[int] = ...) -> None: ...

class NodeResult(_message.Message):
    __slots__ = ("outcome", "reason", "children")
    class Outcome(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        UNCHANGED: _ClassVar[NodeResult.Outcome]
        COPIED: _ClassVar[NodeResult.Outcome]
        UPDATED: _ClassVar[NodeResult.Outcome]
        REPLACED: _ClassVar[NodeResult.Outcome]
        DIFFERS: _ClassVar[NodeResult.Outcome]
        REJECTED: _ClassVar[NodeResult.Outcome]
    UNCHANGED: NodeResult.Outcome
    COPIED: NodeResult.Outcome
    UPDATED: NodeResult.Outcome
    REPLACED: NodeResult.Outcome
    DIFFERS: NodeResult.Outcome
    REJECTED: NodeResult.Outcome
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    CHILDREN_FIELD_NUMBER: _ClassVar[int]
    outcome: NodeResult.Outcome
    reason: str
    children: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, outcome: _Optional[_Union[NodeResult.Outcome, str]] = ..., reason: _Optional[str] = ..., children: _Optional[_Iterable[str]] = ...) -> None: ...
