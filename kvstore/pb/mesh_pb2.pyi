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

class Balance(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ROUND_ROBIN: _ClassVar[Balance]
    LEAST_REQUEST: _ClassVar[Balance]
    RANDOM: _ClassVar[Balance]
    BY_KEY: _ClassVar[Balance]
OUTCOME_UNSPECIFIED: Outcome
CREATED: Outcome
CHANGED: Outcome
UNCHANGED: Outcome
ROUND_ROBIN: Balance
LEAST_REQUEST: Balance
RANDOM: Balance
BY_KEY: Balance

class File(_message.Message):
    __slots__ = ("name", "content")
    NAME_FIELD_NUMBER: _ClassVar[int]
    CONTENT_FIELD_NUMBER: _ClassVar[int]
    name: str
    content: bytes
    def __init__(self, name: _Optional[str] = ..., content: _Optional[bytes] = ...) -> None: ...

class DocumentName(_message.Message):
    __slots__ = ("kind", "namespace", "name")
    KIND_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    kind: str
    namespace: str
    name: str
    def __init__(self, kind: _Optional[str] = ..., namespace: _Optional[str] = ..., name: _Optional[str] = ...) -> None: ...

class Problem(_message.Message):
    __slots__ = ("file", "line", "field", "text", "is_warning", "document", "target")
    FILE_FIELD_NUMBER: _ClassVar[int]
    LINE_FIELD_NUMBER: _ClassVar[int]
    FIELD_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    IS_WARNING_FIELD_NUMBER: _ClassVar[int]
    DOCUMENT_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    file: str
    line: int
    field: str
    text: str
    is_warning: bool
    document: DocumentName
    target: str
    def __init__(self, file: _Optional[str] = ..., line: _Optional[int] = ..., field: _Optional[str] = ..., text: _Optional[str] = ..., is_warning: _Optional[bool] = ..., document: _Optional[_Union[DocumentName, _Mapping]] = ..., target: _Optional[str] = ...) -> None: ...

class ApplyRequest(_message.Message):
    __slots__ = ("files", "namespace", "dry_run")
    FILES_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    files: _containers.RepeatedCompositeFieldContainer[File]
    namespace: str
    dry_run: bool
    def __init__(self, files: _Optional[_Iterable[_Union[File, _Mapping]]] = ..., namespace: _Optional[str] = ..., dry_run: _Optional[bool] = ...) -> None: ...

class FieldChange(_message.Message):
    __slots__ = ("field", "before", "after")
    FIELD_FIELD_NUMBER: _ClassVar[int]
    BEFORE_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    field: str
    before: str
    after: str
    def __init__(self, field: _Optional[str] = ..., before: _Optional[str] = ..., after: _Optional[str] = ...) -> None: ...

class Applied(_message.Message):
    __slots__ = ("document", "outcome", "changes")
    DOCUMENT_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    document: DocumentName
    outcome: Outcome
    changes: _containers.RepeatedCompositeFieldContainer[FieldChange]
    def __init__(self, document: _Optional[_Union[DocumentName, _Mapping]] = ..., outcome: _Optional[_Union[Outcome, str]] = ..., changes: _Optional[_Iterable[_Union[FieldChange, _Mapping]]] = ...) -> None: ...

class ApplyResponse(_message.Message):
    __slots__ = ("revision", "accepted", "documents", "problems")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    DOCUMENTS_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    revision: int
    accepted: bool
    documents: _containers.RepeatedCompositeFieldContainer[Applied]
    problems: _containers.RepeatedCompositeFieldContainer[Problem]
    def __init__(self, revision: _Optional[int] = ..., accepted: _Optional[bool] = ..., documents: _Optional[_Iterable[_Union[Applied, _Mapping]]] = ..., problems: _Optional[_Iterable[_Union[Problem, _Mapping]]] = ...) -> None: ...

class GetRequest(_message.Message):
    __slots__ = ("kind", "namespace", "name", "with_status", "hosts_for")
    KIND_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    WITH_STATUS_FIELD_NUMBER: _ClassVar[int]
    HOSTS_FOR_FIELD_NUMBER: _ClassVar[int]
    kind: str
    namespace: str
    name: str
    with_status: bool
    hosts_for: str
    def __init__(self, kind: _Optional[str] = ..., namespace: _Optional[str] = ..., name: _Optional[str] = ..., with_status: _Optional[bool] = ..., hosts_for: _Optional[str] = ...) -> None: ...

class Document(_message.Message):
    __slots__ = ("name", "value", "subject", "problem", "create_revision", "mod_revision", "generation", "status")
    NAME_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    CREATE_REVISION_FIELD_NUMBER: _ClassVar[int]
    MOD_REVISION_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    name: DocumentName
    value: bytes
    subject: str
    problem: str
    create_revision: int
    mod_revision: int
    generation: int
    status: bytes
    def __init__(self, name: _Optional[_Union[DocumentName, _Mapping]] = ..., value: _Optional[bytes] = ..., subject: _Optional[str] = ..., problem: _Optional[str] = ..., create_revision: _Optional[int] = ..., mod_revision: _Optional[int] = ..., generation: _Optional[int] = ..., status: _Optional[bytes] = ...) -> None: ...

class GetResponse(_message.Message):
    __slots__ = ("revision", "documents", "declared")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    DOCUMENTS_FIELD_NUMBER: _ClassVar[int]
    DECLARED_FIELD_NUMBER: _ClassVar[int]
    revision: int
    documents: _containers.RepeatedCompositeFieldContainer[Document]
    declared: DeclaredHosts
    def __init__(self, revision: _Optional[int] = ..., documents: _Optional[_Iterable[_Union[Document, _Mapping]]] = ..., declared: _Optional[_Union[DeclaredHosts, _Mapping]] = ...) -> None: ...

class DeclaredHosts(_message.Message):
    __slots__ = ("hosts",)
    class Port(_message.Message):
        __slots__ = ("name", "number")
        NAME_FIELD_NUMBER: _ClassVar[int]
        NUMBER_FIELD_NUMBER: _ClassVar[int]
        name: str
        number: int
        def __init__(self, name: _Optional[str] = ..., number: _Optional[int] = ...) -> None: ...
    class Host(_message.Message):
        __slots__ = ("name", "ports")
        NAME_FIELD_NUMBER: _ClassVar[int]
        PORTS_FIELD_NUMBER: _ClassVar[int]
        name: str
        ports: _containers.RepeatedCompositeFieldContainer[DeclaredHosts.Port]
        def __init__(self, name: _Optional[str] = ..., ports: _Optional[_Iterable[_Union[DeclaredHosts.Port, _Mapping]]] = ...) -> None: ...
    HOSTS_FIELD_NUMBER: _ClassVar[int]
    hosts: _containers.RepeatedCompositeFieldContainer[DeclaredHosts.Host]
    def __init__(self, hosts: _Optional[_Iterable[_Union[DeclaredHosts.Host, _Mapping]]] = ...) -> None: ...

class DeleteRequest(_message.Message):
    __slots__ = ("documents", "files", "namespace")
    DOCUMENTS_FIELD_NUMBER: _ClassVar[int]
    FILES_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    documents: _containers.RepeatedCompositeFieldContainer[DocumentName]
    files: _containers.RepeatedCompositeFieldContainer[File]
    namespace: str
    def __init__(self, documents: _Optional[_Iterable[_Union[DocumentName, _Mapping]]] = ..., files: _Optional[_Iterable[_Union[File, _Mapping]]] = ..., namespace: _Optional[str] = ...) -> None: ...

class DeleteResponse(_message.Message):
    __slots__ = ("revision", "accepted", "deleted", "missing", "problems")
    REVISION_FIELD_NUMBER: _ClassVar[int]
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    MISSING_FIELD_NUMBER: _ClassVar[int]
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    revision: int
    accepted: bool
    deleted: _containers.RepeatedCompositeFieldContainer[DocumentName]
    missing: _containers.RepeatedCompositeFieldContainer[DocumentName]
    problems: _containers.RepeatedCompositeFieldContainer[Problem]
    def __init__(self, revision: _Optional[int] = ..., accepted: _Optional[bool] = ..., deleted: _Optional[_Iterable[_Union[DocumentName, _Mapping]]] = ..., missing: _Optional[_Iterable[_Union[DocumentName, _Mapping]]] = ..., problems: _Optional[_Iterable[_Union[Problem, _Mapping]]] = ...) -> None: ...

class LintRequest(_message.Message):
    __slots__ = ("files", "namespace")
    FILES_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    files: _containers.RepeatedCompositeFieldContainer[File]
    namespace: str
    def __init__(self, files: _Optional[_Iterable[_Union[File, _Mapping]]] = ..., namespace: _Optional[str] = ...) -> None: ...

class LintResponse(_message.Message):
    __slots__ = ("problems", "documents", "unread", "connected", "knows_connected")
    PROBLEMS_FIELD_NUMBER: _ClassVar[int]
    DOCUMENTS_FIELD_NUMBER: _ClassVar[int]
    UNREAD_FIELD_NUMBER: _ClassVar[int]
    CONNECTED_FIELD_NUMBER: _ClassVar[int]
    KNOWS_CONNECTED_FIELD_NUMBER: _ClassVar[int]
    problems: _containers.RepeatedCompositeFieldContainer[Problem]
    documents: int
    unread: int
    connected: _containers.RepeatedScalarFieldContainer[str]
    knows_connected: bool
    def __init__(self, problems: _Optional[_Iterable[_Union[Problem, _Mapping]]] = ..., documents: _Optional[int] = ..., unread: _Optional[int] = ..., connected: _Optional[_Iterable[str]] = ..., knows_connected: _Optional[bool] = ...) -> None: ...

class ExplainRequest(_message.Message):
    __slots__ = ("service", "namespace", "caller", "request")
    SERVICE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    CALLER_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    service: str
    namespace: str
    caller: str
    request: ConcreteRequest
    def __init__(self, service: _Optional[str] = ..., namespace: _Optional[str] = ..., caller: _Optional[str] = ..., request: _Optional[_Union[ConcreteRequest, _Mapping]] = ...) -> None: ...

class ConcreteRequest(_message.Message):
    __slots__ = ("method", "path", "host", "headers", "claims", "principal", "plaintext", "source_ip", "sni")
    class HeadersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    METHOD_FIELD_NUMBER: _ClassVar[int]
    PATH_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    HEADERS_FIELD_NUMBER: _ClassVar[int]
    CLAIMS_FIELD_NUMBER: _ClassVar[int]
    PRINCIPAL_FIELD_NUMBER: _ClassVar[int]
    PLAINTEXT_FIELD_NUMBER: _ClassVar[int]
    SOURCE_IP_FIELD_NUMBER: _ClassVar[int]
    SNI_FIELD_NUMBER: _ClassVar[int]
    method: str
    path: str
    host: str
    headers: _containers.ScalarMap[str, str]
    claims: str
    principal: str
    plaintext: bool
    source_ip: str
    sni: str
    def __init__(self, method: _Optional[str] = ..., path: _Optional[str] = ..., host: _Optional[str] = ..., headers: _Optional[_Mapping[str, str]] = ..., claims: _Optional[str] = ..., principal: _Optional[str] = ..., plaintext: _Optional[bool] = ..., source_ip: _Optional[str] = ..., sni: _Optional[str] = ...) -> None: ...

class Verdict(_message.Message):
    __slots__ = ("instances", "outcome", "status", "providers", "reason")
    INSTANCES_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    PROVIDERS_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    instances: _containers.RepeatedScalarFieldContainer[str]
    outcome: str
    status: int
    providers: _containers.RepeatedScalarFieldContainer[str]
    reason: str
    def __init__(self, instances: _Optional[_Iterable[str]] = ..., outcome: _Optional[str] = ..., status: _Optional[int] = ..., providers: _Optional[_Iterable[str]] = ..., reason: _Optional[str] = ...) -> None: ...

class Finding(_message.Message):
    __slots__ = ("topic", "passes", "text")
    TOPIC_FIELD_NUMBER: _ClassVar[int]
    PASSES_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    topic: str
    passes: bool
    text: str
    def __init__(self, topic: _Optional[str] = ..., passes: _Optional[bool] = ..., text: _Optional[str] = ...) -> None: ...

class Destination(_message.Message):
    __slots__ = ("host", "subset", "share", "instances", "others")
    HOST_FIELD_NUMBER: _ClassVar[int]
    SUBSET_FIELD_NUMBER: _ClassVar[int]
    SHARE_FIELD_NUMBER: _ClassVar[int]
    INSTANCES_FIELD_NUMBER: _ClassVar[int]
    OTHERS_FIELD_NUMBER: _ClassVar[int]
    host: str
    subset: str
    share: float
    instances: _containers.RepeatedScalarFieldContainer[str]
    others: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, host: _Optional[str] = ..., subset: _Optional[str] = ..., share: _Optional[float] = ..., instances: _Optional[_Iterable[str]] = ..., others: _Optional[_Iterable[str]] = ...) -> None: ...

