"""Wing and Gong's linearizability search, with Lowe's memoization.

A history is linearizable if its operations can be ordered so that each takes effect between its
call and its return, and the model reproduces every response. The search picks an operation whose
call precedes all outstanding returns, applies it to the model and continues. It backtracks when no
operation matches. It never revisits a position, which is the set of linearized operations plus the
model's state.

An operation with an unknown outcome may take effect at any time after its call, or never.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Any, NamedTuple, Protocol

from tests.linear.history import Operation, Outcome
from tests.linear.result import LEGAL, CheckResult, Verdict, illegal

STATES_MAX = 500_000
CONTEXT = 5  # number of linearized operations to show before the failing one


class Item(NamedTuple):
    """An operation and the interval in which it may take effect. `ret` None means unbounded.

    The interval is normally the operation's own. A model widens it for weaker guarantees.
    """

    call: float
    ret: float | None
    op: Operation


class _Deepest(NamedTuple):
    """The longest prefix found: its last operations and the one that could not follow them."""

    placed: int
    required: int
    last: tuple[int, ...]
    stuck: int


def item(op: Operation) -> Item:
    return Item(op.call, op.ret, op)


class Model[State: Hashable](Protocol):
    """A sequential specification."""

    def initial(self) -> State: ...

    def step(self, state: State, op: Operation) -> State | None:
        """Returns the state after the operation, or None if its response is impossible in `state`.

        For an operation with an unknown outcome, None means that it would have no effect here.
        """
        ...

    def parts(self, history: Sequence[Operation]) -> list[list[Item]]:
        """Returns the relevant operations, partitioned into groups that can be checked
        independently."""
        ...


def check(
    model: Model[Any], history: Sequence[Operation], states_max: int = STATES_MAX
) -> CheckResult:
    """Checks a history. Returns the first illegal partition's result, or otherwise an inconclusive
    one."""
    undecided: CheckResult | None = None
    for part in model.parts(history):
        finding = _Search(model, part, states_max).run()
        if finding.verdict is Verdict.ILLEGAL:
            return finding
        if finding.verdict is Verdict.INCONCLUSIVE:
            undecided = finding
    return undecided or LEGAL


class _Placed(NamedTuple):
    """A linearized operation, with the state needed to backtrack."""

    item: int
    state: Any
    low: int
    done: int
    maybe: int


class _Search:
    """The search over one partition.

    Calls and returns form a linked list in time order. Node 0 is the head, node 2i + 1 is the call
    of operation i, and node 2i + 2 is its return. Linearized operations are unlinked.

    Two numbers encode the set of linearized operations: `low` is the length of the fully linearized
    prefix, and `done` is a bit mask for the operations after it. This keeps masks short in long
    histories. Optional operations have their own mask, `maybe`.
    """

    def __init__(self, model: Model[Any], items: Sequence[Item], states_max: int) -> None:
        self.model = model
        self.states_max = states_max
        must = sorted((one for one in items if not _optional(one)), key=lambda one: one.call)
        may = sorted((one for one in items if _optional(one)), key=lambda one: one.call)
        self.items = must + may
        self.must = len(must)
        self.next = [0] * (2 * len(self.items) + 1)
        self.previous = [0] * (2 * len(self.items) + 1)
        self._link()
        self.placed: list[_Placed] = []
        self.deepest: _Deepest | None = None

    def _link(self) -> None:
        times: list[tuple[float, int, int]] = []
        for i, one in enumerate(self.items):
            times.append((one.call, 0, 2 * i + 1))
            if one.ret is not None and i < self.must:
                times.append((one.ret, 1, 2 * i + 2))
        times.sort()
        last = 0
        for _, _, node in times:
            self.next[last] = node
            self.previous[node] = last
            last = node
        self.next[last] = 0

    def run(self) -> CheckResult:
        state = self.model.initial()
        low = done = maybe = 0
        seen: set[tuple[int, int, int, Hashable]] = {(0, 0, 0, state)}
        node = self.next[0]
        left = self.must
        while left:
            if node & 1:
                index = node >> 1
                after = self.model.step(state, self.items[index].op)
                if after is not None:
                    position = (*self._with(index, low, done, maybe), after)
                    if position not in seen:
                        seen.add(position)
                        if len(seen) > self.states_max:
                            return self._undecided(len(seen))
                        self.placed.append(_Placed(index, state, low, done, maybe))
                        low, done, maybe, state = position
                        self._take_out(index)
                        left -= index < self.must
                        node = self.next[0]
                        continue
                node = self.next[node]
                continue
            # Reached a return or the end of the list without linearizing a required operation.
            self._remember(node, self.must - left)
            if not self.placed:
                return self._explain()
            index, state, low, done, maybe = self.placed.pop()
            self._put_back(index)
            left += index < self.must
            node = self.next[2 * index + 1]
        return LEGAL

    def _with(self, index: int, low: int, done: int, maybe: int) -> tuple[int, int, int]:
        """Returns the encoded set of linearized operations with `index` added."""
        if index >= self.must:
            return low, done, maybe | 1 << (index - self.must)
        done |= 1 << (index - low)
        while done & 1:
            done >>= 1
            low += 1
        return low, done, maybe

    def _take_out(self, index: int) -> None:
        for node in self._nodes(index):
            before, after = self.previous[node], self.next[node]
            self.next[before] = after
            self.previous[after] = before

    def _put_back(self, index: int) -> None:
        for node in reversed(self._nodes(index)):
            self.next[self.previous[node]] = node
            self.previous[self.next[node]] = node

    def _nodes(self, index: int) -> tuple[int, ...]:
        call = 2 * index + 1
        returns = index < self.must and self.items[index].ret is not None
        return (call, call + 1) if returns else (call,)

    # ---- Reporting ----

    def _remember(self, node: int, required: int) -> None:
        placed = len(self.placed)
        if self.deepest is not None and placed <= self.deepest.placed:
            return
        # The end of the list is not a return, so find a required operation that is still linked.
        while node == 0 or (node & 1 and node >> 1 >= self.must):
            node = self.next[node]
        stuck = (node - 1) >> 1
        last = tuple(one.item for one in self.placed[-CONTEXT:])
        self.deepest = _Deepest(placed, required, last, stuck)

    def _explain(self) -> CheckResult:
        assert self.deepest is not None
        shown = [self.items[index].op for index in (*self.deepest.last, self.deepest.stuck)]
        return illegal(
            f"no linearization exists: the longest prefix has {self.deepest.required} of "
            f"{self.must} operations, and the last one shown cannot follow it",
            *shown,
        )

    def _undecided(self, states: int) -> CheckResult:
        return CheckResult(
            Verdict.INCONCLUSIVE, f"the search reached its limit of {states - 1} states"
        )


def _optional(one: Item) -> bool:
    return one.op.outcome is Outcome.UNKNOWN
