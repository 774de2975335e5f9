from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Outcome(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    OUTCOME_UNSPECIFIED: _ClassVar[Outcome]
    CREATED: _ClassVar[Outcome]
    CHANGED: _ClassVar[Outcome]
    UNCHANGED: _ClassVar[Outcome]
OUTCOME_UNSPECIFIED: Outcome
CREATED: Outcome
CHANGED: Outcome
UNCHANGED: Outcome

class Plan(_message.Message):
    __slots__ = ("name", "per_second", "per_minute", "per_day", "services", "per_hour", "per_month", "quotas")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    PER_MINUTE_FIELD_NUMBER: _ClassVar[int]
    PER_DAY_FIELD_NUMBER: _ClassVar[int]
    SERVICES_FIELD_NUMBER: _ClassVar[int]
    PER_HOUR_FIELD_NUMBER: _ClassVar[int]
    PER_MONTH_FIELD_NUMBER: _ClassVar[int]
    QUOTAS_FIELD_NUMBER: _ClassVar[int]
    name: str
    per_second: int
    per_minute: int
    per_day: int
    services: _containers.RepeatedScalarFieldContainer[str]
    per_hour: int
    per_month: int
    quotas: _containers.RepeatedCompositeFieldContainer[ServiceQuota]
    def __init__(self, name: _Optional[str] = ..., per_second: _Optional[int] = ..., per_minute: _Optional[int] = ..., per_day: _Optional[int] = ..., services: _Optional[_Iterable[str]] = ..., per_hour: _Optional[int] = ..., per_month: _Optional[int] = ..., quotas: _Optional[_Iterable[_Union[ServiceQuota, _Mapping]]] = ...) -> None: ...

class ServiceQuota(_message.Message):
    __slots__ = ("service", "per_second", "per_minute", "per_hour", "per_day", "per_month")
    SERVICE_FIELD_NUMBER: _ClassVar[int]
    PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    PER_MINUTE_FIELD_NUMBER: _ClassVar[int]
    PER_HOUR_FIELD_NUMBER: _ClassVar[int]
    PER_DAY_FIELD_NUMBER: _ClassVar[int]
    PER_MONTH_FIELD_NUMBER: _ClassVar[int]
    service: str
    per_second: int
    per_minute: int
    per_hour: int
    per_day: int
    per_month: int
    def __init__(self, service: _Optional[str] = ..., per_second: _Optional[int] = ..., per_minute: _Optional[int] = ..., per_hour: _Optional[int] = ..., per_day: _Optional[int] = ..., per_month: _Optional[int] = ...) -> None: ...

class SetPlanRequest(_message.Message):
    __slots__ = ("plan",)
    PLAN_FIELD_NUMBER: _ClassVar[int]
    plan: Plan
    def __init__(self, plan: _Optional[_Union[Plan, _Mapping]] = ...) -> None: ...

class SetPlanResponse(_message.Message):
    __slots__ = ("plan", "silent_members")
    PLAN_FIELD_NUMBER: _ClassVar[int]
    SILENT_MEMBERS_FIELD_NUMBER: _ClassVar[int]
    plan: Plan
    silent_members: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, plan: _Optional[_Union[Plan, _Mapping]] = ..., silent_members: _Optional[_Iterable[int]] = ...) -> None: ...

class PutPlanRequest(_message.Message):
    __slots__ = ("plan",)
    PLAN_FIELD_NUMBER: _ClassVar[int]
    plan: Plan
    def __init__(self, plan: _Optional[_Union[Plan, _Mapping]] = ...) -> None: ...

class PutPlanResponse(_message.Message):
    __slots__ = ("plan", "silent_members")
    PLAN_FIELD_NUMBER: _ClassVar[int]
    SILENT_MEMBERS_FIELD_NUMBER: _ClassVar[int]
    plan: Plan
    silent_members: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, plan: _Optional[_Union[Plan, _Mapping]] = ..., silent_members: _Optional[_Iterable[int]] = ...) -> None: ...

class ListPlansRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListPlansResponse(_message.Message):
    __slots__ = ("plans", "problems")
    class ProblemsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    PLANS_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    plans: _containers.RepeatedCompositeFieldContainer[Plan]
    problems: _containers.ScalarMap[str, str]
    def __init__(self, plans: _Optional[_Iterable[_Union[Plan, _Mapping]]] = ..., problems: _Optional[_Mapping[str, str]] = ...) -> None: ...

