"""The number of examples per property test: few on every change, many more at night."""

from __future__ import annotations

import os
from typing import Any, Final

from hypothesis import settings

__all__ = ("TIMES", "VARIABLE", "examples")

VARIABLE: Final = "KVSTORE_EXAMPLES"
TIMES: Final = int(os.environ.get(VARIABLE, "1"))
"""The multiplier for the number of examples."""


def examples(count: int, **more: Any) -> settings:
    """Returns Hypothesis settings for a property that needs `count` examples in a normal run."""
    return settings(max_examples=count * TIMES, deadline=None, **more)
