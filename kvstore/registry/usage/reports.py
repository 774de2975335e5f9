"""Collects the usage of prefixes, namespaces, users and roles.

The state machine keeps the usage of every quota up to date. A namespace without one is counted when
it is asked for, so that writes cost nothing extra. Watches and requests come from each member.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from kvstore.registry.catalog import Catalog
from kvstore.registry.usage.rows import Activity, MemberActivity, RowBuilder, UsageRow
from kvstore.store.statemachine import Job, Lease, StateView
from kvstore.store.statemachine.limits import SLICE_VALUES
from kvstore.store.statemachine.quotas.census import add_by_namespace, prefixes_of
from kvstore.store.statemachine.quotas.table import Subject, SubjectKind, Usage

if TYPE_CHECKING:
    from kvstore.store.member.member import Member

_ACTIVITY: Final = "user_activity"
"""The response maps each user to the fields of its `Activity`."""
_PEER_TIMEOUT_S: Final = 1.0
_ROWS_PER_SLICE: Final = 250


class UsageReports:
    """The usage reports of one member."""

    def __init__(self, member: Member, catalog: Catalog) -> None:
        self._member = member
        self._catalog = catalog
        member.cluster.register_rpc(_ACTIVITY, self._serve_activity)

    async def rows(
        self, wanted: Callable[[Subject], bool], named: Subject | None = None
    ) -> tuple[list[UsageRow], list[str]]:
        """Returns the sorted rows of the `wanted` subjects, and the members that did not report.
        A role without a quota is included only if it is `named`."""
        member = self._member
        await self._catalog.catch_up()
        namespaces = list(filter(wanted, self.namespaces()))
        counted = await self.count(namespaces)
        leases = list(member.machine.leases.values())
        unused = Counter(each.owner for each in await self.unused(leases))
        activity, missing = await self._activity_of_all()
        builder = RowBuilder(member.machine, activity, counted, unused)
        roles = [Subject(SubjectKind.ROLE, name.encode()) for name in member.machine.auth.roles]
        named_role = [each for each in roles if each == named]
        others = filter(wanted, (*builder.users(), *named_role, *member.machine.quotas.limits))
        rows = []
        for subject in sorted({*namespaces, *others}):
            rows.append(builder.row(subject))
            if len(rows) % _ROWS_PER_SLICE == 0:
                await asyncio.sleep(0)
        return rows, missing

    def namespaces(self) -> list[Subject]:
        """Returns the declared namespaces."""
        return [Subject(SubjectKind.NAMESPACE, name.encode()) for name in self._catalog.namespaces]

    async def count(self, namespaces: Collection[Subject]) -> dict[bytes, Usage]:
        """Counts the keys of those namespaces that have no quota, in steps with a view each."""
        uncounted = [each for each in namespaces if each not in self._member.machine.usage]
        totals = {each.name: Usage() for each in uncounted}
        prefixes = sorted({prefix for each in uncounted for prefix in prefixes_of(each)})
        after, has_more = b"", bool(prefixes)
        while has_more:
            step = partial(StateView.sized_keys, prefixes=prefixes, after=after)
            sized, has_more = await self._member.kv.read_async(step, linearizable=False)
            add_by_namespace(totals, sized)
            after = sized[-1][0] if sized else b""
        return totals

    async def unused(self, leases: Sequence[Lease]) -> list[Lease]:
        """Returns those of the leases that have no keys."""
        found: list[Lease] = []
        for start in range(0, len(leases), SLICE_VALUES):
            step = partial(_without_keys, leases[start : start + SLICE_VALUES])
            found += await self._member.kv.read_async(step, linearizable=False)
        return found

    def local_activity(self) -> MemberActivity:
        """Returns what the users do on this member."""
        now = self._member.clock()
        return {
            each.name: Activity(each.watches, each.requests_per_s(now), each.delayed, each.rejected)
            for each in self._member.accounts.all()
        }

    async def _serve_activity(self, _request: Any) -> MemberActivity:
        return self.local_activity()

    async def _activity_of_all(self) -> tuple[list[MemberActivity], list[str]]:
        member = self._member
        peers = [it for it in member.machine.members.values() if it.id != member.member_id]
        responses = await asyncio.gather(
            *(member.peer_rpc.try_call(it.id, _ACTIVITY, None, _PEER_TIMEOUT_S) for it in peers)
        )
        activity, missing = [self.local_activity()], []
        for peer, response in zip(peers, responses, strict=True):
            if (decoded := _decoded(response)) is None:
                missing.append(peer.name or f"{peer.id:x}")
            else:
                activity.append(decoded)
        return activity, missing


def _without_keys(leases: Sequence[Lease], view: StateView) -> Job[list[Lease]]:
    yield from ()
    return [each for each in leases if not view.lease_has_keys(each.id)]


def _decoded(response: Any) -> MemberActivity | None:
    if not isinstance(response, dict):
        return None
    activity = {}
    for item in response.items():
        match item:
            case str(name), [int(watches), float(requests_per_s), int(delayed), int(rejected)]:
                activity[name] = Activity(watches, requests_per_s, delayed, rejected)
            case _:
                return None
    return activity