class DeletePlanRequest(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class DeletePlanResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CreateKeyRequest(_message.Message):
    __slots__ = ("client", "plan")
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    client: str
    plan: str
    def __init__(self, client: _Optional[str] = ..., plan: _Optional[str] = ...) -> None: ...

class CreateKeyResponse(_message.Message):
    __slots__ = ("client", "plan", "key", "silent_members")
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    SILENT_MEMBERS_FIELD_NUMBER: _ClassVar[int]
    client: str
    plan: str
    key: str
    silent_members: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, client: _Optional[str] = ..., plan: _Optional[str] = ..., key: _Optional[str] = ..., silent_members: _Optional[_Iterable[int]] = ...) -> None: ...

class ImportKeyRequest(_message.Message):
    __slots__ = ("client", "plan", "key")
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    client: str
    plan: str
    key: str
    def __init__(self, client: _Optional[str] = ..., plan: _Optional[str] = ..., key: _Optional[str] = ...) -> None: ...

class ImportKeyResponse(_message.Message):
    __slots__ = ("client", "plan", "silent_members")
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    SILENT_MEMBERS_FIELD_NUMBER: _ClassVar[int]
    client: str
    plan: str
    silent_members: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, client: _Optional[str] = ..., plan: _Optional[str] = ..., silent_members: _Optional[_Iterable[int]] = ...) -> None: ...

class ListKeysRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Key(_message.Message):
    __slots__ = ("created_ms", "until_ms")
    CREATED_MS_FIELD_NUMBER: _ClassVar[int]
    UNTIL_MS_FIELD_NUMBER: _ClassVar[int]
    created_ms: int
    until_ms: int
    def __init__(self, created_ms: _Optional[int] = ..., until_ms: _Optional[int] = ...) -> None: ...

class Client(_message.Message):
    __slots__ = ("name", "plan", "keys")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    name: str
    plan: str
    keys: _containers.RepeatedCompositeFieldContainer[Key]
    def __init__(self, name: _Optional[str] = ..., plan: _Optional[str] = ..., keys: _Optional[_Iterable[_Union[Key, _Mapping]]] = ...) -> None: ...

class ListKeysResponse(_message.Message):
    __slots__ = ("clients", "problems")
    class ProblemsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    CLIENTS_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    clients: _containers.RepeatedCompositeFieldContainer[Client]
    problems: _containers.ScalarMap[str, str]
    def __init__(self, clients: _Optional[_Iterable[_Union[Client, _Mapping]]] = ..., problems: _Optional[_Mapping[str, str]] = ...) -> None: ...

class ChangePlanRequest(_message.Message):
    __slots__ = ("client", "plan")
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    client: str
    plan: str
    def __init__(self, client: _Optional[str] = ..., plan: _Optional[str] = ...) -> None: ...

class ChangePlanResponse(_message.Message):
    __slots__ = ("silent_members",)
    SILENT_MEMBERS_FIELD_NUMBER: _ClassVar[int]
    silent_members: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, silent_members: _Optional[_Iterable[int]] = ...) -> None: ...

class RotateKeyRequest(_message.Message):
    __slots__ = ("client", "overlap_ms")
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    OVERLAP_MS_FIELD_NUMBER: _ClassVar[int]
    client: str
    overlap_ms: int
    def __init__(self, client: _Optional[str] = ..., overlap_ms: _Optional[int] = ...) -> None: ...

class RotateKeyResponse(_message.Message):
    __slots__ = ("client", "plan", "key", "until_ms", "silent_members")
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    UNTIL_MS_FIELD_NUMBER: _ClassVar[int]
    SILENT_MEMBERS_FIELD_NUMBER: _ClassVar[int]
    client: str
    plan: str
    key: str
    until_ms: int
    silent_members: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, client: _Optional[str] = ..., plan: _Optional[str] = ..., key: _Optional[str] = ..., until_ms: _Optional[int] = ..., silent_members: _Optional[_Iterable[int]] = ...) -> None: ...

class RevokeKeyRequest(_message.Message):
    __slots__ = ("client",)
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    client: str
    def __init__(self, client: _Optional[str] = ...) -> None: ...

class RevokeKeyResponse(_message.Message):
    __slots__ = ("silent_members",)
    SILENT_MEMBERS_FIELD_NUMBER: _ClassVar[int]
    silent_members: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, silent_members: _Optional[_Iterable[int]] = ...) -> None: ...

