"""Errors that prevent a member from starting or force it to stop.

Their messages are addressed to the operator and include a remedy. Errors that are returned to
clients are in `kvstore.errors`.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kvstore.store.statemachine.membership import MemberRecord


class StartupError(Exception):
    """The member cannot start."""


class ConfigurationError(StartupError):
    """The settings contradict each other or the cluster."""


class ClusterUnreachableError(StartupError):
    """No member of the existing cluster responded."""


class NotAMemberError(StartupError):
    """The cluster does not know this member, or has removed it."""


class ForeignDataDirError(StartupError):
    """The data directory belongs to another cluster or another member."""


class DataDirUnusableError(StartupError):
    """The data directory cannot be trusted. It has not been modified."""


class StopKind(Enum):
    """Why a running member stopped."""

    REQUESTED = "asked"
    REMOVED = "removed"
    DISK = "disk"
    STORE = "store"
    LOG = "log"
    """The leader has shown that the log has lost entries."""
    OUTVOTED = "outvoted"
    """The state differs from that of a majority of the voters."""
    OUTDATED = "outdated"
    """The cluster uses a feature that this version does not support."""
    DIVERGED = "diverged"
    """Another cluster with a different history uses this member's ID."""
    UNPROTECTED = "unprotected"
    """Authentication is enabled, but a listener would bypass it."""
    BUG = "bug"


@dataclass(frozen=True, slots=True)
class StopReason:
    """The reason why a member stopped."""

    kind: StopKind
    message: str

    @property
    def fatal(self) -> bool:
        """Whether the member has failed, so that it cannot shut down cleanly."""
        return self.kind not in (StopKind.REQUESTED, StopKind.REMOVED, StopKind.UNPROTECTED)


def how_to_replace(
    member_id: int,
    name: str,
    peer_urls: Sequence[str],
    members: Iterable[MemberRecord] = (),
) -> str:
    """Returns instructions for replacing a member, with a complete command that is safe to retry.

    `member_id` is 0 if it is unknown. The command's endpoints are those of the other `members`.
    """
    urls = [url for each in members if each.id != member_id for url in each.client_urls]
    endpoints = [f"--endpoints={','.join(urls)}"] if urls else []
    id_argument = [f"{member_id:x}"] if member_id else ["ID"]
    successor = [f"--name={name}", f"--peer-urls={','.join(peer_urls)}"]
    command = shlex.join(["kvstore", *endpoints, "member", "replace", *id_argument, *successor])
    host_hint = "" if urls else " on the host of a healthy member"
    id_hint = "" if member_id else " (`kvstore member list` shows the ID)"
    return (
        f"Replace this member: run `{command}`{host_hint}{id_hint}, and follow its instructions "
        "on this host."
    )
