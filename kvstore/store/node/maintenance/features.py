"""Enables features once every member supports them (see `kvstore.store.statemachine.features`).

The leader enables some features as soon as possible. Others are enabled when a client first needs
them.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Final

from kvstore.errors import Code, EtcdError, detach
from kvstore.store.node.interfaces import WritingMember
from kvstore.store.node.limits import PEER_CALL_TIMEOUT_S
from kvstore.store.statemachine.command import CommandKind
from kvstore.store.statemachine.features import (
    HEALTH_RESERVE,
    KNOWN,
    LEASE_CHECKPOINTS,
    LOCK_DELAYS,
    ON_DEMAND,
    features_payload,
)
from kvstore.store.statemachine.quota import DEFAULT_QUOTA_BYTES

_LOG = logging.getLogger(__name__)
_METHOD: Final = "features"
"""The peer RPC that lists supported features. Older versions reject it as unknown."""
_WARNING_INTERVAL_S: Final = 60.0
_RETRY_S: Final = 1.0
_QUERY_ATTEMPTS: Final = 5
_CHECKPOINT_ATTEMPTS: Final = 3
"""The number of queries after which lease checkpoints are enabled despite a silent member."""


class FeatureNegotiator:
    """Negotiates features with the other members."""

    def __init__(self, node: WritingMember) -> None:
        self._node = node
        self._warned_at: float | None = None
        self.has_instances: Callable[[], bool] = lambda: False
        """Set by the registry, whose catalog is also readable while the store is swapped."""
        self.needs_checkpoints = asyncio.Event()
        """Set when this member has a lease checkpoint to write, but the feature is not enabled."""
        node.cluster.register_rpc(_METHOD, self._list_supported)

    async def _list_supported(self, _request: Any) -> list[str]:
        return list(KNOWN)

    async def decide(self) -> None:
        """Queries all members, including learners, and enables the features that all support."""
        enabled = self._node.machine.features
        candidates = {
            name: KNOWN[name] for name in KNOWN if name not in enabled and name not in ON_DEMAND
        }
        if HEALTH_RESERVE not in enabled and self._needs_reserve():
            candidates[HEALTH_RESERVE] = KNOWN[HEALTH_RESERVE]
        members = sorted(self._node.machine.members)
        for member_id in members:
            if not candidates:
                return
            supported = await self._fetch_supported(member_id)
            candidates = {
                name: version for name, version in candidates.items() if name in supported
            }
        await self._enable(candidates, members)

    async def enable_checkpoints(self) -> None:
        """Enables lease checkpoints when this member, as the leader, first needs to write one.

        Leaders change most often while a member is down, so this does not wait long for one that
        does not respond. Every release supports the feature, and only development builds lack it.
        """
        loop = asyncio.get_running_loop()
        warn_at, attempts = 0.0, 0
        supports: dict[int, bool] = {}
        while LEASE_CHECKPOINTS not in self._node.machine.features:
            await self.needs_checkpoints.wait()
            self.needs_checkpoints.clear()
            members = sorted(self._node.machine.members)
            reports = await asyncio.gather(*map(self._supports_checkpoints, members))
            answers = zip(members, reports, strict=True)
            supports |= {each: report for each, report in answers if report is not None}
            attempts += 1
            if outdated := [each for each in members if supports.get(each) is False]:
                if loop.time() >= warn_at:
                    warn_at = loop.time() + _WARNING_INTERVAL_S
                    _LOG.warning(
                        "the feature gate LeaseCheckpoint has no effect yet, because member %x "
                        "does not support it; upgrade that member to kvstore %s or later",
                        outdated[0],
                        KNOWN[LEASE_CHECKPOINTS],
                    )
            elif None not in reports or attempts >= _CHECKPOINT_ATTEMPTS:
                try:
                    await self._enable({LEASE_CHECKPOINTS: KNOWN[LEASE_CHECKPOINTS]}, members)
                except EtcdError as error:
                    detach(error)
                    _LOG.info("cannot enable lease checkpoints: %s; retrying", error)
            await asyncio.sleep(_RETRY_S)

    async def _supports_checkpoints(self, member_id: int) -> bool | None:
        """Returns whether a member supports lease checkpoints, or None if it does not respond."""
        try:
            supported = await self._node.peer_rpc.call(member_id, _METHOD, None, _RETRY_S)
        except EtcdError as error:
            detach(error)
            return False if error.code is Code.UNIMPLEMENTED else None
        return type(supported) is list and LEASE_CHECKPOINTS in supported

    def _needs_reserve(self) -> bool:
        """Returns whether the store holds instances and has used 90% of its quota.

        Enabling a feature requires every member, and one may be down by the time the store is full.
        """
        machine = self._node.machine
        margin = (machine.config.quota_bytes or DEFAULT_QUOTA_BYTES) // 10
        return self.has_instances() and machine.over_quota(margin)

    def warn_no_reserve(self, reason: str) -> None:
        """Logs why the health reserve cannot be enabled, at most once a minute."""
        now = asyncio.get_running_loop().time()
        if self._warned_at is None or now - self._warned_at >= _WARNING_INTERVAL_S:
            self._warned_at = now
            _LOG.warning("cannot record health changes while the store is full: %s", reason)

    async def demand(
        self, name: str, timeout_s: float = PEER_CALL_TIMEOUT_S, assumed: Collection[int] = ()
    ) -> None:
        """Enables an on-demand feature. Any member may call this.

        Raises FAILED_PRECONDITION, naming a member that does not report support within `timeout_s`.
        The `assumed` members are not asked.
        """
        machine = self._node.machine
        while name not in machine.features:
            members = sorted(machine.members)
            for member_id in members:
                if (
                    member_id not in assumed
                    and name not in await self._fetch_supported(member_id, timeout_s)
                    # The member may have been removed meanwhile, and the store replaced.
                    and member_id in (machine := self._node.machine).members
                ):
                    raise EtcdError(
                        Code.FAILED_PRECONDITION,
                        f"kvstore: the feature {name!r} requires support from every member, but "
                        f"member {machine.members[member_id].name or f'{member_id:x}'} does not "
                        f"report it; start that member with kvstore {KNOWN[name]} or later, or "
                        "remove it",
                    )
            await self._enable({name: KNOWN[name]}, members)
            machine = self._node.machine

    async def has_member_before_1_1(self) -> bool:
        """Returns whether a member reports a version before 1.1.0. Raises without a quorum.

        Members get a few attempts, because connections return one by one after a partition.
        """
        if any(KNOWN.get(name) == KNOWN[LOCK_DELAYS] for name in self._node.machine.features):
            return False
        for _ in range(_QUERY_ATTEMPTS):
            await self._node.linearize()
            queries = (self._fetch_supported(each, _RETRY_S) for each in self._node.machine.members)
            reports = await asyncio.gather(*queries)
            if any(report and LOCK_DELAYS not in report for report in reports):
                return True
            if all(reports):
                break
            await asyncio.sleep(_RETRY_S)
        return False

    async def _fetch_supported(
        self, member_id: int, timeout_s: float = PEER_CALL_TIMEOUT_S
    ) -> Collection[str]:
        """Returns the features that a member supports, or none if the query fails."""
        supported = await self._node.peer_rpc.try_call(member_id, _METHOD, None, timeout_s)
        return supported if type(supported) is list else ()

    async def _enable(self, candidates: Mapping[str, str], members: Sequence[int]) -> None:
        if candidates:
            await self._node.write_async(
                CommandKind.FEATURES, features_payload(candidates, members)
            )
            _LOG.info(
                "enabled %s on all members; older versions are rejected from now on",
                ", ".join(candidates),
            )
