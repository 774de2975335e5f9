"""Enables features once every member supports them (see `kvstore.store.statemachine.features`).

The leader enables some features as soon as possible. Others are enabled when a client first needs
them.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from kvstore.errors import Code, EtcdError
from kvstore.store.member.limits import PEER_CALL_TIMEOUT_S
from kvstore.store.member.peer_rpc import FEATURES
from kvstore.store.member.roles import WritingMember
from kvstore.store.statemachine.command import CommandKind
from kvstore.store.statemachine.features import (
    BASELINE,
    KNOWN,
    LEASE_CHECKPOINTS,
    ON_DEMAND,
    features_payload,
)

_LOG = logging.getLogger(__name__)


class FeatureNegotiator:
    """Negotiates features with the other members."""

    def __init__(self, member: WritingMember) -> None:
        self._member = member
        member.cluster.register_rpc(FEATURES, self._list_supported)

    async def _list_supported(self, _request: Any) -> list[str]:
        return list(KNOWN)

    async def decide(self) -> None:
        """Queries all members, including learners, and enables the features that all support."""
        enabled = self._member.machine.features
        candidates = {
            name: KNOWN[name] for name in KNOWN if name not in enabled and name not in ON_DEMAND
        }
        members = sorted(self._member.machine.members)
        for member_id in members:
            if not candidates:
                return
            supported = await self._fetch_supported(member_id)
            candidates = {
                name: version for name, version in candidates.items() if name in supported
            }
        await self._enable(candidates, members)

    async def enable_checkpoints(self, needed: asyncio.Event) -> None:
        """Enables lease checkpoints when this member, as the leader, first needs to write one."""
        while LEASE_CHECKPOINTS not in self._member.machine.features:
            await needed.wait()
            needed.clear()
            await self.demand(LEASE_CHECKPOINTS)

    async def demand(self, name: str) -> None:
        """Enables an on-demand feature. Any member may call this.

        A feature in `BASELINE` needs only a quorum. For the others, this raises
        FAILED_PRECONDITION, naming a member that does not report support.
        """
        machine = self._member.machine
        while name not in machine.features:
            members = sorted(machine.members)
            for member_id in () if name in BASELINE else members:
                if (
                    name not in await self._fetch_supported(member_id)
                    # The member may have been removed meanwhile, and the store replaced.
                    and member_id in (machine := self._member.machine).members
                ):
                    raise EtcdError(
                        Code.FAILED_PRECONDITION,
                        f"kvstore: the feature {name!r} requires support from every member, but "
                        f"member {machine.members[member_id].name or f'{member_id:x}'} does not "
                        f"report it; start that member with kvstore {KNOWN[name]} or later, or "
                        "remove it",
                    )
            await self._enable({name: KNOWN[name]}, members)
            machine = self._member.machine

    async def _fetch_supported(self, member_id: int) -> Collection[str]:
        """Returns the features that a member supports, or none if the query fails."""
        peer_rpc = self._member.peer_rpc
        supported = await peer_rpc.try_call(member_id, FEATURES, None, PEER_CALL_TIMEOUT_S)
        return supported if type(supported) is list else ()

    async def _enable(self, candidates: Mapping[str, str], members: Sequence[int]) -> None:
        if candidates:
            await self._member.write_async(
                CommandKind.FEATURES, features_payload(candidates, members)
            )
            _LOG.info("enabled %s on all members", ", ".join(candidates))