class Route(_message.Message):
    __slots__ = ("calls", "goals", "timeout", "retries", "more")
    CALLS_FIELD_NUMBER: _ClassVar[int]
    GOALS_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_FIELD_NUMBER: _ClassVar[int]
    RETRIES_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    calls: str
    goals: _containers.RepeatedCompositeFieldContainer[Destination]
    timeout: str
    retries: str
    more: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, calls: _Optional[str] = ..., goals: _Optional[_Iterable[_Union[Destination, _Mapping]]] = ..., timeout: _Optional[str] = ..., retries: _Optional[str] = ..., more: _Optional[_Iterable[str]] = ...) -> None: ...

class Hidden(_message.Message):
    __slots__ = ("document", "why")
    DOCUMENT_FIELD_NUMBER: _ClassVar[int]
    WHY_FIELD_NUMBER: _ClassVar[int]
    document: DocumentName
    why: str
    def __init__(self, document: _Optional[_Union[DocumentName, _Mapping]] = ..., why: _Optional[str] = ...) -> None: ...

class Resource(_message.Message):
    __slots__ = ("kind", "name", "version", "is_newest")
    KIND_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    IS_NEWEST_FIELD_NUMBER: _ClassVar[int]
    kind: str
    name: str
    version: str
    is_newest: bool
    def __init__(self, kind: _Optional[str] = ..., name: _Optional[str] = ..., version: _Optional[str] = ..., is_newest: _Optional[bool] = ...) -> None: ...

