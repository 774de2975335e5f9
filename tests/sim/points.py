"""Connects the product's fault points and rare code paths to the simulator.

A process can be made to crash at any fault point (`Process.crash_point`). Each rare path is chosen
from its own random stream, at a rate that is zero in many seeds.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final
from unittest.mock import patch

from kvstore.base import faults
from tests.sim.prng import Prng
from tests.sim.storage.disk import ProcessDied
from tests.sim.world import MS, World
from tests.support.memory_store import MemoryReadTxn

__all__ = ("Points",)

_BACKLOG_ITERATION_NS: Final = 3 * MS
"""The extra time per loop iteration in a process with an apply backlog."""
_BACKLOG_NS: Final = (10 * MS, 2_500 * MS)


class Points:
    """A context manager that installs the fault point hooks for one seed."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.passed: Counter[str] = Counter(dict.fromkeys(faults.POINTS, 0))
        """The number of times that each point was reached."""
        self._rngs: dict[str, Prng] = {
            name: world.prng.fork(f"choice {name}") for name in faults.CHOICES
        }
        self._behind_until_ns: dict[str, int] = {}
        get_many = MemoryReadTxn.get_many

        def counted(
            txn: MemoryReadTxn, table: str, keys: Sequence[bytes], *max_bytes: int
        ) -> list[bytes | None]:
            values = get_many(txn, table, keys, *max_bytes)
            if len(values) < len(keys) and world.acting is not None:
                world.fire("read truncated")
            return values

        self._read_counter = patch.object(MemoryReadTxn, "get_many", counted)

    def __enter__(self) -> Points:
        self._read_counter.start()
        faults.install(self._pass, self._choose)
        return self

    def __exit__(self, *_: object) -> None:
        faults.install(None)
        self._read_counter.stop()

    def _pass(self, name: str) -> None:
        self.passed[name] += 1
        process = self.world.acting
        if process is None or process.crash_point[0] != name:
            return
        left = process.crash_point[1] - 1
        process.crash_point = (name, left)
        if left <= 0:
            self.world.log(f"{process.name} dies at {name}")
            self.world.fire("died at a point")
            process.kill()
            raise ProcessDied

    def _choose(self, name: str) -> bool:
        rate = self.world.params.choices.get(name, 0)
        chosen = self._is_behind(rate) if name == "apply.wait" else self._coin(name, rate)
        if chosen:
            self.world.fire(f"choice {name}")
        return chosen

    def _coin(self, name: str, rate: int) -> bool:
        return rate > 0 and self._rngs[name].below(10_000) < rate

    def _is_behind(self, rate: int) -> bool:
        """Returns whether the process is overloaded, which delays applies and slows its loop."""
        process = self.world.acting
        if process is None or rate == 0:
            return False
        now_ns = self.world.now_ns
        until_ns = self._behind_until_ns.get(process.name, 0)
        if now_ns >= until_ns:
            if not self._coin("apply.wait", rate):
                return False
            until_ns = now_ns + self._rngs["apply.wait"].between(*_BACKLOG_NS)
            self._behind_until_ns[process.name] = until_ns
        process.drag_ns = _BACKLOG_ITERATION_NS
        return True

    def end(self) -> None:
        """Clears all apply backlogs when faults stop."""
        self._behind_until_ns.clear()
        self.world.params.choices.pop("apply.wait", None)
