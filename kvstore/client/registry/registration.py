"""The state and heartbeat schedule of registrations. Does no I/O.

Background failures are never raised. They appear in `state` and `last_error`, and are logged once
per state change.
"""

from __future__ import annotations

import logging
import sys
import threading
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from enum import StrEnum
from math import ceil, inf
from typing import NamedTuple

from kvstore.base.backoff import exponential_s
from kvstore.client.errors import KvError
from kvstore.client.registry.limits import (
    HEARTBEAT_BATCH_MAX,
    HEARTBEAT_BATCH_WINDOW,
    HEARTBEAT_FRACTION,
    HEARTBEAT_JITTER,
    HEARTBEAT_RETRY_S,
    HEARTBEAT_TIMEOUT_MAX_S,
    HEARTBEAT_TIMEOUT_MIN_S,
    REGISTER_RETRY_MAX_S,
)
from kvstore.client.registry.results import RegisterResult
from kvstore.client.registry.values import Check, Instance, Owner, Status
from kvstore.client.transport.endpoints import Endpoint, outgoing_address
from kvstore.client.transport.forks import reset_in_child
from kvstore.errors import Code
from kvstore.model.addresses import is_wildcard

__all__ = (
    "DueWork",
    "RegistrationBase",
    "RegistrationState",
    "Schedule",
    "desired_instance",
    "recording_failure",
)

logger = logging.getLogger("kvstore.client")


class RegistrationState(StrEnum):
    """The state of a registration."""

    REGISTERING = "registering"
    """The instance is being registered, initially or after it was lost or replaced."""
    REGISTERED = "registered"
    LATE = "late"
    """The last heartbeat failed. The instance is marked DOWN once its TTL expires."""
    ENDED = "ended"
    """The application has deregistered or released the instance."""


def desired_instance(
    service: str,
    *,
    endpoint: Endpoint | None,
    port: int | None,
    ports: Mapping[str, int] | None,
    address: str | None,
    id: str,
    namespace: str,
    ttl: int,
    grace: int,
    drain: float,
    tags: Iterable[str],
    zone: str,
    region: str,
    version: str,
    weight: int,
    metadata: Mapping[str, str] | None,
    status: Status,
    checks: Iterable[Check],
) -> Instance:
    """Builds an instance from the arguments of `register`.

    Without an `endpoint`, the registration detects the address when it starts. Raises ValueError
    for invalid ports or times. The server validates the other fields.
    """
    if (port is None) == (not ports):
        raise ValueError("exactly one of port= and ports= must be set")
    if ttl < 1:
        raise ValueError(f"invalid ttl={ttl}: must be at least 1 second")
    if drain < 0:
        raise ValueError(f"invalid drain={drain}: must not be negative")
    ports = dict(ports) if ports else {"main": port or 0}
    if address is None or _binds_everywhere(address, ports):
        address = "0.0.0.0" if endpoint is None else outgoing_address(endpoint.target)
    return Instance(
        service=service,
        namespace=namespace,
        # Generate the ID here, so that a registration can be retried if its response is lost.
        id=id or f"{service}-{uuid.uuid4().hex[:16]}",
        address=address,
        ports=ports,
        zone=zone,
        region=region,
        version=version,
        weight=weight,
        tags=tuple(tags),
        metadata=dict(metadata or {}),
        status=status,
        reported=status,
        ttl_s=ttl,
        grace_s=grace,
        drain_s=ceil(drain),
        checks=tuple(checks),
    )


def _binds_everywhere(address: str, ports: Mapping[str, int]) -> bool:
    """Returns whether the address is a wildcard, optionally followed by the main port."""
    main = next(iter(ports.values()))
    return is_wildcard(address) or is_wildcard(address.removesuffix(f":{main}"))


