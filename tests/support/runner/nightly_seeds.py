"""Varies the seeds of campaigns from night to night, since repeated inputs find nothing new.

`make nightly` sets `KVSTORE_NIGHT` to the day number. The same number yields the same seeds, and
the default is fixed.
"""

from __future__ import annotations

import os
from typing import Final

__all__ = ("NIGHT", "VARIABLE", "fresh")

VARIABLE: Final = "KVSTORE_NIGHT"
NIGHT: Final = int(os.environ.get(VARIABLE, "0"))


def fresh(count: int, first: int = 1) -> range:
    """Returns this night's seeds, which no other night uses."""
    return range(first + NIGHT * count, first + (NIGHT + 1) * count)
