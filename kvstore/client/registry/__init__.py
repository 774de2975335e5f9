"""Service registration, service discovery and client-side load balancing.

Use it through `client.registry` of either client; both share the same result types and exceptions.
See docs/how-to/python-service-discovery.md.
"""

from typing import TYPE_CHECKING, Any

from kvstore.client import lazy

if TYPE_CHECKING:
    from kvstore.client.registry.aio import (
        AsyncRegistration,
        AsyncRegistry,
        AsyncRegistryWatch,
        AsyncResolver,
    )
    from kvstore.client.registry.balancers import (
        Balancer,
        ConsistentHash,
        LeastRequests,
        Random,
        RoundRobin,
        Weighted,
        ZoneAware,
    )
    from kvstore.client.registry.blocking import Registration, Registry, RegistryWatch, Resolver
    from kvstore.client.registry.breaker import BreakerState, CircuitBreaker
    from kvstore.client.registry.bulkhead import Bulkhead
    from kvstore.client.registry.channels import AsyncChannelPool, ChannelPool
    from kvstore.client.registry.deadlines import deadline, timeout_s
    from kvstore.client.registry.errors import (
        BulkheadFullError,
        CircuitOpenError,
        NoInstanceError,
        RateLimitedError,
    )
    from kvstore.client.registry.failures import Failure, judge
    from kvstore.client.registry.limiter import RateLimiter
    from kvstore.client.registry.outliers import OutlierPolicy, Outliers
    from kvstore.client.registry.registration import RegistrationState
    from kvstore.client.registry.results import (
        AckResult,
        AckSummary,
        DeregisterResult,
        DrainResult,
        Explanation,
        HeartbeatResult,
        HistoryResult,
        InstancesResult,
        NamespacesResult,
        PastEvent,
        RegisterResult,
        RegistryHeader,
        RuleResult,
        ServicesResult,
        ServiceSummary,
        SettingsResult,
        StatusResult,
        Subscriber,
        Update,
    )
    from kvstore.client.registry.retries import NO_RETRY, RetryBudget, RetryPolicy
    from kvstore.client.registry.values import (
        DEFAULT_NAMESPACE,
        HEALTHY,
        ROUTABLE,
        Check,
        CheckResult,
        GrpcCheck,
        Health,
        HttpCheck,
        Instance,
        InstanceEvent,
        InstanceName,
        InvalidEntry,
        Owner,
        Reason,
        Selection,
        SelfPreservationState,
        ServiceName,
        Settings,
        Status,
        TcpCheck,
        to_json,
    )
    from kvstore.client.registry.view import Change, View

__all__ = (
    "AckResult",
    "AckSummary",
    "AsyncChannelPool",
    "AsyncRegistration",
    "AsyncRegistry",
    "AsyncRegistryWatch",
    "AsyncResolver",
    "Balancer",
    "BreakerState",
    "Bulkhead",
    "BulkheadFullError",
    "Change",
    "ChannelPool",
    "Check",
    "CheckResult",
    "CircuitBreaker",
    "CircuitOpenError",
    "ConsistentHash",
    "DEFAULT_NAMESPACE",
    "DeregisterResult",
    "DrainResult",
    "Explanation",
    "Failure",
    "GrpcCheck",
    "HEALTHY",
    "Health",
    "HeartbeatResult",
    "HistoryResult",
    "HttpCheck",
    "Instance",
    "InstanceEvent",
    "InstanceName",
    "InstancesResult",
    "InvalidEntry",
    "LeastRequests",
    "NO_RETRY",
    "NamespacesResult",
    "NoInstanceError",
    "OutlierPolicy",
    "Outliers",
    "Owner",
    "PastEvent",
    "ROUTABLE",
    "Random",
    "RateLimitedError",
    "RateLimiter",
    "Reason",
    "RegisterResult",
    "Registration",
    "RegistrationState",
    "Registry",
    "RegistryHeader",
    "RegistryWatch",
    "Resolver",
    "RetryBudget",
    "RetryPolicy",
    "RoundRobin",
    "RuleResult",
    "Selection",
    "SelfPreservationState",
    "ServiceName",
    "ServiceSummary",
    "ServicesResult",
    "Settings",
    "SettingsResult",
    "Status",
    "StatusResult",
    "Subscriber",
    "TcpCheck",
    "Update",
    "View",
    "Weighted",
    "ZoneAware",
    "deadline",
    "judge",
    "timeout_s",
    "to_json",
)

_MODULES = (
    *("values", "results", "errors", "view", "balancers", "breaker", "bulkhead", "deadlines"),
    *("failures", "limiter", "outliers", "retries", "registration", "channels", "blocking", "aio"),
)


def __getattr__(name: str) -> Any:
    return lazy.find(__name__, name, *_MODULES)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
