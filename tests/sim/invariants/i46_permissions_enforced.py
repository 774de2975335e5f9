"""I46 (etcd, CVE-2021-28235 and similar): an entry requires all permissions that it uses.

Every operation in both branches of a transaction is checked against the permissions at the entry's
index, including changes made by the immediately preceding entry.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from kvstore import errors
from tests.sim.checks.observer import Invariant
from tests.sim.tracking.canonical_history import canonical_history_of

if TYPE_CHECKING:
    from kvstore.store.statemachine import ApplyResult
    from raft.types import Entry
    from tests.sim.process import Process
    from tests.sim.world import World

__all__ = ("PermissionsEnforced",)

_AUTHORIZATION_ERRORS: Final = (
    errors.PERMISSION_DENIED,
    errors.INVALID_AUTH_TOKEN,
    errors.USER_EMPTY,
)


class PermissionsEnforced(Invariant):
    """Compares each entry's result on each process with the authorization model."""

    number = "I46"
    title = (
        "An entry is denied if and only if its principal lacks a permission that some part of it "
        "requires."
    )
    source = "etcd"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._canon = canonical_history_of(world)

    def applied(self, p: Process, entries: Sequence[Entry], results: Sequence[ApplyResult]) -> None:
        verdicts = self._canon.users.verdicts
        for item in self._canon.read(p, entries, results):
            if item.entry.index not in verdicts:
                continue
            expected, actual = verdicts[item.entry.index], item.result.error
            if actual != expected and (expected is not None or actual in _AUTHORIZATION_ERRORS):
                raise self.violated(
                    f"{p.name}: entry {item.entry.index} returned {actual!r}, but the permissions "
                    f"at that index require {expected!r}"
                )
