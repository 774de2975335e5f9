"""Maintains one instance's registration: heartbeats, status reports, re-registration and
deregistration.

A single task reconciles the desired state with the last state that the cluster accepted, one
request at a time. A failed request is simply retried in the next iteration, so cluster outages need
no special handling.

Applications that register themselves use `kvstore.client.registry.aio.registration`. The agent
additionally needs per-check results, metadata updates, resuming from DRAINING, and a fatal error if
the cluster rejects the instance.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import random
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from kvstore.agent import limits
from kvstore.agent.config import ServiceConfig
from kvstore.agent.health import result_of
from kvstore.base.backoff import Backoff
from kvstore.base.tasks import cancel_and_wait, shielded, wait_event
from kvstore.client.errors import KvError, UnauthenticatedError
from kvstore.client.registry.aio import AsyncRegistry
from kvstore.client.registry.results import AckSummary, RegisterResult, StatusResult
from kvstore.client.registry.values import (
    CheckResult,
    Health,
    Instance,
    InstanceName,
    Owner,
    Selection,
    Status,
)
from kvstore.errors import Code
from kvstore.model.checks.thresholds import CheckStatus
from kvstore.model.instances import ISSUERS

_LOG = logging.getLogger(__name__)
PERMANENT_ERRORS = frozenset(
    {
        Code.INVALID_ARGUMENT,
        Code.NOT_FOUND,
        Code.PERMISSION_DENIED,
        Code.UNAUTHENTICATED,
        Code.UNIMPLEMENTED,
        Code.OUT_OF_RANGE,
    }
)
"""Permanent errors, for which retrying cannot help."""


_WORST_FIRST: Final = (Status.DOWN, Status.STARTING, Status.DEGRADED, Status.UP)
"""The statuses that checks can report."""

_ResultKey = tuple[Status, str]
"""The part of a check result whose changes are reported: its status, plus the reason while
STARTING.

