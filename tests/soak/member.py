"""Runs a member whose bounded tables are so small that they fill within minutes.

After that, any growth is a leak. The member writes its number of allocated objects to the file that
SOAK_OBJECTS names. With SOAK_LEAK=leader or follower, it leaks while in that role.

Every new name leaves an entry in a bounded structure, so a member with the default limits grows for
hours. Shrinking the limits requires the pure Python build. Their defaults include:

- DNS cache, recent registry changes, parsed xDS requests: 16 MiB; 10,000 changes; 4,096 requests.
- Key creations and deletions, for counting keys: 32,768, then the older half is dropped.
- Recent deletions, for skipping deleted keys: 16,384, then the older half is dropped.
- ZooKeeper paths: 4 MiB, then all are dropped.
- Consul indexes of services and nodes, including deleted ones: 100,000.
- Services without instances: as long as they are in the registry's history.
- Services whose last instance failed: 1,000, for an hour each.
- Encoded xDS endpoints: 65,536.
- CPython's free lists, which the test fills instead of shrinking: 2,000 tuples of each size up to
  20.

A member almost never runs a full garbage collection, so a long-lived connection that ends in a
reference cycle is a leak. `tests/unit/server/test_reference_cycles.py` checks that gRPC
connections, watches, heartbeats and xDS streams leave none.
"""

from __future__ import annotations

import functools
import itertools
import os
import sys
import threading
import time
from importlib.machinery import SourceFileLoader
from pathlib import Path

CACHE_ENTRIES = 32
"""The capacity of every `lru_cache` and `BoundedCache`."""
LIMITS = {
    "extensions.consul.limits": {"TOPICS_MAX": 200},
    "extensions.zookeeper.access": {"_CACHE_SIZE": 32},
    "frontends.dns.limits": {"CACHE_NAMES_MAX": 100},
    "frontends.grpc.authentication": {"_CACHE_SIZE": 32},
    "frontends.grpc.http2.limits": {"REQUEST_CACHE_ENTRIES": 32},
    "frontends.http.cached_responses": {"ADMITTED_UNSEEN": 16, "SEEN_MAX": 64},
    "registry.limits": {
        "CACHE_BYTES_MAX": 256 * 1024,
        "LOST_SERVICES_MAX": 10,
        "RECENT_DELTAS": 100,
        "TEMPLATES_MAX": 32,
    },
    "store.member.limits": {
        "HISTORY_SPANS": 16,
        "REPLICATED_LOG_BYTES": 256 * 1024,
        "SNAPSHOT_MIN_WAL_BYTES": 8 * 1024**2,
    },
    "store.storage.limits": {"SEGMENT_BYTES": 8 * 1024**2},
    "store.statemachine.auth.state": {"_CACHE_MAX": 32},
    "store.statemachine.limits": {
        "COUNT_CHANGES": 128,
        "COUNT_SEGMENTS": 32,
        "DEAD_RANGES": 32,
        "DEAD_RECENT": 64,
        "JOURNAL_MAX_RECORDS": 200,
        "OVERWRITTEN_RANGES": 16,
        "RANGE_CACHE_BLOCKS": 16,
        "VERSION_CACHE_ENTRIES": 128,
    },
    "store.statemachine.znodes.paths": {"_CACHE_BYTES": 16 * 1024},
}


def shrink_bounds() -> None:
    """Sets each limit when its module is loaded, before another module can copy it."""
    load, lru_cache = SourceFileLoader.exec_module, functools.lru_cache

    def load_and_shrink(loader, module):
        load(loader, module)
        for name, value in LIMITS.get(module.__name__.removeprefix("kvstore."), {}).items():
            assert getattr(module, name) > value, name
            setattr(module, name, value)

    def small_lru_cache(maxsize=128, typed=False):
        if callable(maxsize):
            return lru_cache(CACHE_ENTRIES)(maxsize)
        return lru_cache(maxsize and min(maxsize, CACHE_ENTRIES), typed)  # None stays unbounded

    SourceFileLoader.exec_module, functools.lru_cache = load_and_shrink, small_lru_cache
    from kvstore.base.bounded_cache import BoundedCache

    create = BoundedCache.__init__

    def create_small(cache, *arguments, **options):
        create(cache, *arguments, **options)
        assert min(cache._entries_max, cache._size_max) < sys.maxsize, "the cache has no limit"
        cache._entries_max = min(cache._entries_max, CACHE_ENTRIES)

    BoundedCache.__init__ = create_small


def plant_leak(role: str) -> None:
    """Retains one small object per tick: about 0.3 MiB per quarter of an hour."""
    from kvstore.store.member.core import MemberCore

    tick, leaked, numbers = MemberCore.tick, [], itertools.count(1000)

    def tick_and_leak(core):
        if core.is_leader == (role == "leader"):
            leaked.append(next(numbers))
        return tick(core)

    MemberCore.tick = tick_and_leak


def count_objects() -> int:
    """Counts allocations, with CPython's own bounded tables in a fixed state.

    Its free lists take hours to reach their 2,000 tuples of each size, and its attribute cache
    retains up to 4,096 names. A collection would empty the former, but also hide leaked cycles.
    """
    for size in range(1, 21):
        list(map(tuple, [[None] * size] * 2000))
    sys._clear_type_cache()
    return sys.getallocatedblocks()


def report_objects(path: Path) -> None:
    while True:
        path.with_suffix(".new").write_text(str(count_objects()))
        path.with_suffix(".new").replace(path)
        time.sleep(4)


if __name__ == "__main__":
    shrink_bounds()
    if leaking_role := os.environ.get("SOAK_LEAK"):
        plant_leak(leaking_role)
    report = Path(os.environ["SOAK_OBJECTS"])
    threading.Thread(target=report_objects, args=(report,), daemon=True).start()
    from kvstore.cli.main import main

    main()
