"""Decides which versions to delete, so that the history stays within its limits.

Each prefix has a limit, and all prefixes have another. Anyone who may write one prefix can create
any number of prefixes under it. The versions that exceed the second limit are therefore taken from
the user whose versions take the most space, so that no team can push out the history of another.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from google.protobuf.message import DecodeError

from kvstore.extensions.config import limits
from kvstore.extensions.config.history import VERSIONS_ROOT, parse_version, parse_version_key
from kvstore.frontends.http.time_slicing import time_sliced
from kvstore.pb import config_pb2 as pb

if TYPE_CHECKING:
    from kvstore.api.context import ExtensionContext
    from kvstore.store.member.indexes.key_change import KeyChange
    from kvstore.store.member.indexes.key_indexer import KeyIndexer


type Histories = Mapping[bytes, Mapping[int, pb.Version]]
"""The versions by prefix and number."""


class VersionIndex:
    """The versions of all prefixes. It is loaded when the first request needs it."""

    def __init__(self, context: ExtensionContext) -> None:
        self._context = context
        self.histories: dict[bytes, dict[int, pb.Version]] = {}
        self.total_bytes = 0
        self._indexer: KeyIndexer | None = None

    async def wait_ready(self) -> None:
        """Waits until the index has every version that this member has."""
        if self._indexer is None:
            self._indexer = self._context.store.follow(
                "config versions", [VERSIONS_ROOT], self._apply
            )
            self._context.member.start_task("config versions", self._indexer.run)
        await self._indexer.wait_ready()

    def latest(self, prefix: bytes) -> pb.Version | None:
        """Returns the latest version of a prefix, if it has any."""
        history = self.histories.get(prefix)
        return history[max(history)] if history else None

    def _apply(self, changes: Sequence[KeyChange]) -> None:
        for key, _, stored in changes:
            with suppress(ValueError, DecodeError):  # An administrator can put any key here.
                prefix, number = parse_version_key(key)
                self._remove(prefix, number)
                if stored is not None:
                    version = parse_version(stored.value, stored.created)
                    self.histories.setdefault(prefix, {})[number] = version
                    self.total_bytes += version.size_bytes

    def _remove(self, prefix: bytes, number: int) -> None:
        history = self.histories.get(prefix, {})
        if number in history:
            self.total_bytes -= history.pop(number).size_bytes
            if not history:
                del self.histories[prefix]


async def versions_to_delete(
    index: VersionIndex, prefix: bytes, versions: Sequence[pb.Version], records_limit_bytes: int
) -> dict[bytes, int]:
    """Returns the number up to which each prefix loses its versions, when the last of `versions`
    is added to `prefix`. That one is always retained."""
    limit_bytes = min(limits.HISTORY_BYTES_MAX, records_limit_bytes // limits.HISTORY_DIVISOR)
    prefix_limit_bytes = min(limits.PREFIX_HISTORY_BYTES_MAX, limit_bytes // limits.HISTORY_DIVISOR)
    retained = list(versions[-limits.VERSIONS_MAX :])
    while len(retained) > 1 and sum(each.size_bytes for each in retained) > prefix_limit_bytes:
        del retained[0]
    up_to = {prefix: retained[0].number - 1} if len(retained) < len(versions) else {}

    await index.wait_ready()
    if index.total_bytes + retained[-1].size_bytes > limit_bytes:
        histories = {each: dict(history) for each, history in index.histories.items()}
        histories[prefix] = {each.number: each for each in retained}
        up_to |= await _fair_deletions(histories, (prefix, retained[-1].number), limit_bytes)
    return up_to


async def _fair_deletions(
    histories: dict[bytes, dict[int, pb.Version]], newest: tuple[bytes, int], limit_bytes: int
) -> dict[bytes, int]:
    """Removes versions from `histories` until they fit. A version takes the earlier ones of its
    prefix with it, because a rollback needs every version after its target."""
    used: Counter[str] = Counter()
    async for history in time_sliced(histories.values()):
        for version in history.values():
            used[_user_of(version)] += version.size_bytes
    excess_bytes = used.total() - limit_bytes
    candidates: dict[str, Iterator[tuple[bytes, int]]] = {}
    up_to: dict[bytes, int] = {}
    while excess_bytes > 0:
        user = max(used, key=used.__getitem__)
        if user not in candidates:
            candidates[user] = iter(await _deletion_order(histories, user))
        candidate = next((each for each in candidates[user] if each != newest), None)
        if candidate is None:
            break  # The new version alone is the largest share, and nobody else pays for it.
        prefix, last = candidate
        for number in [each for each in histories[prefix] if each <= last]:
            version = histories[prefix].pop(number)
            used[_user_of(version)] -= version.size_bytes
            excess_bytes -= version.size_bytes
            up_to[prefix] = last
    return up_to


async def _deletion_order(histories: Histories, user: str) -> list[tuple[bytes, int]]:
    """Returns a user's versions, oldest first, but the latest version of any prefix last."""
    ranked = []
    async for prefix, history in time_sliced(histories.items()):
        latest = max(history, default=0)
        for number, version in history.items():
            if _user_of(version) == user:
                ranked.append((number == latest, version.revision, prefix, number))
    return [(prefix, number) for _, _, prefix, number in sorted(ranked)]


def _user_of(version: pb.Version) -> str:
    """Returns who is charged for a version. Clients without a user can claim any name."""
    return version.author if version.is_authenticated else ""
