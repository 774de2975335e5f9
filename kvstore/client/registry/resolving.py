"""Resolver logic shared by both clients: instance cache, load balancing and retries."""

from __future__ import annotations

import logging
import math
import os
import random as random_module
import socket
import threading
import time
import uuid
from collections.abc import Callable, Container
from typing import Any, NamedTuple

from kvstore.client.base import check_process
from kvstore.client.errors import KvError
from kvstore.client.registry.balancers import Balancer, RoundRobin
from kvstore.client.registry.deadlines import deadline_at, timeout_s
from kvstore.client.registry.errors import NoInstanceError
from kvstore.client.registry.failures import (
    UNAVAILABLE_STATUSES,
    ClassifiedError,
    Failure,
    is_from_other_request,
    judge,
    may_follow_redirect,
    status_of,
    timed_out,
)
from kvstore.client.registry.limits import (
    CONNECT_SHARES_MAX,
    CONNECT_TIMEOUT_MAX_S,
    FAILOVER_SENDS_MAX,
)
from kvstore.client.registry.liveness import Liveness
from kvstore.client.registry.mesh_policy import NO_MESH_POLICY, components_of
from kvstore.client.registry.outliers import Outliers
from kvstore.client.registry.results import Update
from kvstore.client.registry.retries import RetryBudget, RetryPolicy
from kvstore.client.registry.values import Instance, Selection
from kvstore.client.registry.view import EMPTY, Change, View, apply_update
from kvstore.client.transport.forks import reset_in_child
from kvstore.errors import Code

__all__ = ("Attempt", "CallPlan", "ResolverBase", "ResolverOptions", "subscriber_name")

logger = logging.getLogger("kvstore.client")


def subscriber_name() -> str:
    """Returns a unique subscriber ID that identifies this host and process to operators."""
    return f"{socket.gethostname()}-{os.getpid()}-{uuid.uuid4().hex[:8]}"


class ResolverOptions(NamedTuple):
    """The pluggable components of a resolver."""

    balancer: Balancer
    outliers: Outliers
    retry: RetryPolicy
    budget: RetryBudget
    judge: Callable[[BaseException], Failure]
    random: Callable[[], float]
    clock: Callable[[], float]
    skip_down: bool = False
    """Whether to skip instances that are down. Explicit outlier detection replaces this."""
    free_failover: bool = False
    """Whether failover is exempt from the budget. An explicit budget covers every retry."""

    @classmethod
    def make(
        cls,
        *,
        balancer: Balancer | None = None,
        outliers: Outliers | None = None,
        retry: RetryPolicy | None = None,
        budget: RetryBudget | None = None,
        judge: Callable[[BaseException], Failure] = judge,
        random: Callable[[], float] = random_module.random,
        clock: Callable[[], float] = time.monotonic,
    ) -> ResolverOptions:
        """Creates the options, using defaults for the components that are None."""
        return cls(
            RoundRobin(random) if balancer is None else balancer,
            Outliers(clock=clock) if outliers is None else outliers,
            RetryPolicy() if retry is None else retry,
            RetryBudget(clock=clock) if budget is None else budget,
            judge,
            random,
            clock,
            skip_down=outliers is None,
            free_failover=budget is None,
        )