For the JWKS result, which never affects the status, the whole output is compared.
"""


class RegistrationRejectedError(Exception):
    """The instance was permanently rejected. The message gives the reason."""


def instance_of(config: ServiceConfig) -> Instance:
    """Returns the initial instance for a service that has its ID and address."""
    return Instance(
        service=config.service,
        namespace=config.namespace,
        id=config.id,
        address=config.address,
        ports=config.ports,
        zone=config.zone,
        region=config.region,
        version=config.version,
        weight=config.weight,
        tags=config.tags,
        metadata=config.metadata,
        reported=Status.STARTING if config.checks else Status.UP,
        ttl_s=config.ttl_s,
        grace_s=config.grace_s,
        drain_s=math.ceil(config.drain_s),
    )


class Registration:
    """One instance's registration. Call `start`, then `report` as checks complete, and finally
    `deregister`."""

    def __init__(
        self,
        registry: AsyncRegistry,
        instance: Instance,
        *,
        rng: Callable[[], float] = random.random,
        token: str = "",
        extra: Mapping[str, Any] | None = None,
        external_checks: Sequence[str] = (),
    ) -> None:
        """The instance is first registered with `instance.reported`.

        `token` identifies a workload that outlives the agent. By default the owner is this object.
        `extra` and `external_checks` are as in `ServiceConfig`.
        """
        self._registry = registry
        self._instance = instance
        self._owner = Owner(token, instance.address, instance.port) if token else Owner.of(instance)
        self._rng = rng
        self._extra = extra
        self._external_checks = external_checks
        self._without_result: list[str] = []
        """External checks that have no result, and must be marked DOWN until they get one."""
        self._kept_checks: Collection[str] | None = None
        """After `take_over`, the checks whose stored results still apply."""
        self._has_same_checks = False
        self._kept_results: dict[str, CheckResult] = {}
        self._lease = 0
        """0 while the instance is not known to be registered."""
        self._results: Mapping[str, CheckResult] = {}
        """Latest result of each check, by name."""
        self._reported: dict[str, _ResultKey] = {}
        """The results that the cluster has accepted."""
        self._metadata = instance.metadata
        """The metadata that the cluster has accepted."""
        self._draining = ""
        """The reason for draining, or an empty string if the instance is not draining."""
        self._drained: bool | None = False
        """Whether the cluster has accepted the DRAINING status, or None if that is unknown."""
        self._resumed = ""
        """The reason for resuming."""
        self._was_registered = False
        """Whether a registration has ever succeeded."""
        self._tried = False
        """Whether a registration was ever sent. It may have succeeded even without a response."""
        self.rejected = False
        self._unavailable_since: float | None = None
        self._wake = asyncio.Event()
        self._setting_status = asyncio.Lock()
        self._closing = False
        self.removed_at = float("-inf")
        """When `deregister` took effect, on the event loop's clock. A failover can delay that."""
        self._registering: asyncio.Task[RegisterResult] | None = None
        self._task: asyncio.Task[None] | None = None

    @property
    def registered(self) -> bool:
        """Whether the instance is registered."""
        return self._lease != 0

    def start(self) -> asyncio.Task[None]:
        """Starts the registration task, which runs until canceled or until it raises
        RegistrationRejectedError."""
        self._task = asyncio.get_running_loop().create_task(
            self._run(), name=f"registration {self._instance.id}"
        )
        return self._task

    async def take_over(self, old: Registration, before: set[str], after: set[str]) -> None:
        """Stops `old`, the same instance's previous definition, without deregistering. `before` and
        `after` name the checks of both definitions. Must be called before `start`."""
        async with old._setting_status:  # a canceled request could overwrite the new results
            await old._stop_task()
        self._owner = replace(self._owner, token=old._owner.token)
        self._was_registered, self._tried = True, old._tried
        self._kept_checks, self._has_same_checks = before & after, before == after

    def report(self, status: Status, results: Mapping[str, CheckResult]) -> None:
        """Records the check results and their aggregate status. Changes are sent in the
        background."""
        self._instance = replace(self._instance, reported=status)
        self._results = dict(results)
        if self._next_unreported() is not None:
            self._wake.set()

    def set_metadata(self, metadata: Mapping[str, str]) -> None:
        """Replaces the instance's metadata."""
        self._instance = replace(self._instance, metadata=metadata)
        self._wake.set()

    def drain(self, reason: str) -> None:
        """Sets the status to DRAINING because the application is about to stop."""
        self._draining = reason
        self._wake.set()

    def resume(self, reason: str) -> None:
        """Undoes `drain`, so that the checks determine the status again."""
        self._draining, self._resumed = "", reason
        self._wake.set()

    def _next_unreported(self) -> CheckResult | None:
        """Returns the worst result that has not been reported yet, since the worst determines the
        status."""
        unreported = [
            result
            for name, result in self._results.items()
            if self._reported.get(name) != _result_key(result)
        ]
        return min(unreported, key=lambda result: _WORST_FIRST.index(result.status), default=None)

    # ---- reconciliation --------------------------------------------------------------------

    async def _run(self) -> None:
        clock = asyncio.get_running_loop().time
        heartbeat_at = 0.0
        backoff = Backoff(limits.BACKOFF_MIN_S, limits.BACKOFF_MAX_S)
        while not self._closing:
            self._wake.clear()
            now = clock()
            try:
                if self._lease and now >= heartbeat_at:
                    # First, because a full store may reject each of the writes below indefinitely.
                    await self._heartbeat()
                    heartbeat_at = now + self._heartbeat_interval_s()
                elif not self._lease or self._metadata != self._instance.metadata:
                    await self._register()
                    heartbeat_at = now + self._heartbeat_interval_s()
                elif self._without_result:
                    await self._report_missing_result()
                elif self._drained is not bool(self._draining):
                    await self._report_draining()
                elif (result := self._next_unreported()) is not None:
                    await self._report(result)
                else:
                    await wait_event(self._wake, heartbeat_at - now)
                    continue
            except KvError as error:
                self._failed(error, now)
                await self._back_off(error, backoff)
            else:
                self._note_success(clock())
                backoff.reset()

    async def _register(self) -> None:
        self._tried = True
        desired = self._instance
        if self._external_checks:
            desired = replace(desired, reported=Status.STARTING)
        self._kept_results = {}
        if self._kept_checks is not None and (stored := await self._stored()):
            results = stored.check_results
            self._kept_results = {
                each.name: each for each in results if each.name in self._kept_checks
            }
            if self._has_same_checks:  # the cluster keeps the results if the status is unchanged
                desired = replace(desired, reported=stored.reported)
        if self._draining:
            desired = replace(desired, reported=Status.DRAINING)
        # Shield the request from cancellation: `deregister` must be sure that no registration can
        # follow it.
        self._registering = asyncio.ensure_future(
            self._registry.register_instance(
                desired, owner=self._owner, extra=self._extra, timeout=self._request_timeout_s()
            )
        )
        response = await shielded(self._registering)
        self._lease = response.instance.lease
        self._owner = replace(self._owner, lease=self._lease)
        self._metadata = desired.metadata
        self._reported = {each.name: _result_key(each) for each in response.instance.check_results}
        self._without_result = [
            each for each in self._external_checks if each not in self._reported
        ]
        # Last in, first out: a passing result must not precede a missing one.
        self._without_result.sort(key=lambda name: name not in self._kept_results)
        self._kept_checks = None
        self._drained = desired.reported is Status.DRAINING
        _LOG.info(
            "registered %s%s as %s",
            self._instance.name,
            " again" if self._was_registered else "",
            response.instance.status.value,
            extra={"lease": f"{self._lease:x}", "revision": response.instance.mod_revision},
        )
        self._was_registered = True

    async def _stored(self) -> Instance | None:
        """Returns the instance as the cluster has it."""
        found = await self._registry.get_instances(
            self._instance.service,
            namespace=self._instance.namespace,
            selection=Selection(Health.ALL, include_standby=True),
            linearizable=True,
            timeout=self._request_timeout_s(),
        )
        return next((each for each in found.instances if each.id == self._instance.id), None)

    async def _heartbeat(self) -> None:
        response = await self._registry.heartbeat([self._lease], timeout=self._request_timeout_s())
        if not response.ttl_s[0]:
            _LOG.warning("%s is not registered any more; registering again", self._instance.name)
            self._lease = 0

    async def _report_missing_result(self) -> None:
        name, text = self._without_result[-1], "waiting for the first update"
        result = self._kept_results.get(name) or result_of(name, CheckStatus.DOWN, text)
        await self._set_status(f"{name}: {_summary(result)}", check=result)
        self._without_result.pop()

    async def _report_draining(self) -> None:
        """Reports that the instance has started or stopped draining."""
        is_draining = bool(self._draining)
        reason = self._draining or self._resumed
        self._drained = None
        response = await self._set_status(
            reason, reported=Status.DRAINING if is_draining else self._instance.reported
        )
        if response is not None:
            self._drained = is_draining
            _LOG.info("%s is %s: %s", self._instance.name, response.instance.status.value, reason)

    async def _report(self, result: CheckResult) -> None:
        summary = _summary(result)
        self._reported.pop(result.name, None)  # even a request that fails may take effect
        response = await self._set_status(f"{result.name}: {summary}", check=result)
        if response is None:
            return
        self._reported[result.name] = _result_key(result)
        is_logged = result.name == ISSUERS  # by `kvstore.extensions.mesh.agent.jwks`
        level = logging.INFO if result.status is Status.UP else logging.WARNING
        _LOG.log(
            logging.DEBUG if is_logged else level,
            "%s is %s: check %s: %s",
            self._instance.name,
            response.instance.status.value,
            result.name,
            summary,
        )

    async def _set_status(self, reason: str, **fields: Any) -> StatusResult | None:
        """Sets the status. Returns None if the instance is no longer registered."""
        instance = self._instance
        try:
            async with self._setting_status:
                return await self._registry.set_status(
                    instance.service,
                    instance.id,
                    reason=reason,
                    namespace=instance.namespace,
                    owner=self._owner,
                    timeout=self._request_timeout_s(),
                    **fields,
                )
        except KvError as error:
            if error.code not in (Code.NOT_FOUND, Code.FAILED_PRECONDITION):
                raise
            self._lease = 0  # it expired, was removed, or was replaced by another process
            return None

    def _failed(self, error: KvError, now: float) -> None:
        """Handles a failed request, logging once per outage."""
        final = error.code in PERMANENT_ERRORS
        if final and not self._was_registered:
            self.rejected = True
            raise RegistrationRejectedError(
                f"the cluster rejected {self._instance.name}: {error.explanation}"
            ) from None
        if self._unavailable_since is None:
            self._unavailable_since = now
            _LOG.warning(
                "the cluster %s %s: %s; retrying",
                "rejects"
                if final or error.code is Code.FAILED_PRECONDITION
                else "is unavailable for",
                self._instance.name,
                error.explanation,
            )

    def _note_success(self, now: float) -> None:
        if self._unavailable_since is not None:
            _LOG.info(
                "the cluster is available again for %s after %.1f s",
                self._instance.name,
                now - self._unavailable_since,
            )
            self._unavailable_since = None

    async def _back_off(self, error: KvError, backoff: Backoff) -> None:
        """Sleeps before a retry."""
        # Retry authentication errors quickly: the password file may be updated at any moment, and
        # the instance is still alive.
        if error.code in PERMANENT_ERRORS and not isinstance(error, UnauthenticatedError):
            backoff.delay_s = limits.REJECTED_RETRY_S
        await asyncio.sleep(self._jittered(backoff.next_s()))

    def _heartbeat_interval_s(self) -> float:
        return self._jittered(self._instance.ttl_s / limits.HEARTBEATS_PER_TTL)

    def _jittered(self, seconds: float) -> float:
        return seconds * (1 + limits.JITTER * (2 * self._rng() - 1))

    def _request_timeout_s(self) -> float:
        third = self._instance.ttl_s / limits.HEARTBEATS_PER_TTL
        return min(max(third, limits.CALL_MIN_S), limits.CALL_MAX_S)

    # ---- shutdown --------------------------------------------------------------------------

    async def release(self) -> None:
        """Sends a final heartbeat and stops without deregistering. The instance expires unless it
        is registered again."""
        self._closing = True
        await self._stop_task()
        if self._lease:
            with contextlib.suppress(KvError):
                await self._heartbeat()

    async def keep_if_out_of_service(self, grace_s: int) -> bool:
        """Stops, and returns whether the instance is out of service and stays for `grace_s`."""
        with contextlib.suppress(KvError, TimeoutError):
            async with asyncio.timeout(limits.DEREGISTER_S):
                await self._stop_task()
                stored = await self._stored() if self._lease else None
                if stored and stored.override is Status.OUT_OF_SERVICE:
                    self._instance = replace(self._instance, grace_s=grace_s, reported=Status.DOWN)
                    await self._register()
                    return True
        return False

    async def deregister(self, reason: str, wait_s: float) -> bool:
        """Removes the instance and waits up to `wait_s` for subscribers to acknowledge.

        Returns whether every possible client has acknowledged. If the cluster is unavailable,
        returns False instead of raising, and the instance is left to expire.
        """
        self._closing = True
        self._wake.set()
        deadline_s = wait_s + limits.DEREGISTER_S
        try:
            async with asyncio.timeout(deadline_s):
                await self._stop_task()
                if not self._tried or self.rejected:
                    return True
                response = await self._registry.deregister(
                    self._instance.service,
                    self._instance.id,
                    namespace=self._instance.namespace,
                    reason=reason,
                    owner=self._owner,
                    wait=min(wait_s, limits.ACK_WAIT_MAX_S) or None,
                    timeout=deadline_s,
                )
        except (KvError, TimeoutError) as error:
            _LOG.warning(
                "cannot deregister %s (%s); it will expire after its TTL of %d s and its grace "
                "period of %d s",
                self._instance.name,
                getattr(error, "message", "") or "timed out",
                self._instance.ttl_s,
                self._instance.grace_s or 0,
            )
            return False
        self._lease = 0
        if response.superseded:
            _LOG.info(
                "not deregistering %s: another process has registered this ID", self._instance.name
            )
        else:
            _LOG.info("deregistered %s: %s", self._instance.name, reason)
        acks = response.acknowledged
        if acks is None:
            return False
        self.removed_at = asyncio.get_running_loop().time() - acks.waited_s
        _log_acknowledgments(self._instance.name, acks)
        return acks.everyone

    async def _stop_task(self) -> None:
        """Cancels the registration task, after waiting for any in-flight registration request."""
        if self._registering is not None and not self._registering.done():
            with contextlib.suppress(KvError):
                await shielded(self._registering)
        await cancel_and_wait(self._task)


def _summary(result: CheckResult) -> str:
    return result.output.partition("\n")[0]


def _result_key(result: CheckResult) -> _ResultKey:
    if result.name == ISSUERS:
        return result.status, result.output
    return result.status, _summary(result) if result.status is Status.STARTING else ""


def _log_acknowledgments(instance_name: InstanceName, acks: AckSummary) -> None:
    if acks.complete:
        unable = ", ".join(kind for kind, count in acks.cannot_acknowledge.items() if count)
        _LOG.info(
            "all subscribers acknowledged the removal of %s (%d in total)%s",
            instance_name,
            acks.acknowledged,
            f"; some clients cannot acknowledge ({unable})" if unable else "",
        )
        return
    laggards = ", ".join(f"{each.id} on {each.member_name}" for each in acks.laggards)
    _LOG.warning(
        "%d subscribers acknowledged the removal of %s; no acknowledgment from %s",
        acks.acknowledged,
        instance_name,
        laggards or f"{len(acks.silent_members)} members",
    )