class Nack(_message.Message):
    __slots__ = ("kind", "name", "text", "documents")
    KIND_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    DOCUMENTS_FIELD_NUMBER: _ClassVar[int]
    kind: str
    name: str
    text: str
    documents: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, kind: _Optional[str] = ..., name: _Optional[str] = ..., text: _Optional[str] = ..., documents: _Optional[_Iterable[str]] = ...) -> None: ...

class Proxy(_message.Message):
    __slots__ = ("name", "agent", "resources", "refused")
    NAME_FIELD_NUMBER: _ClassVar[int]
    AGENT_FIELD_NUMBER: _ClassVar[int]
    RESOURCES_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    name: str
    agent: str
    resources: _containers.RepeatedCompositeFieldContainer[Resource]
    refused: _containers.RepeatedCompositeFieldContainer[Nack]
    def __init__(self, name: _Optional[str] = ..., agent: _Optional[str] = ..., resources: _Optional[_Iterable[_Union[Resource, _Mapping]]] = ..., refused: _Optional[_Iterable[_Union[Nack, _Mapping]]] = ...) -> None: ...

class ExplainResponse(_message.Message):
    __slots__ = ("host", "port", "caller", "passes", "findings", "ways", "documents", "hidden", "proxies", "silent_members", "unread", "verdicts")
    HOST_FIELD_NUMBER: _ClassVar[int]
    PORT_FIELD_NUMBER: _ClassVar[int]
    CALLER_FIELD_NUMBER: _ClassVar[int]
    PASSES_FIELD_NUMBER: _ClassVar[int]
    FINDINGS_FIELD_NUMBER: _ClassVar[int]
    WAYS_FIELD_NUMBER: _ClassVar[int]
    DOCUMENTS_FIELD_NUMBER: _ClassVar[int]
    HIDDEN_FIELD_NUMBER: _ClassVar[int]
    PROXIES_FIELD_NUMBER: _ClassVar[int]
    SILENT_MEMBERS_FIELD_NUMBER: _ClassVar[int]
    UNREAD_FIELD_NUMBER: _ClassVar[int]
    VERDICTS_FIELD_NUMBER: _ClassVar[int]
    host: str
    port: int
    caller: str
    passes: bool
    findings: _containers.RepeatedCompositeFieldContainer[Finding]
    ways: _containers.RepeatedCompositeFieldContainer[Route]
    documents: _containers.RepeatedCompositeFieldContainer[DocumentName]
    hidden: _containers.RepeatedCompositeFieldContainer[Hidden]
    proxies: _containers.RepeatedCompositeFieldContainer[Proxy]
    silent_members: _containers.RepeatedScalarFieldContainer[int]
    unread: int
    verdicts: _containers.RepeatedCompositeFieldContainer[Verdict]
    def __init__(self, host: _Optional[str] = ..., port: _Optional[int] = ..., caller: _Optional[str] = ..., passes: _Optional[bool] = ..., findings: _Optional[_Iterable[_Union[Finding, _Mapping]]] = ..., ways: _Optional[_Iterable[_Union[Route, _Mapping]]] = ..., documents: _Optional[_Iterable[_Union[DocumentName, _Mapping]]] = ..., hidden: _Optional[_Iterable[_Union[Hidden, _Mapping]]] = ..., proxies: _Optional[_Iterable[_Union[Proxy, _Mapping]]] = ..., silent_members: _Optional[_Iterable[int]] = ..., unread: _Optional[int] = ..., verdicts: _Optional[_Iterable[_Union[Verdict, _Mapping]]] = ...) -> None: ...

