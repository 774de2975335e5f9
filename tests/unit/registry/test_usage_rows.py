"""The rows of usage reports, for users that share many namespaces."""

from __future__ import annotations

from unittest.mock import Mock

from kvstore.registry.usage.rows import Activity, RowBuilder
from kvstore.store.statemachine.auth.state import AuthState, Role, User
from kvstore.store.statemachine.quotas.table import NO_QUOTAS, Subject, SubjectKind

USERS = 100
NAMESPACES = [f"team{number}" for number in range(50)]


class CountingActivity(dict[str, Activity]):
    """Counts how often a user is looked up."""

    lookups = 0

    def __getitem__(self, name: str) -> Activity:
        self.lookups += 1
        return super().__getitem__(name)


def test_namespaces_count_each_writer_once_without_looking_it_up_again() -> None:
    roles = [
        Role("all", (), tuple((name, True) for name in NAMESPACES)),
        Role("first", (), (("team0", True), ("team1", False))),
    ]
    grants = {f"user{number}": ("all",) for number in range(USERS)}
    users = [
        User(name, b"", granted, True, 1, 1)
        for name, granted in {**grants, "user0": ("all", "first"), "guest": ("first",)}.items()
    ]
    auth = AuthState(users={it.name: it for it in users}, roles={it.name: it for it in roles})
    owners = dict.fromkeys([*auth.users, "deleted"], 2)
    machine = Mock(
        auth=auth, quotas=NO_QUOTAS, usage={}, lease_counts=owners, leases=range(2 * len(owners))
    )
    busy = CountingActivity(dict.fromkeys(auth.users, Activity(3, 0.5, 4, 5)))
    quiet = {"user1": Activity(1, 1.0, 0, 0)}

    builder = RowBuilder(machine, [busy, quiet], {}, dict.fromkeys(owners, 1))
    for name in NAMESPACES:
        row = builder.row(Subject(SubjectKind.NAMESPACE, name.encode()))
        writers = USERS + 1 if name == "team0" else USERS
        assert (row.leases, row.unused_leases) == (2 * writers, writers)
        assert (row.watches, row.member_watches) == (3 * writers + 1, 3 * writers)
        assert (row.requests_per_s, row.member_requests_per_s) == (writers / 2 + 1, writers / 2)
        assert (row.delayed, row.rejected) == (4 * writers, 5 * writers)
    assert busy.lookups <= len(users)
