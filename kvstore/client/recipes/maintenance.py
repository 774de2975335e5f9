"""Maintenance procedures that take several RPCs: health check, leader transfer, alarm disarm."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from kvstore import errors as catalogue
from kvstore.client import operations
from kvstore.client.errors import KvError, PermissionDeniedError
from kvstore.client.recipes.steps import RecipeGenerator
from kvstore.client.values import AlarmsResult, AlarmType, EndpointHealth

__all__ = ("disarm", "health", "move_leader")


def move_leader(
    endpoints: Sequence[str], target_id: int, timeout: float | None
) -> RecipeGenerator[int]:
    """Finds the leader among `endpoints`, transfers leadership, and returns the old leader's ID."""
    last_error: KvError | None = None
    for endpoint in endpoints:
        try:
            status = yield operations.status(endpoint=endpoint, timeout=timeout)
        except KvError as error:
            last_error = error
            continue
        if status.leader == status.header.member_id:
            yield operations.move_leader_at(endpoint, target_id, timeout=timeout)
            leader_id: int = status.leader
            return leader_id
    raise KvError(
        "no leader among the endpoints " + ", ".join(endpoints),
        code=catalogue.Code.FAILED_PRECONDITION,
    ) from last_error


def disarm(type: AlarmType, member_id: int, timeout: float | None) -> RecipeGenerator[AlarmsResult]:
    """Clears and returns the alarms that match. `AlarmType.NONE` and member 0 match all."""
    active: AlarmsResult = yield operations.alarms(type=type, timeout=timeout)
    header = active.header
    cleared = []
    for each in active.alarms:
        if member_id in (0, each.member_id):
            result: AlarmsResult = yield operations.alarm(
                each.member_id, each.type, active=False, timeout=timeout
            )
            header = result.header
            cleared.append(each)
    return AlarmsResult(header, tuple(cleared))


def health(
    endpoint: str, timeout: float | None, clock: Callable[[], float]
) -> RecipeGenerator[EndpointHealth]:
    """Checks for a working linearizable read and no alarms, like `etcdctl endpoint health`."""
    start = clock()
    problem = ""
    try:
        # A permission error still shows that the member and its leader are working.
        try:
            yield operations.range(b"health", endpoint=endpoint, timeout=timeout)
        except PermissionDeniedError:
            pass
        took_s = clock() - start
        active: AlarmsResult = yield operations.alarms(endpoint=endpoint, timeout=timeout)
        if active.alarms:
            problem = "active alarms: " + ", ".join(each.type.name for each in active.alarms)
    except PermissionDeniedError:
        pass
    except KvError as error:
        took_s = clock() - start
        problem = error.message
    return EndpointHealth(endpoint, not problem, took_s, problem)