class FollowRequest(_message.Message):
    __slots__ = ("service", "namespace", "caller")
    SERVICE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    CALLER_FIELD_NUMBER: _ClassVar[int]
    service: str
    namespace: str
    caller: str
    def __init__(self, service: _Optional[str] = ..., namespace: _Optional[str] = ..., caller: _Optional[str] = ...) -> None: ...

class Share(_message.Message):
    __slots__ = ("labels", "weight")
    class LabelsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    LABELS_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    labels: _containers.ScalarMap[str, str]
    weight: int
    def __init__(self, labels: _Optional[_Mapping[str, str]] = ..., weight: _Optional[int] = ...) -> None: ...

class Outliers(_message.Message):
    __slots__ = ("failures", "ejection_ms", "max_percent")
    FAILURES_FIELD_NUMBER: _ClassVar[int]
    EJECTION_MS_FIELD_NUMBER: _ClassVar[int]
    MAX_PERCENT_FIELD_NUMBER: _ClassVar[int]
    failures: int
    ejection_ms: int
    max_percent: int
    def __init__(self, failures: _Optional[int] = ..., ejection_ms: _Optional[int] = ..., max_percent: _Optional[int] = ...) -> None: ...

class CallPolicy(_message.Message):
    __slots__ = ("shares", "elsewhere", "timeout_ms", "attempts", "attempt_timeout_ms", "backoff_ms", "balance", "prefers_near", "outliers", "requests_max")
    SHARES_FIELD_NUMBER: _ClassVar[int]
    ELSEWHERE_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    ATTEMPTS_FIELD_NUMBER: _ClassVar[int]
    ATTEMPT_TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    BACKOFF_MS_FIELD_NUMBER: _ClassVar[int]
    BALANCE_FIELD_NUMBER: _ClassVar[int]
    PREFERS_NEAR_FIELD_NUMBER: _ClassVar[int]
    OUTLIERS_FIELD_NUMBER: _ClassVar[int]
    REQUESTS_MAX_FIELD_NUMBER: _ClassVar[int]
    shares: _containers.RepeatedCompositeFieldContainer[Share]
    elsewhere: _containers.RepeatedScalarFieldContainer[str]
    timeout_ms: int
    attempts: int
    attempt_timeout_ms: int
    backoff_ms: int
    balance: Balance
    prefers_near: bool
    outliers: Outliers
    requests_max: int
    def __init__(self, shares: _Optional[_Iterable[_Union[Share, _Mapping]]] = ..., elsewhere: _Optional[_Iterable[str]] = ..., timeout_ms: _Optional[int] = ..., attempts: _Optional[int] = ..., attempt_timeout_ms: _Optional[int] = ..., backoff_ms: _Optional[int] = ..., balance: _Optional[_Union[Balance, str]] = ..., prefers_near: _Optional[bool] = ..., outliers: _Optional[_Union[Outliers, _Mapping]] = ..., requests_max: _Optional[int] = ...) -> None: ...

class TrafficRequest(_message.Message):
    __slots__ = ("namespace",)
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    def __init__(self, namespace: _Optional[str] = ...) -> None: ...

class TrafficReport(_message.Message):
    __slots__ = ("key", "value", "mod_revision")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    MOD_REVISION_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    mod_revision: int
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., mod_revision: _Optional[int] = ...) -> None: ...

class TrafficResponse(_message.Message):
    __slots__ = ("reports",)
    REPORTS_FIELD_NUMBER: _ClassVar[int]
    reports: _containers.RepeatedCompositeFieldContainer[TrafficReport]
    def __init__(self, reports: _Optional[_Iterable[_Union[TrafficReport, _Mapping]]] = ...) -> None: ...

class AddressesRequest(_message.Message):
    __slots__ = ("services",)
    SERVICES_FIELD_NUMBER: _ClassVar[int]
    services: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, services: _Optional[_Iterable[str]] = ...) -> None: ...

class AddressesResponse(_message.Message):
    __slots__ = ("addresses",)
    class AddressesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    addresses: _containers.ScalarMap[str, str]
    def __init__(self, addresses: _Optional[_Mapping[str, str]] = ...) -> None: ...
