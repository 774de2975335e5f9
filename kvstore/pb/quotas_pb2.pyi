from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Subject(_message.Message):
    __slots__ = ("kind", "name")
    class Kind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        UNSPECIFIED: _ClassVar[Subject.Kind]
        PREFIX: _ClassVar[Subject.Kind]
        NAMESPACE: _ClassVar[Subject.Kind]
        USER: _ClassVar[Subject.Kind]
        ROLE: _ClassVar[Subject.Kind]
    UNSPECIFIED: Subject.Kind
    PREFIX: Subject.Kind
    NAMESPACE: Subject.Kind
    USER: Subject.Kind
    ROLE: Subject.Kind
    KIND_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    kind: Subject.Kind
    name: bytes
    def __init__(self, kind: _Optional[_Union[Subject.Kind, str]] = ..., name: _Optional[bytes] = ...) -> None: ...

class Limits(_message.Message):
    __slots__ = ("bytes", "keys", "instances", "leases", "watches", "rate")
    BYTES_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    INSTANCES_FIELD_NUMBER: _ClassVar[int]
    LEASES_FIELD_NUMBER: _ClassVar[int]
    WATCHES_FIELD_NUMBER: _ClassVar[int]
    RATE_FIELD_NUMBER: _ClassVar[int]
    bytes: int
    keys: int
    instances: int
    leases: int
    watches: int
    rate: int
    def __init__(self, bytes: _Optional[int] = ..., keys: _Optional[int] = ..., instances: _Optional[int] = ..., leases: _Optional[int] = ..., watches: _Optional[int] = ..., rate: _Optional[int] = ...) -> None: ...

class Quota(_message.Message):
    __slots__ = ("subject", "limits")
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    LIMITS_FIELD_NUMBER: _ClassVar[int]
    subject: Subject
    limits: Limits
    def __init__(self, subject: _Optional[_Union[Subject, _Mapping]] = ..., limits: _Optional[_Union[Limits, _Mapping]] = ...) -> None: ...

class SetQuotasRequest(_message.Message):
    __slots__ = ("quotas",)
    QUOTAS_FIELD_NUMBER: _ClassVar[int]
    quotas: _containers.RepeatedCompositeFieldContainer[Quota]
    def __init__(self, quotas: _Optional[_Iterable[_Union[Quota, _Mapping]]] = ...) -> None: ...

class SetQuotasResponse(_message.Message):
    __slots__ = ("quotas",)
    QUOTAS_FIELD_NUMBER: _ClassVar[int]
    quotas: _containers.RepeatedCompositeFieldContainer[Quota]
    def __init__(self, quotas: _Optional[_Iterable[_Union[Quota, _Mapping]]] = ...) -> None: ...

class RemoveQuotaRequest(_message.Message):
    __slots__ = ("subject",)
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    subject: Subject
    def __init__(self, subject: _Optional[_Union[Subject, _Mapping]] = ...) -> None: ...

class RemoveQuotaResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListQuotasRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListQuotasResponse(_message.Message):
    __slots__ = ("quotas",)
    QUOTAS_FIELD_NUMBER: _ClassVar[int]
    quotas: _containers.RepeatedCompositeFieldContainer[Quota]
    def __init__(self, quotas: _Optional[_Iterable[_Union[Quota, _Mapping]]] = ...) -> None: ...

class GetUsageRequest(_message.Message):
    __slots__ = ("subject", "skip_namespaces_without_quota")
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    SKIP_NAMESPACES_WITHOUT_QUOTA_FIELD_NUMBER: _ClassVar[int]
    subject: Subject
    skip_namespaces_without_quota: bool
    def __init__(self, subject: _Optional[_Union[Subject, _Mapping]] = ..., skip_namespaces_without_quota: _Optional[bool] = ...) -> None: ...

