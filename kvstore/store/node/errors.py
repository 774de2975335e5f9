"""Why a member cannot start, or had to stop, and how it is replaced: sentences for people.

Each message says what is wrong, where, and what to do. Errors that answer a client's request are in
`kvstore.errors`; those here end the process.
"""

# ruff: noqa: N818  (an error is named by what happened)
from __future__ import annotations

import shlex
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kvstore.store.machine.membership import Member

__all__ = (
    "BadConfiguration",
    "ClusterUnreachable",
    "DataDirUnusable",
    "ForeignDataDir",
    "NotAMember",
    "StartupError",
    "StopKind",
    "StopReason",
    "how_to_replace",
)


class StartupError(Exception):
    """The member cannot start; the message is meant for the operator."""


class BadConfiguration(StartupError):
    """The settings contradict each other or the cluster."""


class ClusterUnreachable(StartupError):
    """No member of the existing cluster answered."""


class NotAMember(StartupError):
    """The cluster does not know this member, or has removed it."""


class ForeignDataDir(StartupError):
    """The data directory belongs to another cluster or another member."""


class DataDirUnusable(StartupError):
    """The data directory cannot be trusted; nothing was changed in it."""


class StopKind(Enum):
    """Why a running member stopped."""

    ASKED = "asked"
    REMOVED = "removed"
    DISK = "disk"
    STORE = "store"
    OUTDATED = "outdated"
    """The cluster uses something that this version does not know."""
    DIVERGED = "diverged"
    """Another cluster with a different history uses this member's ID."""
    BUG = "bug"


@dataclass(frozen=True, slots=True)
class StopReason:
    """Why the member ended. If it is `fatal`, the process must exit with a failure code at once."""

    kind: StopKind
    message: str

    @property
    def fatal(self) -> bool:
        """True when nothing of this process may be trusted to go on."""
        return self.kind not in (StopKind.ASKED, StopKind.REMOVED)


def how_to_replace(
    member_id: int,
    name: str,
    peer_urls: Sequence[str],
    members: Iterable[Member] = (),
) -> str:
    """A sentence with the command that replaces this member. The command is complete, so that
    it can be repeated.

    `member_id` is 0 if it is not known here. `members`: all known members. The command asks those
    that are not replaced.
    """
    urls = [url for each in members if each.id != member_id for url in each.client_urls]
    endpoints = [f"--endpoints={','.join(urls)}"] if urls else []
    which = [f"{member_id:x}"] if member_id else ["ID"]
    successor = [f"--name={name}", f"--peer-urls={','.join(peer_urls)}"]
    command = shlex.join(["kvstore", *endpoints, "member", "replace", *which, *successor])
    where = "" if urls else " on the machine of a healthy member"
    found = "" if member_id else " (`kvstore member list` shows the ID)"
    return f"Replace this member: run `{command}`{where}{found}, and do here what it says."