class ResolverBase:
    """Caches the instances of one service and selects one for each request. Thread-safe."""

    def __init__(
        self,
        namespace: str,
        service: str,
        selection: Selection,
        options: ResolverOptions,
        *,
        use_mesh_policy: bool = False,
    ) -> None:
        """Creates a resolver. With `use_mesh_policy`, it is ready only once it has the mesh
        policy."""
        self.namespace = namespace
        self.service = service
        self._selection = selection
        self._options = options
        self._mesh_policy = NO_MESH_POLICY
        self._awaiting_policy = use_mesh_policy
        self._view = EMPTY
        self._liveness = Liveness(options.clock)
        self._last_error: KvError | None = None
        self._callbacks: list[Callable[[Change], None]] = []
        self._balancer_lock = reset_in_child(threading.Lock())
        self._pid = os.getpid()

    # Cached state.

    @property
    def view(self) -> View:
        """An immutable snapshot of the cached instances."""
        return self._view

    @property
    def ready(self) -> bool:
        """Whether the first list of instances, and the mesh policy if requested, has arrived."""
        return self._view.ready and not self._awaiting_policy

    @property
    def stale(self) -> bool:
        """Whether the cache may be outdated, because the cluster is unreachable or has no
        leader."""
        return self._view.stale

    @property
    def last_error(self) -> KvError | None:
        """The error that interrupted the registry watch, or None while it is connected."""
        return self._last_error

    def instances(self) -> tuple[Instance, ...]:
        """Returns the cached instances. Check `stale` if they must be current."""
        self._check_updating()
        return self._view.instances

    def _check_updating(self) -> None:
        """Raises ClientClosedError if the cache is no longer updated, although it is not closed."""
        check_process(self._pid)

    def on_change(self, callback: Callable[[Change], None]) -> None:
        """Registers a callback for changes to the instances.

        Args:
            callback: Called with each `Change` before it is acknowledged. It must return quickly.
        """
        self._callbacks.append(callback)

    def off_change(self, callback: Callable[[Change], None]) -> None:
        """Removes a callback.

        Args:
            callback: A callback that was passed to `on_change`. Unknown callbacks are ignored.
        """
        if callback in self._callbacks:
            self._callbacks.remove(callback)

    # Load balancing.

    def pick(self, *, key: str = "", avoid: Container[str] = ()) -> Instance:
        """Selects an instance for the next request from the cache.

        Instances that are draining or down are not selected. Instances that are ejected, have
        stopped responding or are in `avoid` are selected only if there is no other.

        Args:
            key: Hash key. With `ConsistentHash`, equal keys go to the same instance.
            avoid: IDs of instances to avoid.

        Returns:
            The selected instance.

        Raises:
            NoInstanceError: No instance is available, or the resolver is not ready.
        """
        return self._pick(key, avoid, retryable=False, remaining_s=math.inf)[0]

    def _pick(
        self, key: str, avoid: Container[str], *, retryable: bool, remaining_s: float
    ) -> tuple[Instance, float]:
        """Like `pick`. Also returns a timeout, which is finite only for a probe."""
        self._check_updating()
        view, options = self._view, self._options
        candidates = view.candidates
        ejected = options.outliers.ejected()
        with self._balancer_lock:
            liveness = self._current_liveness()
            down, worst = liveness.to_skip(probe=not avoid, retryable=retryable)
            skips = (down | ejected, down, worst) if options.skip_down else (ejected,)
            tried = {each.id for each in candidates if each.id in avoid} if avoid else set()
            for excluded in (*(each | tried for each in skips), tried, ()):
                if chosen := options.balancer.pick(candidates, key=key, avoid=excluded):
                    break
            else:
                raise NoInstanceError(self._no_instance_message(view))
            if avoid or not options.skip_down:
                return chosen, math.inf
            return chosen, liveness.begin_probe(chosen.id, remaining_s, retryable=retryable)

    def _connect_timeout_s(self, instance: Instance, retry: RetryPolicy | None) -> float | None:
        """Returns when the current attempt should give up connecting, or None for no extra limit.

        Nothing has been sent by then, so any request can move on, provided that failover is free.
        """
        options, others = self._options, self._liveness.alternatives(instance.id)
        if others < 1 or not (options.free_failover and (retry or options.retry).fails_over):
            return None
        share_s = (timeout_s(clock=options.clock) or math.inf) / min(others + 1, CONNECT_SHARES_MAX)
        return min(share_s, CONNECT_TIMEOUT_MAX_S)

    def _current_liveness(self) -> Liveness:
        if self._view.ready:
            self._liveness.track(self._view.candidates)
        return self._liveness

    def began(self, instance: Instance) -> None:
        """Records the start of a request made without `call`, for balancers that track load.

        Args:
            instance: The instance that receives the request.
        """
        with self._balancer_lock:
            self._options.balancer.began(instance.id)

    def ended(self, instance: Instance, error: BaseException | None = None) -> None:
        """Records the result of a request, for load balancing and outlier detection.

        Args:
            instance: The instance that was passed to `began`.
            error: The request's exception, or None if it succeeded.
        """
        self._record(instance, error, 0.0)

    def _record(self, instance: Instance, error: BaseException | None, waited_s: float) -> bool:
        """Like `ended`, for a request that took `waited_s` seconds, or 0 if that is unknown.

        Returns whether the instance is down because of this request.
        """
        options, liveness = self._options, self._liveness
        with self._balancer_lock:
            options.balancer.ended(instance.id)
        if canceled := error is not None and not isinstance(error, Exception):
            # The caller's own timeout arrives as a cancellation, but so does a change of mind.
            if not (options.skip_down and liveness.is_stall(instance.id, waited_s)):
                return False
            error = TimeoutError(f"canceled after {waited_s:.2f} s without a response")
        if error is None or options.judge(error) is Failure.CALLER:
            if not isinstance(error, ClassifiedError):  # which reports a local error
                liveness.responded(instance.id, waited_s)
                options.outliers.succeeded(instance.id)
            return False
        status = status_of(error)
        if status is None or status in UNAVAILABLE_STATUSES:
            stall_s = waited_s if timed_out(error) else 0.0
            down = liveness.failed(instance.id, stall_s, unresponsive=not status, canceled=canceled)
            if down:
                logger.warning("%s appears to be down: %r", instance.name, error)
            if options.skip_down:
                return down
        else:
            liveness.responded(instance.id, waited_s)
        if options.outliers.failed(instance.id):
            logger.warning("%s ejected after consecutive failures: %s", instance.name, error)
        return False

    def _no_instance_message(self, view: View) -> str:
        service = f"{self.namespace}/{self.service}"
        if not view.ready:
            reason = "no response from the registry yet"
            return f"{service}: {reason}" + (f" ({self._last_error})" if self._last_error else "")
        if self._awaiting_policy and view.candidates:
            return f"{service}: no mesh policy from the cluster yet"
        if not view.instances:
            return f"{service} has no healthy instance"
        return f"none of the {len(view.instances)} instances of {service} is routable"

    # Updates from the reader.

    def _apply_update(self, update: Update) -> None:
        """Applies an update to the cache and notifies the callbacks."""
        if self._last_error is not None:
            logger.info("instances of %s/%s are up to date again", self.namespace, self.service)
        self._last_error = None
        change = apply_update(self._view, update, self._selection)
        if change or not self._view.ready:
            self._options.outliers.members(each.id for each in change.view.instances)
        self._view = change.view
        if change:
            for callback in list(self._callbacks):
                try:
                    callback(change)
                except Exception:
                    logger.exception("on_change callback of %s failed", self.service)

    def _mark_stale(self, error: KvError) -> None:
        """Marks the cache as stale until the watch reconnects."""
        if self._last_error is None:
            logger.warning(
                "instances of %s/%s may be stale: %s", self.namespace, self.service, error
            )
        self._last_error = error
        self._view = self._view.as_stale()

    # Mesh policy.

    def _apply_policy(self, policy: Any) -> None:
        """Applies a mesh policy to later calls."""
        options, before = self._options, self._mesh_policy
        components = components_of(policy, self._selection.prefer_zone, options.random, before)
        with self._balancer_lock:
            self._options = options._replace(
                balancer=components.balancer,
                retry=components.retry,
                skip_down=not policy.HasField("outliers"),
            )
        options.outliers.policy = components.outliers
        self._mesh_policy = components.call_policy
        self._awaiting_policy = False
        if (
            components.call_policy.other_hosts != before.other_hosts
            and components.call_policy.other_hosts
        ):
            logger.warning(
                "mesh policy for %s/%s also routes to %s, for which this resolver has no instances",
                self.namespace,
                self.service,
                ", ".join(components.call_policy.other_hosts),
            )

    def _on_policy_stream_error(self, error: KvError, rejected: bool) -> bool:
        """Handles a failed policy stream, keeping the settings. Returns whether to reconnect."""
        if rejected and self._awaiting_policy:
            self._awaiting_policy = False
            logger.warning(
                "calling %s/%s without mesh policy: %s", self.namespace, self.service, error
            )
        return error.code is not Code.UNIMPLEMENTED

    def _effective_timeout_s(self, timeout: float | None) -> float | None:
        """Returns the smaller of `timeout` and the mesh policy's timeout."""
        limit_s = self._mesh_policy.timeout_s
        return timeout if limit_s is None else limit_s if timeout is None else min(timeout, limit_s)

    def _plan(
        self,
        key: str,
        retry: RetryPolicy | None,
        idempotent: bool,
        retry_if: Callable[[Exception], bool] | None = None,
    ) -> CallPlan:
        """Returns the retry state for a new call under the current deadline."""
        deadline = deadline_at(clock=self._options.clock)
        self._options.budget.called()
        return CallPlan(self, key, retry or self._options.retry, deadline, idempotent, retry_if)