class DesiredClient(_message.Message):
    __slots__ = ("name", "plan", "sha256")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    SHA256_FIELD_NUMBER: _ClassVar[int]
    name: str
    plan: str
    sha256: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, name: _Optional[str] = ..., plan: _Optional[str] = ..., sha256: _Optional[_Iterable[bytes]] = ...) -> None: ...

class ApplyRequest(_message.Message):
    __slots__ = ("plans", "clients", "dry_run")
    PLANS_FIELD_NUMBER: _ClassVar[int]
    CLIENTS_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    plans: _containers.RepeatedCompositeFieldContainer[Plan]
    clients: _containers.RepeatedCompositeFieldContainer[DesiredClient]
    dry_run: bool
    def __init__(self, plans: _Optional[_Iterable[_Union[Plan, _Mapping]]] = ..., clients: _Optional[_Iterable[_Union[DesiredClient, _Mapping]]] = ..., dry_run: _Optional[bool] = ...) -> None: ...

class AppliedPlan(_message.Message):
    __slots__ = ("plan", "outcome", "before")
    PLAN_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    BEFORE_FIELD_NUMBER: _ClassVar[int]
    plan: Plan
    outcome: Outcome
    before: Plan
    def __init__(self, plan: _Optional[_Union[Plan, _Mapping]] = ..., outcome: _Optional[_Union[Outcome, str]] = ..., before: _Optional[_Union[Plan, _Mapping]] = ...) -> None: ...

class AppliedClient(_message.Message):
    __slots__ = ("name", "plan", "outcome", "plan_before", "new_keys", "ended_keys")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    PLAN_BEFORE_FIELD_NUMBER: _ClassVar[int]
    NEW_KEYS_FIELD_NUMBER: _ClassVar[int]
    ENDED_KEYS_FIELD_NUMBER: _ClassVar[int]
    name: str
    plan: str
    outcome: Outcome
    plan_before: str
    new_keys: int
    ended_keys: int
    def __init__(self, name: _Optional[str] = ..., plan: _Optional[str] = ..., outcome: _Optional[_Union[Outcome, str]] = ..., plan_before: _Optional[str] = ..., new_keys: _Optional[int] = ..., ended_keys: _Optional[int] = ...) -> None: ...

class ApplyResponse(_message.Message):
    __slots__ = ("plans", "clients", "silent_members")
    PLANS_FIELD_NUMBER: _ClassVar[int]
    CLIENTS_FIELD_NUMBER: _ClassVar[int]
    SILENT_MEMBERS_FIELD_NUMBER: _ClassVar[int]
    plans: _containers.RepeatedCompositeFieldContainer[AppliedPlan]
    clients: _containers.RepeatedCompositeFieldContainer[AppliedClient]
    silent_members: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, plans: _Optional[_Iterable[_Union[AppliedPlan, _Mapping]]] = ..., clients: _Optional[_Iterable[_Union[AppliedClient, _Mapping]]] = ..., silent_members: _Optional[_Iterable[int]] = ...) -> None: ...

class GetUsageRequest(_message.Message):
    __slots__ = ("client", "by_hour", "days")
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    BY_HOUR_FIELD_NUMBER: _ClassVar[int]
    DAYS_FIELD_NUMBER: _ClassVar[int]
    client: str
    by_hour: bool
    days: int
    def __init__(self, client: _Optional[str] = ..., by_hour: _Optional[bool] = ..., days: _Optional[int] = ...) -> None: ...

class Usage(_message.Message):
    __slots__ = ("client", "from_ms", "passed", "refused")
    CLIENT_FIELD_NUMBER: _ClassVar[int]
    FROM_MS_FIELD_NUMBER: _ClassVar[int]
    PASSED_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    client: str
    from_ms: int
    passed: int
    refused: int
    def __init__(self, client: _Optional[str] = ..., from_ms: _Optional[int] = ..., passed: _Optional[int] = ..., refused: _Optional[int] = ...) -> None: ...

class GetUsageResponse(_message.Message):
    __slots__ = ("usage", "more")
    USAGE_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    usage: _containers.RepeatedCompositeFieldContainer[Usage]
    more: bool
    def __init__(self, usage: _Optional[_Iterable[_Union[Usage, _Mapping]]] = ..., more: _Optional[bool] = ...) -> None: ...
