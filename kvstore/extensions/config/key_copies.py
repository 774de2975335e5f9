"""Keeps `snapshot restore-prefix` and `make-mirror` from mixing the histories of two clusters."""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.extensions.config.limits import HISTORY_ROOT
from kvstore.model.key_copies import LOCAL, KeyOwner, Row


class HistoryKeyOwner(KeyOwner):
    """The versions of all prefixes."""

    def rows(self) -> Sequence[Row]:
        return (Row.of(HISTORY_ROOT, LOCAL),)
