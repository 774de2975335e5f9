"""Keeps the index of plans and clients in sync with this member's applied state."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from kvstore.api.registry import RegistryApi
from kvstore.extensions.mesh.quotas.index import PlanIndex
from kvstore.extensions.mesh.quotas.names import CLIENTS_PREFIX, GATEWAY_PREFIX, PLANS_PREFIX
from kvstore.store.member.indexes.key_change import KeyChange

_PREFIXES: Final = (CLIENTS_PREFIX, PLANS_PREFIX)


class PlanIndexSync:
    """Applies catalog changes to the index. A change is indexed before this member responds to the
    client that made it. The caller must start `indexer`."""

    def __init__(
        self, registry: RegistryApi, index: PlanIndex, on_change: Callable[[bytes], None]
    ) -> None:
        """`on_change` is called with each changed key after the index has been updated."""
        self._index = index
        self._on_change = on_change
        self._rejected: dict[bytes, bytes] = {}
        """The values of the keys that the index lists as problems."""
        self.indexer = registry.follow_table("gateway plans", GATEWAY_PREFIX, self._apply)

    def _apply(self, changes: Sequence[KeyChange]) -> None:
        relevant = [each for each in changes if each.key.startswith(_PREFIXES)]
        if not relevant:
            return
        may_release_keys = False
        for key, _, stored in relevant:
            may_release_keys = may_release_keys or self._is_indexed_client(key)
            self._put(key, None if stored is None else stored.value)
        # A client may have been invalid because it shared an API key, and that conflict may now be
        # resolved.
        retried = dict(self._rejected) if may_release_keys else {}
        for key, value in retried.items():
            self._put(key, value)
        for key in (*(each.key for each in relevant), *retried):
            self._on_change(key)

    def _is_indexed_client(self, key: bytes) -> bool:
        return key.removeprefix(CLIENTS_PREFIX).decode(errors="replace") in self._index.clients

    def _put(self, key: bytes, value: bytes | None) -> None:
        self._index.put(key, value)
        self._rejected.pop(key, None)
        if value is not None and key in self._index.problems:
            self._rejected[key] = value
