"""Runs one member's part of the backup schedule. `schedule` has the rule, and `job` the work."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from typing import Any, Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from kvstore.api.member import MemberApi
from kvstore.errors import EtcdError, detach
from kvstore.extensions.backups.job import BackupJobs, JobError
from kvstore.extensions.backups.schedule import (
    STATUS_METHOD,
    GoodBackup,
    MemberStatus,
    newest,
    next_member,
)

_LOG = logging.getLogger(__name__)

_MAX_POLL_S: Final = 5.0
_PEER_TIMEOUT_S: Final = 1.0
_MAX_RETRY_S: Final = 60.0
_ERROR_INTERVALS: Final = 3
"""How long an error is reported. The member may never have another turn in which to clear it."""


class Scheduler(Collector):
    """Polls the other members, and takes a backup when it is this member's turn."""

    def __init__(self, member: MemberApi, jobs: BackupJobs, interval_s: float) -> None:
        self._member = member
        self._jobs = jobs
        self._interval_s = interval_s
        self._last: GoodBackup | None = None
        self._last_began_at = member.clock()
        """Before the first backup, the time when the member started."""
        self._busy_since: float | None = member.clock()
        self._retry_at = 0.0
        self._failures = 0
        self._failures_total = 0
        self._last_error = ""
        self._error_expires_at = 0.0

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Runs the schedule. On exit, abandons a backup in progress."""
        self._member.serve_peers(STATUS_METHOD, self._report)
        async with self._member.running("backup schedule", self._run):
            yield

    def collect(self) -> Iterator[Metric]:
        yield GaugeMetricFamily(
            "kvstore_backup_age_seconds",
            "Age of the cluster's last good backup, or this member's uptime if there is none.",
            self._age_s(),
        )
        yield GaugeMetricFamily(
            "kvstore_backup_interval_seconds", "Time between scheduled backups.", self._interval_s
        )
        yield CounterMetricFamily(
            "kvstore_backup_failures",
            "Failed attempts of this member to take a backup or to delete expired ones.",
            self._failures_total,
        )

    def status(self) -> MemberStatus:
        member, now = self._member, self._member.clock()
        return MemberStatus(
            self._interval_s,
            is_ready=bool(member.leader_id) and member.is_available and now >= self._retry_at,
            is_leader=member.is_leader,
            is_busy=self._busy_since is not None,
            busy_s=0.0 if self._busy_since is None else now - self._busy_since,
            failures=self._failures,
            last_error=self._last_error if self._failures or now < self._error_expires_at else "",
            last=self._last and replace(self._last, age_s=self._age_s()),
        )

    async def _report(self, _request: object) -> dict[str, Any]:
        return self.status().encode()

    def _age_s(self) -> float:
        return self._member.clock() - self._last_began_at

    async def _run(self) -> None:
        poll_s = min(self._interval_s / 5, _MAX_POLL_S)
        async with asyncio.TaskGroup() as tasks:
            # Polling continues during a job, so that the metric stays correct if the job hangs.
            await self._poll()
            job = tasks.create_task(self._find_last())
            while True:
                due_in_s = self._interval_s - self._age_s()
                delay_s = due_in_s if 0 < due_in_s < poll_s else poll_s
                if job.done():
                    await asyncio.sleep(delay_s)
                else:
                    await asyncio.wait([job], timeout=delay_s)
                statuses = await self._poll()
                own = statuses[self._member.id] = self.status()
                if job.done() and next_member(statuses, own.last) == self._member.id:
                    self._busy_since = self._member.clock()
                    job = tasks.create_task(self._back_up())

    async def _poll(self) -> dict[int, MemberStatus]:
        """Returns the status of the other members that take part, and learns of their backups."""
        peers = self._member.connected_peers
        statuses = await asyncio.gather(*map(self._fetch, peers))
        return {peer: each for peer, each in zip(peers, statuses, strict=True) if each is not None}

    async def _fetch(self, peer: int) -> MemberStatus | None:
        sent_at = self._member.clock()
        # A member without a destination does not have the method.
        response = await self._member.try_call_peer(peer, STATUS_METHOD, None, _PEER_TIMEOUT_S)
        status = MemberStatus.decode(response)
        if status is not None and status.last is not None:
            self._learn(status.last, sent_at)
        return status

    def _learn(self, backup: GoodBackup, measured_at: float) -> None:
        """Records a backup, whose age was measured at the given time, if it is the newest."""
        began_at = measured_at - backup.age_s
        backup = replace(backup, age_s=self._member.clock() - began_at)
        known = self.status().last
        if known is None or (known.name != backup.name and newest((known, backup)) is backup):
            self._last, self._last_began_at, self._failures = backup, began_at, 0

    async def _find_last(self) -> None:
        """Looks for the last backup in the destination, unless another member has reported it."""
        with self._attempt("cannot list the existing backups"):
            if self._last is None and (found := await self._jobs.find_last()) is not None:
                self._learn(found, self._member.clock())
        self._busy_since = None

    async def _back_up(self) -> None:
        member, began_at, name = self._member, self._member.clock(), ""
        with self._attempt("scheduled backup failed"):
            name, revision = await self._jobs.save()
            duration_s = member.clock() - began_at
            self._learn(GoodBackup(name, revision, 0.0, duration_s, member.id), began_at)
            self._last_error = ""
            _LOG.info(
                "scheduled backup saved",
                extra={"backup": name, "revision": revision, "took_s": round(duration_s, 3)},
            )
        if name:
            with self._attempt("cannot delete expired backups"):
                if deleted := await self._jobs.prune(name):
                    _LOG.info("expired backups deleted", extra={"backups": deleted})
        self._busy_since = None

    @contextlib.contextmanager
    def _attempt(self, message: str) -> Iterator[None]:
        """Records a failure instead of raising it, because no failure may end the schedule."""
        try:
            yield
        except Exception as error:
            is_expected = isinstance(error, JobError | EtcdError)
            self._last_error = f"{message}: {error}"
            _LOG.error("%s", self._last_error, exc_info=not is_expected)
            if isinstance(error, EtcdError):
                detach(error)
            self._error_expires_at = self._member.clock() + _ERROR_INTERVALS * self._interval_s
            self._failures += 1
            self._failures_total += 1
            self._retry_at = self._member.clock() + min(self._interval_s / 2, _MAX_RETRY_S)
