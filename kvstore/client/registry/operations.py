"""Builds the request and converts the response of each unary registry operation.

As in `kvstore.client.operations`, each function returns a `Unary`, and `client.registry` wraps it
in a method with the same name, signature and docstring.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from kvstore.client import lazy
from kvstore.client.call import Effect, Method, Unary
from kvstore.client.registry import convert
from kvstore.client.registry.admin_operations import (
    create_namespace,
    delete_namespace,
    end_guard,
    get_settings,
    list_namespaces,
    set_settings,
)
from kvstore.client.registry.instances import HEALTHY, Instance, InstancesResult, Selection
from kvstore.client.registry.limits import WAIT_MARGIN_S
from kvstore.model.fields import DEFAULT_NAMESPACE, InstanceName, Status
from kvstore.pb import registry_pb2 as pb

if TYPE_CHECKING:
    from kvstore.client.registry import results
    from kvstore.client.registry.results import (
        AckResult,
        DeregisterResult,
        DrainResult,
        Explanation,
        HeartbeatResult,
        HistoryResult,
        RegisterResult,
        ServicesResult,
        StatusResult,
    )
    from kvstore.client.registry.values import CheckResult, Owner
else:
    results = lazy.LazyModule("kvstore.client.registry.results")

_PATH = "/kvstore.registry.v1.Registry/"

WATCH = Method(_PATH + "Watch", pb.WatchResponse)
HEARTBEAT_STREAM = Method(_PATH + "HeartbeatStream", pb.HeartbeatResponse)

__all__ = (
    "ack",
    "create_namespace",
    "delete_namespace",
    "deregister",
    "drain",
    "end_guard",
    "explain",
    "get_instances",
    "get_settings",
    "heartbeat",
    "history",
    "list_namespaces",
    "list_services",
    "register_instance",
    "set_settings",
    "set_status",
)


def register_instance(
    instance: Instance,
    *,
    owner: Owner | None = None,
    extra: Mapping[str, Any] | None = None,
    timeout: float | None = None,
    endpoint: str = "",
) -> Unary[RegisterResult]:
    """Registers or updates an instance without sending heartbeats; see also `register`.

    Args:
        instance: The instance. If it has a `mod_revision`, as one that was read does, it is
            registered only if the stored instance still has that revision. The other fields that
            the server sets (status, override, timestamps and lease) are ignored.
        owner: Identity of the registering process.
        extra: Additional JSON fields to store in the instance's record.
        timeout: Timeout in seconds. Defaults to the client's timeout.
        endpoint: Send the request only to this endpoint, without failover.

    Returns:
        The stored instance, and whether it was newly created.

    Raises:
        InvalidRequestError: The instance is invalid.
        PreconditionError: The instance has been changed or removed since its `mod_revision`, or
            `owner` has a lease and another process now holds the ID.
    """
    message = convert.instance_to_pb(instance)
    message.mod_revision = instance.mod_revision
    if extra:
        import json

        message.extra = json.dumps(dict(extra), ensure_ascii=False)
    return Unary.of(
        pb.RegisterRequest(instance=message, owner=_owner(owner)),
        # A repeated conditional write would conflict with itself.
        Effect.WRITE if instance.mod_revision else Effect.REPEATABLE,
        lambda m: results.RegisterResult(
            convert.header(m.header), convert.instance(m.instance), m.created
        ),
        timeout,
        endpoint,
    )


def heartbeat(
    leases: Sequence[int] = (),
    *,
    instances: Sequence[InstanceName] = (),
    timeout: float | None = None,
    endpoint: str = "",
) -> Unary[HeartbeatResult]:
    """Sends one heartbeat for each of several instances.

    Args:
        leases: Lease IDs of the instances. This is faster than using names.
        instances: Names of the instances.
        timeout: Timeout in seconds. Defaults to the client's timeout.
        endpoint: Send the request only to this endpoint, without failover.

    Returns:
        The TTL of each instance, or 0 for one that must register again.
    """
    request = pb.HeartbeatRequest(
        leases=leases,
        instances=[convert.instance_name_to_pb(*name) for name in instances],
    )
    return Unary.of(request, Effect.READ, convert.heartbeat_result, timeout, endpoint)


def deregister(
    service: str,
    id: str,
    *,
    namespace: str = DEFAULT_NAMESPACE,
    reason: str = "",
    wait: float | None = None,
    owner: Owner | None = None,
    timeout: float | None = None,
    endpoint: str = "",
) -> Unary[DeregisterResult]:
    """Removes an instance.

    Args:
        service: Name of the service.
        id: Instance ID.
        namespace: Namespace of the service.
        reason: Human-readable explanation of the removal.
        wait: Maximum seconds to wait for subscribers to acknowledge, or None to not wait.
        owner: If set, a registration by another process is not removed.
        timeout: Timeout in seconds. Defaults to the client's timeout, extended to cover `wait`.
        endpoint: Send the request only to this endpoint, without failover.

    Returns:
        Whether the instance existed, and the outcome of the wait.
    """
    request = pb.DeregisterRequest(
        name=convert.instance_name_to_pb(namespace, service, id),
        reason=reason,
        wait=_wait(wait),
        owner=_owner(owner),
    )
    return Unary.of(
        request,
        # Safe to retry: a second attempt finds the instance already removed.
        Effect.REPEATABLE,
        lambda m: results.DeregisterResult(
            convert.header(m.header),
            m.existed,
            convert.instance(m.last) if m.HasField("last") else None,
            convert.acknowledged(m),
            m.superseded,
        ),
        timeout,
        endpoint,
        _default_timeout_s(wait),
        wait or 0.0,
    )


def set_status(
    service: str,
    id: str,
    *,
    reported: Status | None = None,
    override: Status | None = None,
    release: bool = False,
    check: CheckResult | None = None,
    owner: Owner | None = None,
    reason: str = "",
    namespace: str = DEFAULT_NAMESPACE,
    timeout: float | None = None,
    endpoint: str = "",
) -> Unary[StatusResult]:
    """Changes an instance's status.

    Args:
        service: Name of the service.
        id: Instance ID.
        reported: Status that the instance reports for itself.
        override: Status set by an operator, which takes precedence.
        release: Remove the override.
        check: Result of a health check.
        owner: Identity of the process that registered the instance.
        reason: Human-readable explanation of the change.
        namespace: Namespace of the service.
        timeout: Timeout in seconds. Defaults to the client's timeout.
        endpoint: Send the request only to this endpoint, without failover.

    Returns:
        The updated instance.

    Raises:
        ValueError: Not exactly one of `reported`, `override`, `release` and `check` is set.
        PreconditionError: `owner` is set, and another process holds the ID.
    """
    options_set = (reported is not None, override is not None, release, check is not None)
    if sum(options_set) != 1:
        raise ValueError("exactly one of reported, override, release and check must be set")
    request = pb.SetStatusRequest(
        name=convert.instance_name_to_pb(namespace, service, id),
        reported=None if reported is None else convert.status_to_pb(reported),
        override=None if override is None else convert.status_to_pb(override),
        release=release or None,  # False would select it in the oneof
        check=None if check is None else convert.check_result_to_pb(check),
        reason=reason,
        owner=_owner(owner),
    )
    return Unary.of(
        request,
        Effect.REPEATABLE,
        lambda m: results.StatusResult(convert.header(m.header), convert.instance(m.instance)),
        timeout,
        endpoint,
    )


def drain(
    service: str,
    id: str = "",
    *,
    namespace: str = DEFAULT_NAMESPACE,
    reason: str = "",
    wait: float | None = None,
    undo: bool = False,
    timeout: float | None = None,
    endpoint: str = "",
) -> Unary[DrainResult]:
    """Stops routing new requests to an instance or to an entire service.

    Args:
        service: Name of the service.
        id: Instance ID, or empty for all instances.
        namespace: Namespace of the service.
        reason: Human-readable explanation of the change.
        wait: Maximum seconds to wait for subscribers to acknowledge, or None to not wait.
        undo: Stop draining instead.
        timeout: Timeout in seconds. Defaults to the client's timeout, extended to cover `wait`.
        endpoint: Send the request only to this endpoint, without failover.

    Returns:
        The affected instances, and the outcome of the wait.
    """
    request = pb.DrainRequest(
        name=convert.instance_name_to_pb(namespace, service, id),
        reason=reason,
        wait=_wait(wait),
        undo=undo,
    )
    return Unary.of(
        request,
        Effect.REPEATABLE,
        lambda m: results.DrainResult(
            convert.header(m.header),
            tuple(map(convert.instance, m.instances)),
            convert.acknowledged(m),
        ),
        timeout,
        endpoint,
        _default_timeout_s(wait),
        wait or 0.0,
    )


def get_instances(
    service: str,
    *,
    namespace: str = DEFAULT_NAMESPACE,
    selection: Selection = HEALTHY,
    linearizable: bool = False,
    timeout: float | None = None,
    endpoint: str = "",
) -> Unary[InstancesResult]:
    """Lists the instances of a service.

    Args:
        service: Name of the service.
        namespace: Namespace of the service.
        selection: Filter for the instances. Defaults to all healthy instances.
        linearizable: Include every acknowledged write, which requires a quorum. By default, one
            member responds from its local state.
        timeout: Timeout in seconds. Defaults to the client's timeout.
        endpoint: Send the request only to this endpoint, without failover.

    Returns:
        The matching instances.
    """
    request = pb.GetInstancesRequest(
        service=convert.service_name_to_pb(namespace, service),
        selection=convert.selection_to_pb(selection),
        linearizable=linearizable,
    )
    return Unary.of(
        request,
        Effect.READ,
        lambda m: InstancesResult(
            convert.header(m.header),
            tuple(map(convert.instance, m.instances)),
            m.service_revision,
            convert.guard(m),
            tuple(map(convert.invalid_entry, m.strays)),
            m.fell_back,
        ),
        timeout,
        endpoint,
    )


def list_services(
    *,
    namespace: str = "",
    prefix: str = "",
    timeout: float | None = None,
    endpoint: str = "",
) -> Unary[ServicesResult]:
    """Lists the services that the user may read.

    Args:
        namespace: Namespace to list, or empty for all namespaces.
        prefix: List only the services whose names start with this.
        timeout: Timeout in seconds. Defaults to the client's timeout.
        endpoint: Send the request only to this endpoint, without failover.

    Returns:
        A summary of each service.
    """
    return Unary.of(
        pb.ListServicesRequest(namespace=namespace, prefix=prefix),
        Effect.READ,
        lambda m: results.ServicesResult(
            convert.header(m.header),
            tuple(map(convert.summary, m.services)),
            tuple(map(convert.invalid_entry, m.strays)),
        ),
        timeout,
        endpoint,
    )


def ack(
    subscriber: str,
    service: str,
    revision: int,
    *,
    namespace: str = DEFAULT_NAMESPACE,
    timeout: float | None = None,
    endpoint: str = "",
) -> Unary[AckResult]:
    """Acknowledges that a subscriber has applied all updates up to a revision.

    Args:
        subscriber: The subscriber ID of the watch.
        service: Name of the watched service.
        revision: Revision of the last applied update.
        namespace: Namespace of the service.
        timeout: Timeout in seconds. Defaults to the client's timeout.
        endpoint: The endpoint that serves the watch; see `Update.endpoint`.

    Returns:
        Whether the member knows the subscriber.
    """
    request = pb.AckRequest(
        subscriber_id=subscriber,
        service=convert.service_name_to_pb(namespace, service),
        revision=revision,
    )
    return Unary.of(
        request,
        Effect.READ,
        lambda m: results.AckResult(convert.header(m.header), m.known),
        timeout,
        endpoint,
    )


def explain(
    service: str,
    id: str,
    *,
    namespace: str = DEFAULT_NAMESPACE,
    selection: Selection = HEALTHY,
    timeout: float | None = None,
    endpoint: str = "",
) -> Unary[Explanation]:
    """Explains why an instance does or does not receive traffic.

    Args:
        service: Name of the service.
        id: Instance ID.
        namespace: Namespace of the service.
        selection: The client filter to evaluate. Defaults to all healthy instances.
        timeout: Timeout in seconds. Defaults to the client's timeout.
        endpoint: Send the request only to this endpoint, without failover.

    Returns:
        The verdict, the rules that led to it, and the instance's recent events.
    """
    request = pb.ExplainRequest(
        name=convert.instance_name_to_pb(namespace, service, id),
        selection=convert.selection_to_pb(selection),
    )
    return Unary.of(
        request,
        Effect.READ,
        lambda m: results.Explanation(
            convert.header(m.header),
            convert.instance(m.instance) if m.HasField("instance") else None,
            m.routable,
            tuple(results.RuleResult(each.rule, each.passes, each.text) for each in m.findings),
            tuple(map(convert.event, m.recent)),
            m.verdict,
        ),
        timeout,
        endpoint,
    )


def history(
    service: str = "",
    id: str = "",
    *,
    namespace: str = DEFAULT_NAMESPACE,
    time_ms: int | None = None,
    revision: int | None = None,
    from_revision: int = 0,
    until_revision: int = 0,
    limit: int = 0,
    newest_first: bool = False,
    timeout: float | None = None,
    endpoint: str = "",
) -> Unary[HistoryResult]:
    """Reads past events, or the instances that a service had at a point in time.

    Args:
        service: Name of the service. Required with `time_ms` or `revision`.
        id: Restrict the result to this instance.
        namespace: Namespace of the service. Without a service, `"*"` selects all namespaces.
        time_ms: List the instances at this Unix time in milliseconds, instead of events.
        revision: List the instances at this revision, instead of events.
        from_revision: Inclusive start of the range of events.
        until_revision: Exclusive end of the range of events, or 0 for no end.
        limit: Maximum number of events, or 0 for the server's default.
        newest_first: Return the events in reverse order.
        timeout: Timeout in seconds. Defaults to the client's timeout.
        endpoint: Send the request only to this endpoint, without failover.

    Returns:
        The events or the instances.

    Raises:
        ValueError: Both `time_ms` and `revision` are set.
    """
    if time_ms is not None and revision is not None:
        raise ValueError("only one of time_ms and revision may be set")
    request = pb.HistoryRequest(
        name=convert.instance_name_to_pb(namespace, service, id),
        from_revision=from_revision,
        until_revision=until_revision,
        limit=limit,
        newest_first=newest_first,
        time_ms=time_ms,
        revision=revision,
    )
    return Unary.of(
        request,
        Effect.READ,
        lambda m: results.HistoryResult(
            convert.header(m.header),
            tuple(map(convert.past_event, m.events)),
            tuple(map(convert.instance, m.instances)),
            tuple(map(convert.instance_name, m.unknown)),
            m.as_of_revision,
            m.as_of_ms,
            m.oldest_revision,
            m.oldest_ms,
        ),
        timeout,
        endpoint,
    )


def _owner(owner: Owner | None) -> Any:
    if owner is None:
        return None
    return pb.Owner(token=owner.token, address=owner.address, port=owner.port, lease=owner.lease)


def _wait(wait: float | None) -> Any:
    return None if wait is None else pb.WaitForSubscribers(timeout_ms=convert.milliseconds(wait))


def _default_timeout_s(wait: float | None) -> float:
    """Returns the minimum default timeout of a call that waits `wait` seconds on the server."""
    return 0.0 if wait is None else wait + WAIT_MARGIN_S