class RegistrationBase:
    """The registration state shared by both clients. `Schedule` plans the heartbeats."""

    def __init__(
        self, desired: Instance, drain_s: float, random: Callable[[], float], owner_token: str = ""
    ) -> None:
        self._desired = desired
        self._current = desired
        self._owner = Owner.of(desired)
        if owner_token:
            self._owner = replace(self._owner, token=owner_token)
        self._drain_s = drain_s
        self._random = random
        # Both the heartbeat thread and the application change the state.
        self._transition = reset_in_child(threading.RLock())
        self._state = RegistrationState.REGISTERING
        self._last_error: KvError | None = None
        self._due = 0.0
        self._failures = 0
        self._changes = 0
        self._in_flight = False

    def _set_address(self, address: str) -> None:
        self._desired = self._current = replace(self._desired, address=address)
        self._owner = replace(self._owner, address=address)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._desired.name} {self._state}>"

    @property
    def state(self) -> RegistrationState:
        """The current state, which heartbeats update in the background."""
        return self._state

    @property
    def last_error(self) -> KvError | None:
        """The last background error, or None if a later request succeeded."""
        return self._last_error

    @property
    def instance(self) -> Instance:
        """The instance as the registry last returned it."""
        return self._current

    @property
    def id(self) -> str:
        """The instance ID."""
        return self._desired.id

    @property
    def drain_s(self) -> float:
        """The maximum seconds to wait for subscribers after a SIGTERM."""
        return self._drain_s

    # State transitions.

    def _set_reported_status(self, status: Status) -> None:
        """Sets the reported status, which later re-registrations also use."""
        with self._transition:
            self._desired = replace(self._desired, reported=status, status=status)
            self._changes += 1

    def _registered(self, result: RegisterResult, sent_at: float, changes: int) -> None:
        """Records a successful registration, sent at `sent_at` after `changes` status changes."""
        with self._transition:
            self._current = result.instance
            self._owner = replace(self._owner, lease=result.instance.lease)
            if self._state is RegistrationState.ENDED:
                return
            self._mark_registered("registered")
            # If the status changed while the request was in flight, register again to report it.
            self._due = self._next_beat(sent_at) if changes == self._changes else sent_at
            if changes != self._changes:
                self._state = RegistrationState.REGISTERING

    def _on_heartbeat(self, ttl_s: int, sent_at: float) -> None:
        """Records the response to a heartbeat sent at `sent_at`. A TTL of 0 means not
        registered."""
        with self._transition:
            if self._state is RegistrationState.ENDED:
                return
            if ttl_s <= 0:
                logger.warning(
                    "%s is not registered any more; registering again", self._desired.name
                )
                self._mark_lost(sent_at)
            elif self._state is not RegistrationState.REGISTERING:
                self._mark_registered("sending heartbeats again")
                self._due = self._next_beat(sent_at)

    def _mark_lost(self, now: float) -> None:
        """Marks the instance for immediate re-registration."""
        with self._transition:
            if self._state is not RegistrationState.ENDED:
                self._state = RegistrationState.REGISTERING
                self._failures = 0
                self._due = now

    def _failed(self, error: KvError, now: float) -> None:
        """Records a failed background heartbeat or registration, and schedules a retry."""
        with self._transition:
            if self._state is RegistrationState.ENDED:
                return
            if self._last_error is None:
                logger.warning(
                    "heartbeat or registration of %s failed: %s", self._desired.name, error
                )
            self._last_error = error
            self._failures += 1
            if self._state is RegistrationState.REGISTERED:
                self._state = RegistrationState.LATE
            backoff = HEARTBEAT_RETRY_S
            if self._state is RegistrationState.REGISTERING:
                backoff = exponential_s(self._failures, backoff, REGISTER_RETRY_MAX_S)
            self._due = now + backoff * (0.5 + self._random())

    def _deregistration_failed(self, error: KvError) -> None:
        self._last_error = error
        logger.warning("failed to deregister %s: %s", self._desired.name, error)

    def _end(self) -> None:
        """Marks the registration as finished."""
        with self._transition:
            self._state = RegistrationState.ENDED

    def _mark_registered(self, description: str) -> None:
        if self._last_error is not None or self._state is not RegistrationState.REGISTERED:
            logger.info("%s is %s", self._desired.name, description)
        self._state = RegistrationState.REGISTERED
        self._last_error = None
        self._failures = 0

    @property
    def _interval_s(self) -> float:
        return (self._current.ttl_s or self._desired.ttl_s) / HEARTBEAT_FRACTION

    def _next_beat(self, sent_at: float) -> float:
        return sent_at + self._interval_s * (1 + HEARTBEAT_JITTER * (2 * self._random() - 1))


@contextmanager
def recording_failure(
    registrations: Iterable[RegistrationBase], clock: Callable[[], float]
) -> Iterator[None]:
    """Catches any exception in the block and records it on the given registrations."""
    try:
        yield
    except Exception as error:
        if not isinstance(error, KvError):
            logger.exception("unexpected error in heartbeat or registration")
            error = KvError(f"heartbeat: {error!r}", code=Code.INTERNAL)
        for registration in registrations:
            registration._failed(error, clock())


class DueWork[R: RegistrationBase](NamedTuple):
    """The heartbeats and registrations that are due."""

    heartbeats: Sequence[R]
    """The heartbeats to send in one RPC."""
    registrations: Sequence[R]
    """The instances to register. Each is returned only once until `Schedule.tried` is called."""
    timeout_s: float
    """The timeout of the heartbeat RPC."""


class Schedule[R: RegistrationBase](set[R]):
    """Schedules all registrations of a client, so that their heartbeats can be batched."""

    def __init__(self) -> None:
        super().__init__()
        self._wake_at = inf

    def due(self, now: float, registrations: int = sys.maxsize) -> DueWork[R]:
        """Returns the work that is due at `now`, with at most `registrations` registrations.

        Heartbeats that are due soon are added to a batch that is being sent anyway.
        """
        lost: list[R] = []
        beats: list[R] = []
        soon: list[R] = []
        for each in self:
            if each.state is RegistrationState.REGISTERING:
                if each._due <= now and not each._in_flight and len(lost) < registrations:
                    each._in_flight = True
                    lost.append(each)
            elif each._due <= now:
                beats.append(each)
            elif each._due <= now + each._interval_s * HEARTBEAT_BATCH_WINDOW:
                soon.append(each)
        if beats:
            beats = (beats + soon)[:HEARTBEAT_BATCH_MAX]
        shortest = min((each._interval_s for each in beats), default=inf)
        timeout_s = max(min(shortest, HEARTBEAT_TIMEOUT_MAX_S), HEARTBEAT_TIMEOUT_MIN_S)
        return DueWork(beats, lost, timeout_s)

    def tried(self, registration: R) -> bool:
        """Records a finished registration attempt. Returns whether to wake up earlier than
        planned."""
        registration._in_flight = False
        return registration._due < self._wake_at

    def next_wake(self) -> float | None:
        """Returns the time when work is next due, or None if nothing is scheduled."""
        self._wake_at = min((each._due for each in self if not each._in_flight), default=inf)
        return None if self._wake_at == inf else self._wake_at
