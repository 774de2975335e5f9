"""Time marks, which map times to revisions, and their encoding in a backup.

Revisions have no timestamps. A member therefore samples its revision with a linearizable read,
and each sample is a mark. Marks are not part of the replicated state.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

MARK: Final = struct.Struct(">qqq")
"""One mark. A sequence of marks is their concatenation, in order of revision."""
MAX_GAP_MS: Final = 3_000
"""The precision of a restore to a time: a target further than this from a mark is rejected."""
_MAX_TIME_MS: Final = 253_402_300_799_999
"""The end of the year 9999."""


class TimeMark(NamedTuple):
    """What a member observed about one revision. Times are Unix milliseconds."""

    revision: int
    applied_ms: int
    """Every change up to the revision was made before this time."""
    complete_ms: int
    """The revision includes every change that was acknowledged before this time."""


def unpack_marks(data: bytes) -> list[TimeMark]:
    """Decodes a sequence of marks. Raises ValueError."""
    if len(data) % MARK.size:
        raise ValueError("the time marks are truncated")
    marks = [TimeMark(*fields) for fields in MARK.iter_unpack(data)]
    if not all(0 <= field <= _MAX_TIME_MS for mark in marks for field in mark[1:]):
        raise ValueError("a time mark is out of range")
    return marks
