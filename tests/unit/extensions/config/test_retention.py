"""Which versions make room for a new one."""

from __future__ import annotations

from itertools import count

from kvstore.extensions.config import limits
from kvstore.extensions.config.retention import versions_to_delete
from kvstore.pb import config_pb2 as pb
from tests.support.event_loops import on_loop

RECORDS_LIMIT_BYTES = 16_000
"""This leaves 4,000 bytes for all histories, and 1,000 for one."""


class Histories:
    """Stands in for the index, and stores versions as an apply does."""

    def __init__(self):
        self.histories = {}
        self._revisions = count(1)

    @property
    def total_bytes(self):
        return sum(each.size_bytes for it in self.histories.values() for each in it.values())

    async def wait_ready(self):
        pass

    async def add(self, prefix, user, size_bytes):
        history = self.histories.setdefault(prefix, {})
        version = pb.Version(
            number=max(history, default=0) + 1,
            revision=next(self._revisions),
            author=user,
            is_authenticated=True,
            size_bytes=size_bytes,
        )
        versions = [*history.values(), version]
        obsolete = await versions_to_delete(self, prefix, versions, RECORDS_LIMIT_BYTES)
        history[version.number] = version
        for name, last in obsolete.items():
            self.histories[name] = {n: it for n, it in self.histories[name].items() if n > last}


@on_loop
async def test_prefix_keeps_its_last_versions_and_always_the_latest():
    stored = Histories()
    for _ in range(limits.VERSIONS_MAX + 5):
        await stored.add(b"/a/", "a", 1)
    assert list(stored.histories[b"/a/"]) == list(range(6, limits.VERSIONS_MAX + 6))
    for _ in range(5):
        await stored.add(b"/b/", "a", 300)
    assert list(stored.histories[b"/b/"]) == [3, 4, 5]
    await stored.add(b"/b/", "a", 1_500)
    assert list(stored.histories[b"/b/"]) == [6]


@on_loop
async def test_user_with_many_prefixes_loses_only_its_own_versions():
    stored = Histories()
    for _ in range(3):
        await stored.add(b"/quiet/", "quiet", 300)
    for number in range(100):
        await stored.add(b"/busy/%d/" % number, "busy", 300)
        assert stored.total_bytes <= 4_000
    assert list(stored.histories[b"/quiet/"]) == [1, 2, 3]
    assert list(stored.histories[b"/busy/99/"]) == [1]


@on_loop
async def test_latest_version_of_a_prefix_goes_last():
    stored = Histories()
    await stored.add(b"/old/", "a", 300)
    for number in range(40):
        await stored.add(b"/%d/" % (number % 8), "a", 300)
    assert all(stored.histories.values())
    assert stored.total_bytes <= 4_000


@on_loop
async def test_version_above_the_limit_costs_other_users_nothing():
    stored = Histories()
    await stored.add(b"/quiet/", "quiet", 300)
    for _ in range(2):
        await stored.add(b"/large/", "large", 5_000)
    assert (list(stored.histories[b"/quiet/"]), list(stored.histories[b"/large/"])) == ([1], [2])
