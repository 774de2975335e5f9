"""Costs that must not grow with the key count: ten million keys compared with one million.

KVSTORE_KEYS overrides the count, and `pytest -s` prints the measurements.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

import pytest

from benchmarks.operations.growth import growth
from benchmarks.operations.sizes import Sizes
from benchmarks.sides import Kind, Side
from tests.support.servers import KVSTORE

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.timeout(3600)]

KEYS: Final = int(os.environ.get("KVSTORE_KEYS", "10_000_000"))
MOST: Final = {
    # Independent of the key count, even though the response includes the total.
    "page, ms": 5.0,
    # The same number of deletions, spread over ten times as many pages.
    "compaction after 5,000 puts, s: times": 6.0,
    "backup of a GB, s: times": 2.0,
    "start after a kill, s: times": 2.0,
}


def test_ten_times_the_keys_do_not_cost_ten_times_as_much(tmp_path: Path) -> None:
    sizes = Sizes(data_mb=0, value_bytes=100, rate=0, timeout_s=600, keys=KEYS)
    with Side.running(Kind("grown", KVSTORE), tmp_path, 1) as side, side.active():
        found = growth(side, sizes)
    print(found)
    assert {what for what, most in MOST.items() if found[what] > most} == set(), found
