"""Chooses the members from which `snapshot save` may download, when it has several endpoints.

A member is up to date if it completes a linearizable read, which needs a quorum and every committed
entry. Its own status cannot show that: an isolated member may still regard itself as the leader.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final, NamedTuple

from kvstore.base.tasks import cancel_and_wait
from kvstore.cli.backup_files import warn
from kvstore.cli.context import Session
from kvstore.cli.exits import BAD_CONNECTION, ERROR, CliError, bad_args, describe_error
from kvstore.client import ConnectError, KvError, LoginError, PermissionDeniedError, operations
from kvstore.client.values import Status

STRAGGLER_WAIT_S: Final = 0.5
"""How long the other members may take once one has proved to be up to date."""


class Member(NamedTuple):
    """An endpoint that has reported its status."""

    endpoint: str
    status: Status


class _Probe:
    """Examines one endpoint with a client of its own, so that a hung member delays no login."""

    def __init__(self, session: Session, endpoint: str) -> None:
        self.endpoint = endpoint
        self.status: Status | None = None
        self.problem = "it did not respond in time"
        """Why the member is not known to be up to date, or an empty string if it is."""
        self.is_unreachable = False
        self._client = session.connect_async(endpoints=(endpoint,))

    async def run(self) -> bool:
        """Returns whether the member is up to date."""
        async with self._client as client:
            try:
                self.status = await client.status(endpoint=self.endpoint)
                self.problem = "it did not confirm in time that it is up to date"
                with suppress(PermissionDeniedError):  # The download reports a missing permission.
                    await client.call(
                        operations.range(b"health", count_only=True, endpoint=self.endpoint)
                    )
                self.status = await client.status(endpoint=self.endpoint)
            except KvError as error:
                self.is_unreachable = isinstance(error, (ConnectError, LoginError))
                reason = describe_error(error, short=True)
                self.problem = f"{self.problem} ({reason})" if self.status else reason
                return False
        alarm = f"memberID:{self.status.header.member_id} alarm:CORRUPT"
        is_corrupt = any(alarm in " ".join(each.split()) for each in self.status.errors)
        self.problem = "it has a CORRUPT alarm" if is_corrupt else ""
        return not self.problem


def choose_members(session: Session, *, allow_stale: bool) -> list[Member]:
    """Returns the members to try, best first, and reports the others. Raises CliError.

    These are the members that are up to date, in the order of the endpoints. If there is none and
    `allow_stale` is set, they are all that respond, starting with the most advanced.
    """
    probes = asyncio.run(_probe_all(session))
    responding = [(Member(each.endpoint, each.status), each) for each in probes if each.status]
    clusters = {member.status.header.cluster_id: member.endpoint for member, _ in responding}
    if len(clusters) > 1:
        listed = ", ".join(
            f"{endpoint} is in {cluster:x}" for cluster, endpoint in clusters.items()
        )
        raise bad_args(
            f"cannot save a backup: the endpoints belong to different clusters ({listed}); correct "
            "--endpoints"
        )
    chosen = [member for member, probe in responding if not probe.problem]
    if not chosen and allow_stale:
        chosen = sorted(
            (member for member, _ in responding), key=lambda it: -it.status.raft_applied_index
        )
    if not chosen:
        remedy = (
            "restore the quorum, or add --allow-stale to save what the most advanced member has"
            if responding
            else "check --endpoints and the credentials"
        )
        raise CliError(
            f"cannot save a backup: no member is known to be up to date; {remedy}"
            + "".join(f"\n  {each.endpoint}: {each.problem}" for each in probes),
            BAD_CONNECTION if all(each.is_unreachable for each in probes) else ERROR,
        )
    usable = {each.endpoint for each in chosen}
    warn(*(f"skipping {it.endpoint}: {it.problem}" for it in probes if it.endpoint not in usable))
    return chosen


async def _probe_all(session: Session) -> list[_Probe]:
    probes = [_Probe(session, endpoint) for endpoint in dict.fromkeys(session.endpoints)]
    tasks = [asyncio.create_task(each.run()) for each in probes]
    try:
        for finished in asyncio.as_completed(tasks):
            if await finished:
                await asyncio.wait(tasks, timeout=STRAGGLER_WAIT_S)
                break
    finally:
        await cancel_and_wait(*tasks)
    return probes
