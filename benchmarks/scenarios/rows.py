"""Defines the loads, the rows of the result table, and their targets."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import product

__all__ = (
    "LOADS",
    "SPECIALS",
    "Row",
    "Selection",
    "Target",
    "default_rows",
    "select",
    "target_of",
)

LOADS = ("watch-fanout", "watch-shared", "watch-keys", "watch-latency")
"""The timed loads, which have a fixed concurrency and fixed keys."""

SPECIALS = ("failover", "put-keys", "snapshot-p99", "snapshot-own-p99", "leases")
"""The measurements that have their own procedure."""

KVSTORE_ONLY = {"snapshot-own-p99"}
"""The measurements that have no etcd equivalent."""
ONCE = {"leases"}
"""The loads that run only one pair, because each run must outlast the lease TTL."""

THREE_ONLY = {"failover"}

BASE_INFLIGHT, BASE_VALUE, BASE_KEYS = 128, 100, 1_000
MANY_KEYS = 1_000_000
MANY_LEASES = 100_000


@dataclass(frozen=True, slots=True)
class Row:
    """One row of the result table: a load and its parameters."""

    load: str
    nodes: int = 3
    inflight: int = BASE_INFLIGHT
    value_bytes: int = BASE_VALUE
    keys: int = BASE_KEYS

    @property
    def scenario(self) -> tuple[int, int, int]:
        """The key that groups rows that can share the same clusters."""
        return self.nodes, self.value_bytes, self.keys

    @property
    def sides(self) -> tuple[str, ...]:
        """The servers that this row measures."""
        return ("kvstore",) if self.load in KVSTORE_ONLY else ("kvstore", "etcd")

    @property
    def name(self) -> str:
        nodes = "1 node" if self.nodes == 1 else f"{self.nodes} nodes"
        parts = [self.load, nodes]
        if self.load == "put-keys":
            parts.append(f"{self.inflight:,} in flight")
        if self.load == "leases":
            parts.append(f"{self.keys:,} leases")
        elif self.load not in LOADS and self.load != "failover":
            if self.value_bytes != BASE_VALUE:
                parts.append(f"{self.value_bytes:,} B")
            if self.keys != BASE_KEYS:
                parts.append(f"{self.keys:,} keys")
        return ", ".join(parts)


@dataclass(frozen=True, slots=True)
class Target:
    """The required value and the goal for the kvstore/etcd ratio. `less` if lower is better."""

    must: float
    goal: float
    less: bool = False
    own: bool = False
    """Whether the target applies to kvstore's own value instead of the ratio to etcd."""

    def verdict(self, ratio: float) -> str:
        if self.less:
            return "goal" if ratio <= self.goal else "must" if ratio <= self.must else "missed"
        return "goal" if ratio >= self.goal else "must" if ratio >= self.must else "missed"


OWN_TARGETS = {
    "put-keys": ((Row("put-keys", keys=MANY_KEYS),), Target(0.8, 0.95, own=True)),
    "snapshot-p99": (
        tuple(Row("snapshot-p99", nodes, 128, 1024, MANY_KEYS) for nodes in (1, 3)),
        Target(3.0, 1.5, less=True, own=True),
    ),
    "snapshot-own-p99": (
        tuple(Row("snapshot-own-p99", nodes, 128, 1024, MANY_KEYS) for nodes in (1, 3)),
        Target(3.0, 1.5, less=True, own=True),
    ),
    "leases": (
        tuple(Row("leases", nodes, keys=MANY_LEASES) for nodes in (1, 3)),
        Target(0, 0, less=True, own=True),
    ),
}
"""The targets that do not involve etcd, and the rows that they apply to."""


def target_of(row: Row, build: str = "compiled") -> Target | None:
    """Returns a row's target, if any. Most apply only to 100-byte values and 1,000 keys."""
    if row.load in OWN_TARGETS:
        points, target = OWN_TARGETS[row.load]
        return target if row in points else None
    if (row.value_bytes, row.keys) != (BASE_VALUE, BASE_KEYS):
        return None
    match row.load:
        case "failover":
            return Target(1.1, 0.8, less=True)
        case "watch-latency":
            return Target(1.2, 1.0, less=True)
        case "watch-fanout" if row.nodes == 3:
            return Target(1.2, 2.0) if build == "compiled" else Target(1.0, 1.2)
    return None


def default_rows() -> list[Row]:
    """Returns the rows that `make bench` runs: small three-member rows with a target."""
    return [Row("watch-fanout"), Row("watch-latency"), Row("failover")]


@dataclass(frozen=True, slots=True)
class Selection:
    """The rows selected on the command line. An empty dimension means the standard rows."""

    only: Sequence[str] = ()
    nodes: Sequence[int] = ()
    inflight: Sequence[int] = ()
    value_bytes: Sequence[int] = ()
    keys: Sequence[int] = ()


def standard() -> Iterable[Row]:
    """Yields rows that vary a base case (3 nodes, 128 in flight, 100 B, 1,000 keys)."""
    for nodes in (1, 3):
        for load in LOADS:
            yield Row(load, nodes)
    yield Row("failover")
    yield Row("put-keys", keys=MANY_KEYS)
    # A million values of 1 KB produce a 1 GB snapshot.
    yield Row("snapshot-p99", 1, value_bytes=1024, keys=MANY_KEYS)
    yield Row("snapshot-own-p99", 1, value_bytes=1024, keys=MANY_KEYS)
    yield Row("leases", keys=MANY_LEASES)


def select(selection: Selection) -> list[Row]:
    """Returns the selected rows, grouped by scenario. Raises ValueError for an unknown load."""
    unknown = set(selection.only) - {*LOADS, *SPECIALS}
    if unknown:
        known = ", ".join((*LOADS, *SPECIALS))
        raise ValueError(f"unknown load: {', '.join(sorted(unknown))}; choose from {known}")
    if selection.inflight or selection.value_bytes or selection.keys:
        rows = [
            Row(*point)
            for point in product(
                selection.only or ("put-keys",),
                selection.nodes or (3,),
                selection.inflight or (BASE_INFLIGHT,),
                selection.value_bytes or (BASE_VALUE,),
                selection.keys or (BASE_KEYS,),
            )
        ]
    else:
        rows = [
            row
            for row in standard()
            if (not selection.only or row.load in selection.only)
            and (not selection.nodes or row.nodes in selection.nodes)
        ]
    order = {load: number for number, load in enumerate((*LOADS, *SPECIALS))}
    rows = [row for row in rows if row.nodes > 1 or row.load not in THREE_ONLY]
    return sorted(
        dict.fromkeys(rows), key=lambda row: (*row.scenario, order[row.load], row.inflight)
    )
