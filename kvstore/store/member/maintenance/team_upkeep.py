"""The leader's background work for the feature `TEAMS`."""

from __future__ import annotations

import asyncio
from typing import Final

import msgpack

from kvstore.store.member.maintenance.feature_negotiator import FeatureNegotiator
from kvstore.store.member.roles import WritingMember
from kvstore.store.statemachine import MEMBER, AuthChange
from kvstore.store.statemachine.auth.changes import change_payload
from kvstore.store.statemachine.command import CommandKind
from kvstore.store.statemachine.features import TEAMS

_INTERVAL_S: Final = 1.0


class TeamUpkeep:
    """Enables the feature in a cluster with authentication, and deletes expired tokens."""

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
            await self._delete_expired_tokens()

    async def _delete_expired_tokens(self) -> None:
        """Members reject an expired token by themselves. Deleting it also ends its streams."""
        member, now_ms = self._member, self._member.wall_ms()
        if 0 < member.machine.auth.next_token_expiry_ms <= now_ms:
            payload = change_payload(AuthChange.TOKENS_EXPIRE, msgpack.packb(now_ms))
            await member.write_async(CommandKind.AUTH_CHANGE, payload, MEMBER)
