"""Operations on the gateway's API keys, usage plans and usage statistics.

Pass them to `Client.call`: `client.call(gateway.create_key("alice", "gold")).key`. The results are
the messages defined in `protos/gateway.proto`. Every `timeout` is in seconds and defaults to the
client's timeout.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Any

from kvstore.client.call import Effect, Unary, as_is
from kvstore.pb import gateway_pb2 as pb

__all__ = (
    "apply",
    "change_plan",
    "clients",
    "create_key",
    "delete_plan",
    "import_key",
    "plans",
    "revoke_key",
    "rotate_key",
    "set_plan",
    "usage",
)


def set_plan(
    name: str,
    *,
    per_second: int = 0,
    per_minute: int = 0,
    per_day: int = 0,
    per_hour: int = 0,
    per_month: int = 0,
    services: Iterable[str] = (),
    quotas: Mapping[str, Mapping[str, int]] = MappingProxyType({}),
    timeout: float | None = None,
) -> Unary[Any]:
    """Creates or replaces a usage plan. A limit of 0 means unlimited.

    Args:
        name: Name of the plan.
        per_second: Maximum requests per second.
        per_minute: Maximum requests per minute.
        per_day: Maximum requests per day.
        per_hour: Maximum requests per hour.
        per_month: Maximum requests per month.
        services: Services that the plan allows. If empty, all services are allowed.
        quotas: Limits for individual services, such as `{"payment": {"per_minute": 10}}`.
        timeout: Timeout in seconds.
    """
    plan = pb.Plan(
        name=name,
        per_second=per_second,
        per_minute=per_minute,
        per_day=per_day,
        per_hour=per_hour,
        per_month=per_month,
        services=services,
        quotas=[pb.ServiceQuota(service=name, **calls) for name, calls in quotas.items()],
    )
    return Unary.of(pb.PutPlanRequest(plan=plan), Effect.REPEATABLE, as_is, timeout)


def plans(*, timeout: float | None = None) -> Unary[Any]:
    """Lists all usage plans."""
    return Unary.of(pb.ListPlansRequest(), Effect.READ, as_is, timeout)


def delete_plan(name: str, *, timeout: float | None = None) -> Unary[Any]:
    """Deletes a usage plan that no API client uses.

    Args:
        name: Name of the plan.
        timeout: Timeout in seconds.
    """
    return Unary.of(pb.DeletePlanRequest(name=name), Effect.WRITE, as_is, timeout)


def create_key(client: str, plan: str, *, timeout: float | None = None) -> Unary[Any]:
    """Creates an API client and its first key.

    Args:
        client: Name of the API client.
        plan: Name of its usage plan.
        timeout: Timeout in seconds.

    Returns:
        An operation whose result contains the `key`, which cannot be retrieved again.
    """
    request = pb.CreateKeyRequest(client=client, plan=plan)
    return Unary.of(request, Effect.WRITE, as_is, timeout)


def import_key(client: str, plan: str, key: str, *, timeout: float | None = None) -> Unary[Any]:
    """Creates an API client with an existing key.

    Args:
        client: Name of the API client.
        plan: Name of its usage plan.
        key: The API key.
        timeout: Timeout in seconds.
    """
    request = pb.ImportKeyRequest(client=client, plan=plan, key=key)
    return Unary.of(request, Effect.WRITE, as_is, timeout)


def clients(*, timeout: float | None = None) -> Unary[Any]:
    """Lists all API clients with their plans and numbers of keys."""
    return Unary.of(pb.ListKeysRequest(), Effect.READ, as_is, timeout)


def change_plan(client: str, plan: str, *, timeout: float | None = None) -> Unary[Any]:
    """Moves an API client to another usage plan.

    Args:
        client: Name of the API client.
        plan: Name of the new plan.
        timeout: Timeout in seconds.
    """
    request = pb.ChangePlanRequest(client=client, plan=plan)
    return Unary.of(request, Effect.REPEATABLE, as_is, timeout)


def rotate_key(client: str, *, overlap_s: float = 0.0, timeout: float | None = None) -> Unary[Any]:
    """Issues a new key for an API client.

    Args:
        client: Name of the API client.
        overlap_s: Seconds for which the previous keys remain valid.
        timeout: Timeout in seconds.
    """
    request = pb.RotateKeyRequest(client=client, overlap_ms=round(overlap_s * 1000))
    return Unary.of(request, Effect.WRITE, as_is, timeout)


def revoke_key(client: str, *, timeout: float | None = None) -> Unary[Any]:
    """Revokes all keys of an API client.

    Args:
        client: Name of the API client.
        timeout: Timeout in seconds.
    """
    return Unary.of(pb.RevokeKeyRequest(client=client), Effect.WRITE, as_is, timeout)


def apply(
    plans: Iterable[pb.Plan] = (),
    clients: Iterable[pb.DesiredClient] = (),
    *,
    dry_run: bool = False,
    timeout: float | None = None,
) -> Unary[Any]:
    """Creates or updates usage plans and API clients atomically.

    Args:
        plans: The desired plans.
        clients: The desired API clients.
        dry_run: Validate the request without changing anything.
        timeout: Timeout in seconds.
    """
    request = pb.ApplyRequest(plans=plans, clients=clients, dry_run=dry_run)
    return Unary.of(request, Effect.REPEATABLE, as_is, timeout)


def usage(
    client: str = "", *, by_hour: bool = False, days: int = 0, timeout: float | None = None
) -> Unary[Any]:
    """Reads request counts.

    Args:
        client: Name of an API client, or empty for all clients.
        by_hour: Report hourly instead of daily counts.
        days: Number of past days to include, or 0 for all retained data.
        timeout: Timeout in seconds.
    """
    request = pb.GetUsageRequest(client=client, by_hour=by_hour, days=days)
    return Unary.of(request, Effect.READ, as_is, timeout)
