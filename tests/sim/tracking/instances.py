"""The committed history of service instances and self-preservation state.

The JSON values are interpreted here independently of the product's catalog, model and lifecycle
code.
"""

from __future__ import annotations

import json
from bisect import bisect_right
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from kvstore.store.statemachine.command import BatchItem, CommandKind, read_batch
from kvstore.store.statemachine.results import DELETE, Change
from tests.sim.tracking.canonical_history import (
    CanonicalHistory,
    EntryOutcome,
    canonical_history_of,
    kv_of,
)
from tests.sim.tracking.internals import command_in
from tests.sim.tracking.singletons import shared

if TYPE_CHECKING:
    from kvstore.store.statemachine import ApplyResult
    from raft.types import Entry
    from tests.linear.history import KV
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("InstanceChange", "InstanceHistory", "InstanceState", "instances_of", "state_of_value")

_SERVICES = b"/kvstore/services/"
_SELF_PRESERVATION_PREFIX = b"/kvstore/guards/"
_ROUTABLE_STATUSES = ("UP", "DEGRADED")


class InstanceState(NamedTuple):
    """The state of an instance at one revision."""

    revision: int
    lease: int
    owned: bool
    """Whether the registry granted the instance's lease."""
    status: str
    silent: bool
    stale: bool
    ttl_s: int
    grace_s: int
    reason: str
    address: str
    weight: int = 1

    @property
    def routable(self) -> bool:
        """Whether the instance may receive new requests."""
        return self.status in _ROUTABLE_STATUSES


class InstanceChange(NamedTuple):
    """A change to one instance."""

    revision: int
    at_ns: int
    """The time at which the first process applied the change."""
    name: str
    """The instance name, as namespace/service/id."""
    before: InstanceState | None
    after: InstanceState | None
    reason: str
    """The reason recorded in the journal, or the command kind if the registry did not make the
    change."""
    expected_mod: int
    by_registry: bool

    @property
    def service(self) -> str:
        """The service name, as namespace/service."""
        return self.name.rpartition("/")[0]


def state_of_value(kv: KV) -> InstanceState | None:
    """Parses an instance from a key-value pair. Returns None if the value is not one."""
    try:
        fields: Any = json.loads(kv.value)
    except ValueError:
        return None
    if not isinstance(fields, dict):
        return None
    silent, stale = bool(fields.get("silent")), bool(fields.get("stale"))
    status = fields.get("override") or ("DOWN" if silent else fields.get("reported", "UP"))
    lease = int(str(fields.get("lease", "0")), 16)
    return InstanceState(
        kv.mod,
        kv.lease,
        kv.lease != 0 and lease == kv.lease,
        str(status),
        silent,
        stale,
        int(fields.get("ttl_s", 0)),
        int(fields.get("grace_s", 0)),
        str((fields.get("reason") or {}).get("code", "")),
        str(fields.get("address", "")),
        int(fields.get("weight", 1)),
    )