class Usage(_message.Message):
    __slots__ = ("subject", "limits", "bytes", "keys", "instances", "leases", "unused_leases", "watches", "rate", "member_watches", "member_rate", "delayed", "rejected", "is_counting")
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    LIMITS_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    INSTANCES_FIELD_NUMBER: _ClassVar[int]
    LEASES_FIELD_NUMBER: _ClassVar[int]
    UNUSED_LEASES_FIELD_NUMBER: _ClassVar[int]
    WATCHES_FIELD_NUMBER: _ClassVar[int]
    RATE_FIELD_NUMBER: _ClassVar[int]
    MEMBER_WATCHES_FIELD_NUMBER: _ClassVar[int]
    MEMBER_RATE_FIELD_NUMBER: _ClassVar[int]
    DELAYED_FIELD_NUMBER: _ClassVar[int]
    REJECTED_FIELD_NUMBER: _ClassVar[int]
    IS_COUNTING_FIELD_NUMBER: _ClassVar[int]
    subject: Subject
    limits: Limits
    bytes: int
    keys: int
    instances: int
    leases: int
    unused_leases: int
    watches: int
    rate: float
    member_watches: int
    member_rate: float
    delayed: int
    rejected: int
    is_counting: bool
    def __init__(self, subject: _Optional[_Union[Subject, _Mapping]] = ..., limits: _Optional[_Union[Limits, _Mapping]] = ..., bytes: _Optional[int] = ..., keys: _Optional[int] = ..., instances: _Optional[int] = ..., leases: _Optional[int] = ..., unused_leases: _Optional[int] = ..., watches: _Optional[int] = ..., rate: _Optional[float] = ..., member_watches: _Optional[int] = ..., member_rate: _Optional[float] = ..., delayed: _Optional[int] = ..., rejected: _Optional[int] = ..., is_counting: _Optional[bool] = ...) -> None: ...

class GetUsageResponse(_message.Message):
    __slots__ = ("usage", "missing_members")
    USAGE_FIELD_NUMBER: _ClassVar[int]
    MISSING_MEMBERS_FIELD_NUMBER: _ClassVar[int]
    usage: _containers.RepeatedCompositeFieldContainer[Usage]
    missing_members: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, usage: _Optional[_Iterable[_Union[Usage, _Mapping]]] = ..., missing_members: _Optional[_Iterable[str]] = ...) -> None: ...

class ListLeasesRequest(_message.Message):
    __slots__ = ("owner", "only_unused")
    OWNER_FIELD_NUMBER: _ClassVar[int]
    ONLY_UNUSED_FIELD_NUMBER: _ClassVar[int]
    owner: str
    only_unused: bool
    def __init__(self, owner: _Optional[str] = ..., only_unused: _Optional[bool] = ...) -> None: ...

class OwnedLease(_message.Message):
    __slots__ = ("ID", "owner", "ttl_s", "has_keys")
    ID_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    TTL_S_FIELD_NUMBER: _ClassVar[int]
    HAS_KEYS_FIELD_NUMBER: _ClassVar[int]
    ID: int
    owner: str
    ttl_s: int
    has_keys: bool
    def __init__(self, ID: _Optional[int] = ..., owner: _Optional[str] = ..., ttl_s: _Optional[int] = ..., has_keys: _Optional[bool] = ...) -> None: ...

class ListLeasesResponse(_message.Message):
    __slots__ = ("leases",)
    LEASES_FIELD_NUMBER: _ClassVar[int]
    leases: _containers.RepeatedCompositeFieldContainer[OwnedLease]
    def __init__(self, leases: _Optional[_Iterable[_Union[OwnedLease, _Mapping]]] = ...) -> None: ...

class RevokeLeasesRequest(_message.Message):
    __slots__ = ("IDs", "only_unused")
    IDS_FIELD_NUMBER: _ClassVar[int]
    ONLY_UNUSED_FIELD_NUMBER: _ClassVar[int]
    IDs: _containers.RepeatedScalarFieldContainer[int]
    only_unused: bool
    def __init__(self, IDs: _Optional[_Iterable[int]] = ..., only_unused: _Optional[bool] = ...) -> None: ...

class RevokeLeasesResponse(_message.Message):
    __slots__ = ("revoked",)
    REVOKED_FIELD_NUMBER: _ClassVar[int]
    revoked: int
    def __init__(self, revoked: _Optional[int] = ...) -> None: ...
