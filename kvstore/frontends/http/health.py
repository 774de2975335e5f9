"""etcd-compatible health checks for /health, /livez and /readyz."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

from kvstore.base.metrics import Metrics
from kvstore.base.network.listeners import can_accept
from kvstore.errors import DISK_STALLED, EtcdError
from kvstore.frontends.grpc.interceptors import is_restricted_learner
from kvstore.pb import rpc_pb2
from kvstore.store.member.callbacks import awaited
from kvstore.store.member.member import Member

LIVE_CHECKS = ("serializable_read",)
"""Liveness checks. A member that passes them does not need a restart."""
READY_CHECKS = ("data_corruption", "serializable_read", "linearizable_read", "non_learner")
"""Readiness checks. A member that passes them can receive client traffic."""

_ALARM_NAMES: Mapping[int, str] = {
    rpc_pb2.AlarmType.NOSPACE: "NOSPACE",
    rpc_pb2.AlarmType.CORRUPT: "CORRUPT",
}
_PROBE_KEY = b"health"


@dataclass(frozen=True, slots=True)
class HealthResult:
    """The result of /health. `reason` describes the problem, if there is one."""

    ok: bool
    reason: str


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The outcome of one check. `failure` is empty when it passed."""

    name: str
    failure: str
    excluded: bool = False

    @property
    def line(self) -> str:
        if self.excluded:
            return f"[+]{self.name} excluded: ok"
        if self.failure:
            return f"[-]{self.name} failed: {self.failure}"
        return f"[+]{self.name} ok"


class HealthChecks:
    """Runs a member's health checks and records their results. `timeout_s` limits each read."""

    def __init__(self, member: Member, metrics: Metrics, timeout_s: float) -> None:
        self._member = member
        self._metrics = metrics
        self._timeout_s = timeout_s
        self._checks: Mapping[str, Callable[[], Awaitable[str]]] = {
            "data_corruption": self._data_corruption,
            "serializable_read": partial(self._read, serializable=True),
            "linearizable_read": partial(self._read, serializable=False),
            "non_learner": self._non_learner,
        }

    async def health(self, exclude: Collection[str], serializable: bool) -> HealthResult:
        """Checks the alarms that are not excluded, then the disk and the leader, and then reads a
        key.

        A `serializable` check reads locally. Excluding NOSPACE also ignores a full disk.
        """
        health = await self._health(exclude, serializable)
        if health.ok:
            self._metrics.health_successes += 1
        else:
            self._metrics.health_failures += 1
        return health

    async def _health(self, exclude: Collection[str], serializable: bool) -> HealthResult:
        for _, alarm in self._member.status.alarms():
            name = _ALARM_NAMES.get(alarm, "UNKNOWN")
            if name not in exclude:
                return HealthResult(False, f"ALARM {name}")
        problem = self._member.maintenance.disk.problem
        if problem is not None and ("NOSPACE" not in exclude or problem is DISK_STALLED):
            return HealthResult(False, problem.message)
        if not serializable and not self._member.leader_id:
            return HealthResult(False, "RAFT NO LEADER")
        failure = await self._read(serializable=serializable)
        if failure:
            return HealthResult(False, f"RANGE ERROR:{failure}")
        # Still healthy: restarting or avoiding this member would only move its clients to the
        # others.
        return HealthResult(
            True, "" if can_accept() else "TOO MANY OPEN FILES: new clients are refused"
        )

    async def run(
        self, kind: str, names: Sequence[str], exclude: Collection[str] = ()
    ) -> list[CheckResult]:
        """Runs the named checks in order. `kind` (livez or readyz) is the metric label."""
        results: list[CheckResult] = []
        for name in names:
            if name in exclude:
                results.append(CheckResult(name, "", excluded=True))
                continue
            failure = await self._checks[name]()
            results.append(CheckResult(name, failure))
            outcome = "error" if failure else "success"
            self._metrics.health_check.labels(kind, name).set(0 if failure else 1)
            self._metrics.health_checks.labels(kind, name, outcome).inc()
        return results

    async def _data_corruption(self) -> str:
        corrupt = any(
            alarm == rpc_pb2.AlarmType.CORRUPT for _, alarm in self._member.status.alarms()
        )
        return "alarm activated: CORRUPT" if corrupt else ""

    async def _non_learner(self) -> str:
        return "not supported for learner" if is_restricted_learner(self._member) else ""

    async def _read(self, *, serializable: bool) -> str:
        """Reads a key, which need not exist. Returns the error message, or "" on success."""
        request = rpc_pb2.RangeRequest(
            key=_PROBE_KEY, limit=1, keys_only=True, serializable=serializable
        )

        try:
            async with asyncio.timeout(self._timeout_s):
                await awaited(partial(self._member.kv.range, request))
            return ""
        except EtcdError as error:
            return error.message
        except TimeoutError:
            return "context deadline exceeded"
