"""Reports when keys change after the revision at which they were read.

A watch only triggers the next round, which reads a new snapshot. A compaction or any other failure
therefore counts as a change, and cannot hide one.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Sequence
from itertools import pairwise, takewhile
from typing import Final

from kvstore.agent.on_change.key_names import is_secret
from kvstore.base.tasks import cancel_and_wait
from kvstore.client.aio.connection import AsyncConnection
from kvstore.client.aio.watch import AsyncWatch
from kvstore.client.errors import CompactedError, KvError, PermissionDeniedError
from kvstore.client.keys import prefix_end
from kvstore.client.requests import watch_request
from kvstore.model.user_keys import directories_of, quoted

WATCHES_MAX: Final = 16
"""Beyond this number, neighboring keys share a watch, if the user may read what lies between."""
FAILED_WATCH_DELAY_S: Final = 5.0
"""Time after which the keys are read again if the cluster has rejected their watch."""
OUTAGE_CHECK_S: Final = 5.0
"""The interval at which an idle watch checks whether to log an outage."""

_LOG = logging.getLogger(__name__)

type Span = tuple[bytes, bytes]
"""The first key of a range, and the first key after it."""


def watch_groups(keys: Collection[bytes], prefixes: Collection[bytes]) -> list[list[Span]]:
    """Returns the ranges to watch, in order, in at most WATCHES_MAX groups.

    Groups end where neighbors have the least in common, so that they span few unrelated keys.
    """
    wanted = [(key, key + b"\0") for key in keys] + [(each, prefix_end(each)) for each in prefixes]
    spans: list[Span] = []
    for start, end in sorted(wanted):
        if spans and start < spans[-1][1]:
            spans[-1] = (spans[-1][0], max(spans[-1][1], end))
        else:
            spans.append((start, end))
    gaps = sorted(range(1, len(spans)), key=lambda at: _common(spans[at - 1][0], spans[at][0]))
    cuts = [0, *sorted(gaps[: WATCHES_MAX - 1]), len(spans)]
    return [spans[first:after] for first, after in pairwise(cuts) if first < after]


def _common(one: bytes, other: bytes) -> int:
    """Returns the length of the common prefix."""
    return sum(1 for _ in takewhile(lambda pair: pair[0] == pair[1], zip(one, other, strict=False)))


class KeyWatch:
    """Watches the keys and prefixes of the latest round."""

    def __init__(self, connection: AsyncConnection, on_change: Callable[[], None]) -> None:
        self.changed = False
        """Whether a key may have changed since `start`."""
        self._connection = connection
        self._on_change = on_change
        self._keys: frozenset[bytes] = frozenset()
        self._prefixes: frozenset[bytes] = frozenset()
        self._revision = 0
        self._tasks: list[asyncio.Task[None]] = []
        self._interrupted: set[AsyncWatch] = set()

    def start(self, keys: Collection[bytes], prefixes: Collection[bytes], revision: int) -> None:
        """Watches for changes after `revision`. Any earlier watch must have been stopped."""
        self._keys, self._prefixes, self._revision = frozenset(keys), frozenset(prefixes), revision
        self._tasks = [
            asyncio.create_task(self._watch(group)) for group in watch_groups(keys, prefixes)
        ]

    async def stop(self) -> None:
        await cancel_and_wait(*self._tasks)
        self._tasks = []
        self._interrupted.clear()
        self.changed = False

    async def _watch(self, spans: Sequence[Span]) -> None:
        try:
            await self._read_events(spans[0][0], spans[-1][1])
        except CompactedError:
            pass
        except KvError as error:
            if isinstance(error, PermissionDeniedError) and len(spans) > 1:
                middle = len(spans) // 2
                await asyncio.gather(self._watch(spans[:middle]), self._watch(spans[middle:]))
                return
            _LOG.warning(
                "cannot watch %s: %s; reading the keys again in %g s",
                quoted(spans[0][0]),
                error,
                FAILED_WATCH_DELAY_S,
            )
            await asyncio.sleep(FAILED_WATCH_DELAY_S)
        self._report_change()

    async def _read_events(self, start: bytes, end: bytes) -> None:
        request = watch_request(
            start, range_end=end, start_revision=self._revision + 1, fragment=True
        )
        # The watch is not entered, because that would give up on a cluster that is unreachable.
        watch = AsyncWatch(self._connection, request, seen=self._revision)
        try:
            while not watch.canceled:
                response = await watch.get(OUTAGE_CHECK_S)
                self._log_outage(watch)
                if response and any(self._was_read(each.kv.key) for each in response.events):
                    self._report_change()
        finally:
            await watch.cancel()

    def _was_read(self, key: bytes) -> bool:
        if key in self._keys:
            return True
        return not is_secret(key) and not self._prefixes.isdisjoint(directories_of(key))

    def _report_change(self) -> None:
        self.changed = True
        self._on_change()

    def _log_outage(self, watch: AsyncWatch) -> None:
        if (error := watch.current_error) is not None:
            if not self._interrupted:
                _LOG.warning("cluster unavailable, keeping the last keys; retrying: %s", error)
            self._interrupted.add(watch)
        elif watch in self._interrupted:
            self._interrupted.remove(watch)
            if not self._interrupted:
                _LOG.info("reconnected to the cluster")
