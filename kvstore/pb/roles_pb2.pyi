from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Optional as _Optional

DESCRIPTOR: _descriptor.FileDescriptor

class GrantNamespaceRequest(_message.Message):
    __slots__ = ("role", "namespace", "writable")
    ROLE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    WRITABLE_FIELD_NUMBER: _ClassVar[int]
    role: str
    namespace: str
    writable: bool
    def __init__(self, role: _Optional[str] = ..., namespace: _Optional[str] = ..., writable: _Optional[bool] = ...) -> None: ...

class GrantNamespaceResponse(_message.Message):
    __slots__ = ("role_created", "key_prefix")
    ROLE_CREATED_FIELD_NUMBER: _ClassVar[int]
    KEY_PREFIX_FIELD_NUMBER: _ClassVar[int]
    role_created: bool
    key_prefix: bytes
    def __init__(self, role_created: _Optional[bool] = ..., key_prefix: _Optional[bytes] = ...) -> None: ...

class RevokeNamespaceRequest(_message.Message):
    __slots__ = ("role", "namespace")
    ROLE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    role: str
    namespace: str
    def __init__(self, role: _Optional[str] = ..., namespace: _Optional[str] = ...) -> None: ...

class RevokeNamespaceResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...
