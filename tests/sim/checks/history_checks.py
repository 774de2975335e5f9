"""Runs the checkers of `tests.linear` on client histories, with the event log as the witness."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from tests.linear import run_check as checkers
from tests.linear.history import (
    Compact,
    Compare,
    Delete,
    Event,
    LeaseGrant,
    LeaseRevoke,
    Operation,
    Outcome,
    Put,
    Txn,
    WatchRecord,
)
from tests.linear.revision_check import writes
from tests.sim.checks.event_log import EventLog
from tests.sim.checks.observer import ViolationError
from tests.sim.process import ZOOKEEPER_PREFIX
from tests.sim.tracking.canonical_history import CanonicalHistory, canonical_history_of
from tests.sim.world import MS, World

__all__ = ("EndedCluster", "check_histories")

_STATES_MAX: Final = 200_000
_REGISTRY: Final = (b"/kvstore/", b"a-lock/", ZOOKEEPER_PREFIX)
"""The key prefixes of the registry, the lock service and ZooKeeper's tree."""
_OTHERS: Final = -2
"""The client ID to which these services' writes are attributed."""

Log = Sequence[tuple[int, tuple[Event, ...]]]


class EndedCluster(NamedTuple):
    """The history of a cluster that was replaced in disaster recovery."""

    at_ns: int
    event_log: EventLog
    canon: CanonicalHistory


def check_histories(
    world: World,
    history: Sequence[Operation],
    watches: Sequence[WatchRecord],
    ended: EndedCluster | None = None,
) -> None:
    """Reports any checker failure as a violation, and counts inconclusive searches.

    After a disaster there are two histories. The second one starts with the writes that survived.
    """
    if ended is None:
        _check_history(world, world.event_log, history, watches)
        return
    # Responses of the old cluster may still be in flight. The new one starts later than this.
    split_ns = ended.at_ns + 20 * MS
    before = [op for op in history if op.call <= split_ns]
    with_responses = [record for record in watches if record.responses]
    # A write can be acknowledged on commit, and the cluster may be lost before applying it.
    last = ended.event_log.revision
    _check_history(
        world,
        ended.event_log,
        [_unknown(op) if op.response and op.response.revision > last else op for op in before],
        [record for record in with_responses if record.responses[0].at <= split_ns],
    )
    _check_history(
        world,
        world.event_log,
        [
            *_survivors(before, canonical_history_of(world).shared_revision(ended.canon), last),
            *history[len(before) :],
        ],
        [record for record in with_responses if record.responses[0].at > split_ns],
    )


def _unknown(op: Operation) -> Operation:
    return Operation(op.client, op.call, op.request)


def _survivors(history: Sequence[Operation], revision: int, last: int) -> Iterator[Operation]:
    """Yields the operations that a new cluster may have inherited. It shares the history up to
    `revision` with the old one, which applied nothing after `last`."""
    for op in history:
        if op.outcome is Outcome.UNKNOWN:
            yield op
        elif op.outcome is Outcome.OK:
            at, wrote = op.response.revision, writes(op.request, op.response)
            if not wrote and not isinstance(op.request, Compact | LeaseGrant | LeaseRevoke):
                continue
            if at < revision or (at == revision and wrote):
                yield op
            elif at == revision or at > last:
                yield _unknown(op)


def _check_history(
    world: World, event_log: EventLog, history: Sequence[Operation], watches: Sequence[WatchRecord]
) -> None:
    if not event_log.complete:
        world.fire("history without a witness")
        return
    log = [(revision, _unleased(events)) for revision, events in event_log.events]
    combined = [*history, *_registry_operations(history, event_log.events)]
    verdict = checkers.check_run(combined, watches, log, states_max=_STATES_MAX)
    world.fire("history judged")
    if verdict.undecided:
        world.fire("search given up")
    if not verdict.legal:
        world.violate(ViolationError("linear", str(verdict)))


def _unleased(events: tuple[Event, ...]) -> tuple[Event, ...]:
    """Strips leases from registry events, because no client in this history knows them."""
    return tuple(
        replace(event, kv=replace(event.kv, lease=0), prev=None)
        if event.kv.key.startswith(_REGISTRY)
        else event
        for event in events
    )


def _registry_operations(history: Sequence[Operation], log: Log) -> list[Operation]:
    """Returns the registry's revisions as transactions with unknown outcomes.

    The registry has its own invariants. Here its writes only account for the revisions that they
    use.
    """
    called: dict[int, int] = {}
    for op in history:
        if op.outcome is Outcome.OK and writes(op.request, op.response):
            called[op.response.revision] = max(op.call, called.get(op.response.revision, 0))
    operations: list[Operation] = []
    earliest = min((op.call for op in history), default=0)
    for revision, events in log:
        earliest = max(earliest, called.get(revision, 0))
        if all(event.kv.key.startswith(_REGISTRY) for event in events):
            # Pin the transaction to this revision. Otherwise, deleting a missing key could match
            # anywhere. A ZooKeeper multi can change a key several times.
            first = {event.kv.key: event for event in reversed(events)}
            compares = tuple(
                Compare(event.kv.key, "mod", "=", event.prev.mod if event.prev else 0)
                for event in first.values()
            )
            ops = tuple(
                Put(event.kv.key, event.kv.value) if event.kind == "put" else Delete(event.kv.key)
                for event in events
            )
            operations.append(Operation(_OTHERS, earliest, Txn(compares, ops, ())))
    return operations
