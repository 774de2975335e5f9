"""The replicated state that tells the clusters restored from one backup apart.

Each restore of a backup creates an *incarnation* of the cluster. The hosts restore the file
independently and must all get the same state, so nothing that is unique to an incarnation can be
chosen then. It is chosen in the log instead. `snapshot restore` gives each data directory a random
ID, and each member proposes that ID together with its clock before it serves clients. The first of
these entries *begins* the incarnation:

- Its directory ID becomes the ID of the incarnation, which members compare when they connect.
- Unless the restore continues the backup's history, the revision jumps to the proposer's Unix time
  in microseconds. No cluster issues a million revisions per second, so this exceeds every revision
  of every earlier incarnation, including those that no backup contains.

The revisions that the jump skips are *lost*: clients may have seen them in an earlier incarnation,
so reads and watches treat them as compacted. The history before them stays readable.

`kvstore.store.member.membership.restored` proposes the entries.

--force-new-cluster can lose writes too, so its revision jumps in the same way. It does not begin an
incarnation, because only one member remains.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import Final, NamedTuple

import msgpack

from kvstore.store.statemachine.command import CommandError

type LostRevisions = tuple[tuple[int, int], ...]
"""For each restore, the last revision before the jump and the first one after it, in order."""

JUMPED_REVISION_MIN: Final = 10**15
"""A cluster does not reach this revision by writing, and every jump exceeds it."""

_JOIN: Final = struct.Struct(">QQQ")
_LOST: Final = struct.Struct(">qq")
_NUMBER: Final = struct.Struct(">q")


class RestoreIdentity(NamedTuple):
    """What a member tells its peers about the restore that its data comes from."""

    incarnation_id: int = 0
    """0 if the member has not applied the first entry of an incarnation."""
    directory_id: int = 0
    """0 if `snapshot restore` did not create the member's data directory."""


class Incarnation(NamedTuple):
    """The state of the latest restore. A cluster that was never restored has the defaults."""

    id: int = 0
    """0 until the incarnation has begun."""
    directories: Mapping[int, int] = MappingProxyType({})
    """The directory ID of each restored member that has joined, by member ID."""
    must_exceed: int = 0
    """The revision that the jump must exceed, or 0 if the history continues without a jump."""
    delays_sessions: bool = False
    """Whether new sessions have to wait, because former ones may not know yet that they ended."""
    lost_revisions: LostRevisions = ()
    """This includes the earlier restores that the history reaches back to."""

    def excludes(self, member_id: int, peer: RestoreIdentity) -> bool:
        """Returns whether a peer's data comes from another restore of the same backup.

        A peer that knows no incarnation may just be late or behind. It belongs to another restore
        only if its member has joined this incarnation with a different directory.
        """
        if peer.incarnation_id:
            return self.id not in (0, peer.incarnation_id)
        return self.directories.get(member_id, peer.directory_id) != peer.directory_id

    def is_late(self, member_id: int, peer: RestoreIdentity, voters: int) -> bool:
        """Returns whether a peer was restored, but a majority of the voters joined without it.

        It may have missed the start, or come from a later restore, and nothing tells which.
        """
        is_unused = bool(peer.directory_id) and not peer.incarnation_id
        has_joined = member_id in self.directories
        return is_unused and not has_joined and 2 * len(self.directories) > voters

    def first_revision(self, revision: int, time_us: int) -> int:
        """Returns the revision to jump to from `revision`, given the proposer's clock."""
        issued = max(self.must_exceed, revision) + 1
        # If an import or a wrong clock has put the revision ahead of the clock, adding the time
        # still gives each later restore of this backup a higher revision.
        return time_us if time_us > issued else issued + max(time_us, 1)


NEVER_RESTORED: Final = Incarnation()


def is_lost(lost_revisions: LostRevisions, revision: int) -> bool:
    """Returns whether a restore has skipped the revision."""
    return any(before < revision < after for before, after in lost_revisions)


def join_payload(member_id: int, directory_id: int, time_us: int) -> bytes:
    """Encodes a JOIN_INCARNATION payload."""
    return _JOIN.pack(member_id, directory_id, time_us)


def read_join(payload: bytes) -> tuple[int, int, int]:
    """Decodes the output of `join_payload`."""
    if len(payload) != _JOIN.size:
        raise CommandError(f"invalid request of {len(payload)} bytes to join an incarnation")
    member_id, directory_id, time_us = _JOIN.unpack(payload)
    return member_id, directory_id, time_us


def new_history_payload(time_us: int, ending_leases: Sequence[int]) -> bytes:
    """Encodes a NEW_HISTORY payload: the member's clock, and the IDs of the leases to end."""
    return b"".join(map(_NUMBER.pack, (time_us, *ending_leases)))


def read_new_history(payload: bytes) -> tuple[int, list[int]]:
    """Decodes the output of `new_history_payload`."""
    if not payload or len(payload) % _NUMBER.size:
        raise CommandError(f"invalid request of {len(payload)} bytes to start a new history")
    numbers = [number for (number,) in _NUMBER.iter_unpack(payload)]
    return numbers[0], numbers[1:]


def pack_incarnation(incarnation: Incarnation) -> bytes:
    """Encodes everything except the lost revisions, which have their own record, because backups
    contain only that."""
    directories = sorted(incarnation.directories.items())
    fields = [incarnation.id, directories, incarnation.must_exceed, incarnation.delays_sessions]
    packed: bytes = msgpack.packb(fields)
    return packed


def pack_lost_revisions(lost_revisions: LostRevisions) -> bytes:
    """Encodes the record of the lost revisions."""
    return b"".join(_LOST.pack(*each) for each in lost_revisions)


def unpack_lost_revisions(record: bytes | None) -> LostRevisions:
    """Decodes the output of `pack_lost_revisions`. Raises ValueError."""
    if len(record or b"") % _LOST.size:
        raise ValueError("the record of lost revisions is incomplete")
    return tuple(_LOST.iter_unpack(record or b""))


def unpack_incarnation(record: bytes | None, lost_record: bytes | None) -> Incarnation:
    """Decodes the outputs of `pack_incarnation` and `pack_lost_revisions`."""
    lost_revisions = unpack_lost_revisions(lost_record)
    if not record:
        return Incarnation(lost_revisions=lost_revisions)
    id_, directories, must_exceed, delays_sessions = msgpack.unpackb(record)
    return Incarnation(id_, dict(directories), must_exceed, delays_sessions, lost_revisions)
