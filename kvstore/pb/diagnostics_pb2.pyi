from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ReportRequest(_message.Message):
    __slots__ = ("metrics", "sample_ms", "scan_ms", "backup_ms")
    METRICS_FIELD_NUMBER: _ClassVar[int]
    SAMPLE_MS_FIELD_NUMBER: _ClassVar[int]
    SCAN_MS_FIELD_NUMBER: _ClassVar[int]
    BACKUP_MS_FIELD_NUMBER: _ClassVar[int]
    metrics: bool
    sample_ms: int
    scan_ms: int
    backup_ms: int
    def __init__(self, metrics: _Optional[bool] = ..., sample_ms: _Optional[int] = ..., scan_ms: _Optional[int] = ..., backup_ms: _Optional[int] = ...) -> None: ...

class ReportResponse(_message.Message):
    __slots__ = ("time_ms", "version", "platform", "auth_enabled", "flags", "metrics", "clients", "prefixes", "scan_complete", "has_backup", "backup_revision", "backup", "space", "build")
    class FlagsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    PLATFORM_FIELD_NUMBER: _ClassVar[int]
    AUTH_ENABLED_FIELD_NUMBER: _ClassVar[int]
    FLAGS_FIELD_NUMBER: _ClassVar[int]
    METRICS_FIELD_NUMBER: _ClassVar[int]
    CLIENTS_FIELD_NUMBER: _ClassVar[int]
    PREFIXES_FIELD_NUMBER: _ClassVar[int]
    SCAN_COMPLETE_FIELD_NUMBER: _ClassVar[int]
    HAS_BACKUP_FIELD_NUMBER: _ClassVar[int]
    BACKUP_REVISION_FIELD_NUMBER: _ClassVar[int]
    BACKUP_FIELD_NUMBER: _ClassVar[int]
    SPACE_FIELD_NUMBER: _ClassVar[int]
    BUILD_FIELD_NUMBER: _ClassVar[int]
    time_ms: int
    version: str
    platform: str
    auth_enabled: bool
    flags: _containers.ScalarMap[str, str]
    metrics: str
    clients: _containers.RepeatedCompositeFieldContainer[ClientActivity]
    prefixes: _containers.RepeatedCompositeFieldContainer[PrefixSize]
    scan_complete: bool
    has_backup: bool
    backup_revision: int
    backup: BackupCheck
    space: Space
    build: str
    def __init__(self, time_ms: _Optional[int] = ..., version: _Optional[str] = ..., platform: _Optional[str] = ..., auth_enabled: _Optional[bool] = ..., flags: _Optional[_Mapping[str, str]] = ..., metrics: _Optional[str] = ..., clients: _Optional[_Iterable[_Union[ClientActivity, _Mapping]]] = ..., prefixes: _Optional[_Iterable[_Union[PrefixSize, _Mapping]]] = ..., scan_complete: _Optional[bool] = ..., has_backup: _Optional[bool] = ..., backup_revision: _Optional[int] = ..., backup: _Optional[_Union[BackupCheck, _Mapping]] = ..., space: _Optional[_Union[Space, _Mapping]] = ..., build: _Optional[str] = ...) -> None: ...

class Space(_message.Message):
    __slots__ = ("live_bytes", "history_bytes", "history_complete", "service_history_bytes")
    LIVE_BYTES_FIELD_NUMBER: _ClassVar[int]
    HISTORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    HISTORY_COMPLETE_FIELD_NUMBER: _ClassVar[int]
    SERVICE_HISTORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    live_bytes: int
    history_bytes: int
    history_complete: bool
    service_history_bytes: int
    def __init__(self, live_bytes: _Optional[int] = ..., history_bytes: _Optional[int] = ..., history_complete: _Optional[bool] = ..., service_history_bytes: _Optional[int] = ...) -> None: ...

class BackupCheck(_message.Message):
    __slots__ = ("name", "revision", "error", "complete")
    NAME_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    COMPLETE_FIELD_NUMBER: _ClassVar[int]
    name: str
    revision: int
    error: str
    complete: bool
    def __init__(self, name: _Optional[str] = ..., revision: _Optional[int] = ..., error: _Optional[str] = ..., complete: _Optional[bool] = ...) -> None: ...

class ClientActivity(_message.Message):
    __slots__ = ("host", "connections", "requests", "frames_sent")
    HOST_FIELD_NUMBER: _ClassVar[int]
    CONNECTIONS_FIELD_NUMBER: _ClassVar[int]
    REQUESTS_FIELD_NUMBER: _ClassVar[int]
    FRAMES_SENT_FIELD_NUMBER: _ClassVar[int]
    host: str
    connections: int
    requests: int
    frames_sent: int
    def __init__(self, host: _Optional[str] = ..., connections: _Optional[int] = ..., requests: _Optional[int] = ..., frames_sent: _Optional[int] = ...) -> None: ...

class PrefixSize(_message.Message):
    __slots__ = ("prefix", "keys", "size_bytes", "history_bytes", "writers")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    HISTORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    WRITERS_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    keys: int
    size_bytes: int
    history_bytes: int
    writers: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, prefix: _Optional[bytes] = ..., keys: _Optional[int] = ..., size_bytes: _Optional[int] = ..., history_bytes: _Optional[int] = ..., writers: _Optional[_Iterable[str]] = ...) -> None: ...
