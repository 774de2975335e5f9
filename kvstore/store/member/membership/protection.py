"""Keeps unprotected peer ports out of a cluster that requires credentials from its clients.

The check before `auth enable` can miss a member that is down, or that joins or restarts later. Such
a member stops by itself when it learns that authentication is enabled.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final

from kvstore.base.network.peer_policy import describe_unprotected, is_local_url
from kvstore.base.tasks import poll_until
from kvstore.errors import Code, EtcdError
from kvstore.store.member.errors import ConfigurationError, StopKind, StopReason
from kvstore.store.member.peer_rpc import Handler
from kvstore.store.member.roles import ReadingMember
from kvstore.store.member.users import Users
from kvstore.store.statemachine import MemberRecord

_METHOD: Final = "unprotected_listeners"
"""The peer RPC that returns the problems. Versions before 2.0.0 reject it as unknown."""
_QUERY_TIMEOUT_S: Final = 2.0
"""Well below etcdctl's default timeout."""
_POLL_S: Final = 0.1
_UNKNOWN: Final = (
    "the peer port cannot be checked, because the member is unreachable or older than 2.0.0; "
    "start, upgrade or remove it"
)


class PortProtection:
    """Reports this member's unprotected listeners, and asks the other members for theirs."""

    def __init__(
        self,
        member: ReadingMember,
        users: Users,
        register_rpc: Callable[[str, Handler], None],
        stop: Callable[[StopReason], None],
    ) -> None:
        self._member, self._users, self._stop = member, users, stop
        self._policy = member.config.peer_policy
        urls = self._policy.unprotected(member.config.listen_peer_urls)
        self._problems = [describe_unprotected(urls)] if urls else []
        """Why this member must not run with authentication enabled, each with its remedy."""
        register_rpc(_METHOD, self._report)

    @property
    def _error(self) -> str:
        """Why this member must not run according to its local state, or ""."""
        if self._problems and self._users.state.enabled:
            return f"authentication is enabled, but {'. '.join(self._problems)}"
        return ""

    def check_start(self) -> None:
        """Raises ConfigurationError if the stored state forbids opening this member's ports."""
        if self._error:
            raise ConfigurationError(self._error)

    async def enforce(self) -> None:
        """Stops this member if authentication is enabled and it has an unprotected listener."""
        if self._error:
            # An entry that this member has yet to apply may disable authentication again.
            await self._users.try_catch_up()
        if self._error:
            self._stop(StopReason(StopKind.UNPROTECTED, self._error))

    async def run(self) -> None:
        """Calls `enforce` whenever authentication is enabled."""
        while self._problems and not self._member.stopped:
            await poll_until(lambda: self._users.state.enabled, _POLL_S)
            await self.enforce()

    async def check_members(self) -> None:
        """Raises FAILED_PRECONDITION if any member would let clients bypass authentication."""
        await self._member.linearize()
        if self._member.machine.auth.enabled:
            return
        members = sorted(self._member.machine.members.values())
        reports = await asyncio.gather(*map(self._problems_of, members))
        names_by_problem: dict[str, list[str]] = {}
        for member, problems in zip(members, reports, strict=True):
            for problem in problems:
                names_by_problem.setdefault(problem, []).append(member.name or f"{member.id:x}")
        if names_by_problem:
            details = ". ".join(
                f"On {', '.join(names)}, {problem}" for problem, names in names_by_problem.items()
            )
            raise EtcdError(
                Code.FAILED_PRECONDITION, f"kvstore: cannot enable authentication. {details}"
            )

    async def _report(self, _request: Any) -> list[str]:
        return self._problems

    async def _problems_of(self, member: MemberRecord) -> list[str]:
        report = await self._member.peer_rpc.try_call(member.id, _METHOD, None, _QUERY_TIMEOUT_S)
        if type(report) is list:
            return [str(problem) for problem in report]
        if self._policy.allows_unauthenticated or all(map(is_local_url, member.peer_urls)):
            return []
        return [_UNKNOWN]
