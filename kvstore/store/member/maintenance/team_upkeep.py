"""The leader's background work for the features `TEAMS` and `SESSIONS`."""

from __future__ import annotations

import asyncio
import math
from typing import Final

import msgpack

from kvstore.store.member.maintenance.feature_negotiator import FeatureNegotiator
from kvstore.store.member.maintenance.wall_clocks import earliest_clock_ms
from kvstore.store.member.roles import WritingMember
from kvstore.store.statemachine import MEMBER, AuthChange
from kvstore.store.statemachine.auth.changes import change_payload
from kvstore.store.statemachine.command import CommandKind
from kvstore.store.statemachine.features import SESSIONS, TEAMS
from kvstore.store.statemachine.quotas.commands import count_payload
from kvstore.store.statemachine.quotas.table import Subject

_INTERVAL_S: Final = 1.0


class TeamUpkeep:
    """Enables the features in a cluster with authentication, deletes expired tokens, and completes
    the count of a new quota if the member that has set it does not."""

    def __init__(self, member: WritingMember, features: FeatureNegotiator) -> None:
        self._member = member
        self._features = features

    async def run(self) -> None:
        """Runs until it is canceled."""
        member = self._member
        while True:
            await asyncio.sleep(_INTERVAL_S)
            if not member.is_leader:
                continue
            if member.machine.auth.enabled:
                await self._features.demand(TEAMS)  # Leases record their owner from then on.
                await self._features.demand(SESSIONS)  # A logout then needs only a quorum.
            await self._delete_expired_tokens()
            usage = member.machine.usage
            for subject in [each for each in usage if usage[each].counted_to is not None]:
                await complete_count(member, subject)

    async def _delete_expired_tokens(self) -> None:
        """Members reject an expired token by themselves. Deleting it also ends its streams."""
        member = self._member
        expiry_ms = member.machine.auth.next_token_expiry_ms
        if not 0 < expiry_ms <= member.wall_ms():
            return
        if expiry_ms <= (now_ms := await earliest_clock_ms(member)):
            payload = change_payload(AuthChange.TOKENS_EXPIRE, msgpack.packb(now_ms))
            await member.write_async(CommandKind.AUTH_CHANGE, payload, MEMBER)


async def complete_count(
    member: WritingMember, subject: Subject, deadline: float = math.inf
) -> None:
    """Proposes steps until all keys of a quota are counted, the quota is removed, or the member's
    clock reaches `deadline`."""
    while member.clock() < deadline:
        usage = member.machine.usage.get(subject)
        if usage is None or usage.counted_to is None:
            return
        await member.write_async(CommandKind.QUOTAS, count_payload(subject), MEMBER)
