"""Sequential specifications for the search: the store, a register, a string map and a lock."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import inf

from tests.linear import model
from tests.linear.history import Compact, Operation, Outcome, Range, Response, Txn
from tests.linear.wgl import Item, item

VERIFIABLE_ERRORS = (model.COMPACTED, model.FUTURE)


# ---- Store ----


def is_verifiable_error(op: Operation) -> bool:
    """Returns whether an operation failed with an error that the model can verify.

    Other errors (no leader, request too large, a lease that expired unobserved) are ignored.
    """
    return (
        op.outcome is Outcome.REFUSED
        and isinstance(op.request, Range | Compact)
        and op.error in VERIFIABLE_ERRORS
    )


def reads_only(request: object) -> bool:
    """Returns whether a request is read-only in every state."""
    if isinstance(request, Txn):
        return all(reads_only(one) for one in (*request.success, *request.failure))
    return isinstance(request, Range)


def may_be_stale(request: object) -> bool:
    """Returns whether a request may return stale data, because it has only serializable reads."""
    if isinstance(request, Txn):
        branches = (*request.success, *request.failure)
        return all(isinstance(one, Range) and one.serializable for one in branches)
    return isinstance(request, Range) and request.serializable


class StoreModel:
    """An etcd store. Responses carry revisions, so there is rarely more than one order to try."""

    def initial(self) -> model.Store:
        return model.empty()

    def step(self, state: model.Store, op: Operation) -> model.Store | None:
        after, result = model.apply(state, op.request)
        if isinstance(result, model.Rejection):
            return state if op.outcome is Outcome.REFUSED and result.error == op.error else None
        if op.outcome is Outcome.UNKNOWN:
            return after if after != state else None
        if op.outcome is Outcome.OK and model.agrees(result, op.response):
            return after
        return None

    def parts(self, history: Sequence[Operation]) -> list[list[Item]]:
        """Returns a single partition, because revisions are shared by all keys."""
        creation_times = _creation_times(history)
        items: list[Item] = []
        for op in history:
            if op.outcome is Outcome.UNKNOWN:
                relevant = not reads_only(op.request)
            else:
                relevant = op.outcome is Outcome.OK or is_verifiable_error(op)
            if not relevant:
                continue
            if may_be_stale(op.request):
                items.append(Item(_earliest(op, creation_times), op.ret, op))
            else:
                items.append(item(op))
        return [items]


def _creation_times(history: Sequence[Operation]) -> dict[int, int]:
    """Maps each revision to the earliest call time of a successful write that could have created
    it."""
    creation_times: dict[int, int] = {}
    for op in history:
        if op.outcome is Outcome.OK and not reads_only(op.request):
            revision = op.response.revision
            creation_times[revision] = min(op.call, creation_times.get(revision, op.call))
    return creation_times


def _earliest(op: Operation, creation_times: dict[int, int]) -> float:
    """Returns the earliest time at which a serializable read can take effect.

    A read cannot precede the write that created its revision. Every valid order satisfies this, so
    the limit only shortens the search.
    """
    if op.outcome is Outcome.OK and isinstance(op.response, Response):
        return min(op.call, creation_times.get(op.response.revision, -inf))
    return -inf


# ---- Register ----


@dataclass(frozen=True, slots=True)
class Read:
    """A read that returns the value, or None before the first write."""


@dataclass(frozen=True, slots=True)
class Write:
    value: int


@dataclass(frozen=True, slots=True)
class Cas:
    """A compare-and-swap that returns whether it replaced `old` with `new`."""

    old: int
    new: int


class RegisterModel:
    """A single register. The state is a tuple with the value, or empty before the first write."""

    def initial(self) -> tuple[int, ...]:
        return ()

    def step(self, state: tuple[int, ...], op: Operation) -> tuple[int, ...] | None:
        match op.request:
            case Write(value):
                return (value,)
            case Cas(old, new):
                swaps = state == (old,)
                if op.outcome is Outcome.OK and op.response is not swaps:
                    return None
                return (new,) if swaps else state
        return state if op.response == (state[0] if state else None) else None

    def parts(self, history: Sequence[Operation]) -> list[list[Item]]:
        return [[item(op) for op in history if _is_relevant(op, Read)]]


def _is_relevant(op: Operation, reading: type) -> bool:
    """Returns whether an operation may have had an effect or has a response to verify."""
    if op.outcome is Outcome.UNKNOWN:
        return not isinstance(op.request, reading)
    return op.outcome is Outcome.OK


# ---- String map ----


@dataclass(frozen=True, slots=True)
class Get:
    """A read that returns the key's value, or an empty string if it is unset."""

    key: str


@dataclass(frozen=True, slots=True)
class Set:
    key: str
    value: str


@dataclass(frozen=True, slots=True)
class Append:
    key: str
    value: str


class TextMapModel:
    """A map of strings. Each key is checked independently."""

    def initial(self) -> str:
        return ""

    def step(self, state: str, op: Operation) -> str | None:
        match op.request:
            case Set(_, value):
                return value
            case Append(_, value):
                return state + value
        return state if op.response == state else None

    def parts(self, history: Sequence[Operation]) -> list[list[Item]]:
        groups: dict[str, list[Item]] = {}
        for op in history:
            if _is_relevant(op, Get):
                groups.setdefault(op.request.key, []).append(item(op))
        return list(groups.values())


# ---- Lock ----


@dataclass(frozen=True, slots=True)
class Acquire:
    """A lock request that returns a fencing token greater than all earlier ones."""

    lock: str


@dataclass(frozen=True, slots=True)
class Release:
    lock: str


class LockModel:
    """Mutual exclusion with fencing tokens. Each lock is checked independently.

    The state is the holder (None if the lock is free) and the last token.
    """

    def initial(self) -> tuple[int | None, int]:
        return None, 0

    def step(self, state: tuple[int | None, int], op: Operation) -> tuple[int | None, int] | None:
        holder, last = state
        if isinstance(op.request, Release):
            return (None, last) if holder == op.client else None
        if holder is not None:
            return None
        if op.outcome is Outcome.UNKNOWN:
            return op.client, last  # its token was never observed
        return (op.client, op.response) if op.response > last else None

    def parts(self, history: Sequence[Operation]) -> list[list[Item]]:
        groups: dict[str, list[Item]] = {}
        for op in history:
            if op.outcome is not Outcome.REFUSED:
                groups.setdefault(op.request.lock, []).append(item(op))
        return list(groups.values())