class InstanceHistory:
    """The state of every instance and every self-preservation record, by revision."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.steps: list[InstanceChange] = []
        self.complete = True
        """False if an entry was never observed, which makes the history unusable."""
        self.proposed: dict[tuple[bytes, int, str], int] = {}
        """The time of the first proposal for each (key, expected revision, reason)."""
        self.self_preservation: dict[str, list[tuple[int, str]]] = {}
        """For each service, a list of (revision, self-preservation state). The state is empty if
        there is no record."""
        self._canon: CanonicalHistory = canonical_history_of(world)
        self._next = 2
        self._timeline: dict[str, list[tuple[int, InstanceState | None]]] = {}

    # ---- history updates

    def record_applied(
        self, p: Process, entries: Sequence[Entry], results: Sequence[ApplyResult]
    ) -> list[InstanceChange]:
        """Records newly applied entries and returns all changes so far. Callers track their own
        position in the list."""
        self._canon.read(p, entries, results)
        self._advance()
        return self.steps

    def _advance(self) -> None:
        """Processes new outcomes, including those reconstructed after a crash."""
        while self._next <= self._canon.last_index:
            outcome = self._canon.outcomes.get(self._next)
            self._next += 1
            if outcome is None:
                self.complete = False
            else:
                self._record_outcome(outcome)

    def _record_outcome(self, outcome: EntryOutcome) -> None:
        items: dict[bytes, BatchItem] = {}
        if any(change.key.startswith(b"/kvstore/") for change in outcome.changes):
            command, _ = command_in(outcome.entry)
            if command is not None and command.kind in (
                CommandKind.BATCH,
                CommandKind.RESERVE_BATCH,
            ):
                items = {item.key: item for item in read_batch(command.payload)[2]}
        for change in outcome.changes:
            if change.key.startswith(_SERVICES):
                self._instance(change, items.get(change.key), CommandKind(outcome.kind).name)
            elif change.key.startswith(_SELF_PRESERVATION_PREFIX):
                self._record_self_preservation(change)

    def _instance(self, change: Change, item: BatchItem | None, kind: str) -> None:
        name = change.key[len(_SERVICES) :].decode()
        timeline = self._timeline.setdefault(name, [])
        before = timeline[-1][1] if timeline else None
        after = None if change.kind == DELETE else state_of_value(kv_of(change.kv))
        timeline.append((change.revision, after))
        self.steps.append(
            InstanceChange(
                change.revision,
                self.world.now_ns,
                name,
                before,
                after,
                item.reason if item is not None else kind,
                item.expected_mod if item is not None else -1,
                item is not None,
            )
        )

    def _record_self_preservation(self, change: Change) -> None:
        service = change.key[len(_SELF_PRESERVATION_PREFIX) :].decode()
        state = ""
        if change.kind != DELETE:
            state = str(json.loads(kv_of(change.kv).value).get("state", ""))
        self.self_preservation.setdefault(service, []).append((change.revision, state))

    # ---- queries

    def at(self, scope: str, revision: int) -> dict[str, InstanceState]:
        """Returns the instances at a revision. `scope` is a service, a namespace or "*"."""
        self._advance()
        states: dict[str, InstanceState] = {}
        for name, timeline in self._timeline.items():
            if scope == "*" or name.startswith(f"{scope}/"):
                at = bisect_right(timeline, revision, key=lambda each: each[0])
                state = timeline[at - 1][1] if at else None
                if state is not None:
                    states[name] = state
        return states

    def now(self) -> dict[str, InstanceState]:
        """Returns all instances at the latest revision."""
        return self.at("*", self._canon.last_revision)

    def self_preservation_at(self, service: str, revision: int) -> str:
        """Returns a service's self-preservation state at a revision, or an empty string."""
        self._advance()
        records = self.self_preservation.get(service, [])
        at = bisect_right(records, revision, key=lambda each: each[0])
        return records[at - 1][1] if at else ""

    def decided_ns(self, step: InstanceChange) -> int:
        """Returns the time at which a change was proposed, or its commit time if that is
        unknown."""
        key = _SERVICES + step.name.encode()
        return self.proposed.get((key, step.expected_mod, step.reason), step.at_ns)

    def observe(self, p: Process) -> None:
        """Patches a new process to record the time at which it proposes each batch."""
        self._canon.resume(p)
        node: Any = p.member
        if node is None or not hasattr(node, "kv"):
            return
        submit = node.kv.write_batch_async

        def submitted(items: Sequence[BatchItem], **more: Any) -> Any:
            for item in items:
                proposal = (item.key, item.expected_mod, item.reason)
                self.proposed.setdefault(proposal, self.world.now_ns)
            return submit(items, **more)

        node.kv.write_batch_async = submitted


def instances_of(world: World) -> InstanceHistory:
    """Returns the instance history shared by the world's invariants."""
    return shared(InstanceHistory, world)
