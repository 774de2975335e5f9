"""Decides which member takes the next backup.

Members exchange their status over peer RPCs and all apply the same rule to it. Nothing is written
to the Raft log, so the schedule needs neither the leader's support nor free space in the store.
Statuses contain durations rather than times, so the members' clocks need not agree. If two members
have different views, the worst result is one backup too many.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, fields
from typing import Any, Final

STATUS_METHOD: Final = "backup_status"
"""The peer RPC that returns a `MemberStatus`. Only members with a destination serve it."""

_MIN_TAKEOVER_S: Final = 10.0
_FIELD_TYPES: Final[Mapping[object, type | tuple[type, ...]]] = {
    "str": str,
    "int": int,
    "float": (int, float),
    "bool": bool,
}


@dataclass(frozen=True, slots=True)
class GoodBackup:
    """A backup that has been stored and verified."""

    name: str
    revision: int
    age_s: float
    """The time since the backup began."""
    duration_s: float = 0.0
    member_id: int = 0


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """What a member with a backup destination reports to the others."""

    interval_s: float
    is_ready: bool = True
    """Whether the member could start a backup now."""
    is_leader: bool = False
    is_busy: bool = False
    """Whether the member is taking a backup or looking for the last one."""
    busy_s: float = 0.0
    failures: int = 0
    """The member's failed attempts since the cluster's last good backup."""
    last_error: str = ""
    last: GoodBackup | None = None

    def encode(self) -> dict[str, Any]:
        return asdict(self)

    @classmethod
    def decode(cls, message: object) -> MemberStatus | None:
        """Returns None if the message is malformed. Ignores the fields of later versions."""
        if not isinstance(message, dict):
            return None
        return _decode(cls, message, last=_decode(GoodBackup, message.get("last")))


def _decode[T](kind: type[T], message: object, **decoded: object) -> T | None:
    if not isinstance(message, dict):
        return None
    for field in fields(kind):  # type: ignore[arg-type]
        if field.name not in decoded:
            decoded[field.name] = message.get(field.name)
            if not isinstance(decoded[field.name], _FIELD_TYPES[field.type]):
                return None
    return kind(**decoded)


def newest(backups: Iterable[GoodBackup | None]) -> GoodBackup | None:
    """Returns the most recent backup. Revisions come first, because a paused host's clock stops."""
    return max(filter(None, backups), key=lambda each: (each.revision, -each.age_s), default=None)


def next_member(statuses: Mapping[int, MemberStatus], last: GoodBackup | None) -> int | None:
    """Returns the ID of the member that must start a backup now, or None.

    Followers are preferred, and they alternate so that local directories each get a share. A member
    that takes unusually long is passed over.
    """
    duration_s = last.duration_s if last else 0.0
    if any(
        each.is_busy and each.busy_s < max(each.interval_s / 4, 3 * duration_s, _MIN_TAKEOVER_S)
        for each in statuses.values()
    ):
        return None
    candidates = [
        (each.failures, each.is_leader, last is not None and last.member_id == member_id, member_id)
        for member_id, each in statuses.items()
        if each.is_ready and not each.is_busy and (last is None or last.age_s >= each.interval_s)
    ]
    return min(candidates)[-1] if candidates else None