class Attempt(NamedTuple):
    """One attempt of a call to one instance."""

    instance: Instance
    deadline: float
    """The deadline of the attempt, which may be infinite."""
    began_at: float = math.inf


class CallPlan:
    """The retry state of one call: selects instances and computes backoffs. Never blocks."""

    __slots__ = (
        "_failures",
        "_idempotent",
        "_instance",
        "_key",
        "_resolver",
        "_retry",
        "_retry_if",
        "_sends",
        "_stalled",
        "_stalls",
        "_tried",
        "_untried",
        "deadline",
    )

    def __init__(
        self,
        resolver: ResolverBase,
        key: str,
        retry: RetryPolicy,
        deadline: float,
        idempotent: bool,
        retry_if: Callable[[Exception], bool] | None = None,
    ) -> None:
        self._resolver = resolver
        self._key = key
        self._retry = retry
        self.deadline = deadline
        """The deadline of the entire call."""
        self._idempotent = idempotent
        self._retry_if = retry_if
        self._failures = 0
        self._sends = 0
        self._stalls = 0
        self._stalled: set[str] = set()
        """The IDs of the instances that are down only because this call timed out on them."""
        self._instance: Instance | None = None
        """The instance of the latest attempt, or None if none could be selected."""
        self._tried: set[str] = set()
        self._untried = ""
        """The ID of the latest attempt's instance, if that was the call's first attempt on it."""

    def begin(self) -> Attempt:
        """Starts an attempt, preferring an untried instance. Raises NoInstanceError."""
        now, retry = self._resolver._options.clock(), self._retry
        self._untried, self._instance = "", None
        instance, probe_s = self._resolver._pick(
            self._key,
            self._tried,
            retryable=self._idempotent and retry.attempts > 1,
            remaining_s=self.deadline - now,
        )
        self._untried = "" if instance.id in self._tried else instance.id
        self._instance = instance
        self._tried.add(instance.id)
        self._resolver.began(instance)
        limit_s = probe_s if retry.attempt_s is None else min(probe_s, retry.attempt_s)
        return Attempt(instance, min(self.deadline, now + limit_s), now)

    def done(self, attempt: Attempt, error: BaseException | None = None) -> None:
        """Records the result of an attempt.

        If several attempts time out, the request is the likelier cause, so its instances stay in
        use unless another one then responds to it.
        """
        resolver = self._resolver
        waited_s = max(resolver._options.clock() - attempt.began_at, 0.0)
        down = resolver._record(attempt.instance, error, waited_s)
        if error is not None and self._is_stall(error):
            self._stalls += 1
            if down:
                self._stalled.add(attempt.instance.id)
        if self._stalls > 1:
            resolver._liveness.set_excused(self._stalled, error is not None)

    def _is_stall(self, error: BaseException) -> bool:
        """Returns whether an attempt was abandoned while a server may have been working on it."""
        if not isinstance(error, Exception):
            return True
        return timed_out(error) and self._resolver._options.judge(error) is Failure.INSTANCE

    def backoff_s(self, error: Exception) -> float | None:
        """Returns the backoff before the next attempt, or None if `error` should be raised."""
        options = self._resolver._options
        failure, instance = options.judge(error), self._instance
        if failure is Failure.NOT_SENT and instance and is_from_other_request(error, instance):
            failure = Failure.INSTANCE
        may_have_run = failure is Failure.INSTANCE or may_follow_redirect(error)
        if failure is Failure.CALLER or (may_have_run and not self._idempotent):
            return None
        self._sends += failure is Failure.INSTANCE
        unresponsive = self._resolver._liveness.unresponsive()
        others = {each.id for each in self._resolver.view.candidates} - self._tried
        failover = bool(others and self._untried) and (
            failure is Failure.NOT_SENT or self._untried in unresponsive
        )
        unlimited = failover and self._retry.fails_over and self._sends < FAILOVER_SENDS_MAX
        self._failures += 1
        if self._failures >= self._retry.attempts and not unlimited:
            return None
        if self._retry_if is not None and not self._retry_if(error):
            return None
        # Neither an attempt that was not sent nor one that moves to a live instance adds load.
        free = failover and (failure is Failure.NOT_SENT or not others <= unresponsive)
        backoff = self._retry.pause_s(1 if unlimited else self._failures, options.random)
        if options.clock() + backoff >= self.deadline:
            return None
        return backoff if (free and options.free_failover) or options.budget.spend() else None
