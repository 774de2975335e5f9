"""I41 (Jepsen on etcd 3.4.3): fencing tokens increase, and stale tokens are rejected.

A lock is acquired by a transaction that puts the lock key if its create revision is 0. The token is
the new create revision. A fenced write compares the key's create revision with the token, so a
paused holder's writes with an old token must fail.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.linear.history import Compare, Operation, Outcome, Put, Txn
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.canonical_history import canonical_history_of

if TYPE_CHECKING:
    from tests.sim.world import World

__all__ = ("FencingTokensGrow",)


class FencingTokensGrow(Invariant):
    """Checks client responses. I30 checks the transactions in the log."""

    number = "I41"
    title = (
        "A lock's fencing token increases with every acquisition, and a fenced write with an "
        "older token is rejected."
    )
    source = "Jepsen, etcd 3.4.3"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._canon = canonical_history_of(world)
        self._acquired: dict[int, bytes] = {}
        """The lock acquired at each revision."""
        self._tokens: dict[bytes, tuple[int, int]] = {}
        """The (response time, token) of each lock's latest known acquisition."""

    def completed(self, op: Operation) -> None:
        request, response = op.request, op.response
        if op.outcome is not Outcome.OK or not isinstance(request, Txn) or response is None:
            return
        if not response.succeeded:
            return
        for compare in request.compares:
            if compare.target != "create" or compare.relation != "=":
                continue
            if compare.operand == 0:
                self._acquisition(op, request, compare)
            else:
                self._fenced_write(op, compare)

    def _acquisition(self, op: Operation, request: Txn, compare: Compare) -> None:
        lock, token = compare.key, op.response.revision
        if not any(isinstance(part, Put) and part.key == lock for part in request.success):
            return
        other = self._acquired.setdefault(token, lock)
        latest = self._tokens.get(lock)
        if latest is not None and token <= latest[1] and latest[0] <= op.call:
            raise self.violated(
                f"client {op.client} acquired lock {lock!r} with token {token} after an "
                f"acquisition with token {latest[1]}"
            )
        if other != lock:
            raise self.violated(
                f"locks {lock!r} and {other!r} were both acquired at revision {token}"
            )
        if op.ret is not None and (latest is None or token > latest[1]):
            self._tokens[lock] = (op.ret, token)

    def _fenced_write(self, op: Operation, compare: Compare) -> None:
        held = self._canon.state_of_key(compare.key, op.response.revision - 1)
        now = self._canon.state_of_key(compare.key, op.response.revision)
        creates = [kv.create for kv in (held, now) if kv is not None]
        if op.response.revision <= self._canon.last_revision and compare.operand not in creates:
            raise self.violated(
                f"client {op.client} wrote at revision {op.response.revision} with token "
                f"{compare.operand!r} of lock {compare.key!r}, but the valid tokens were {creates}"
            )
