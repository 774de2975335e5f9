"""Expands the command abbreviations that etcdctl accepts, such as `mem l` for `member list`.

A prefix is compared with etcdctl's commands only, so our additional commands never make it
ambiguous.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

_SHARED: Final = (
    "alarm auth check compaction completion defrag del elect endpoint get help lease lock "
    "make-mirror member move-leader put role snapshot txn user version watch"
)
_ETCDCTL: Final[Mapping[str, tuple[str, ...]]] = {
    "": (f"{_SHARED} migrate", f"{_SHARED} downgrade options"),
    "alarm": ("disarm list",),
    "auth": ("disable enable status",),
    "check": ("datascale perf",),
    "endpoint": ("hashkv health status",),
    "lease": ("grant keep-alive list revoke timetolive",),
    "member": ("add list promote remove update",),
    "role": ("add delete get grant-permission list revoke-permission",),
    "snapshot": ("restore save status", "save"),
    "user": ("add delete get grant-role list passwd revoke-role",),
}
"""etcdctl's commands by parent command. Where 3.4 and 3.7 differ, each has its own list."""


def expand(parent: str, word: str) -> str:
    """Returns the etcdctl command that `word` abbreviates, or `word` itself if there is none."""
    for names in _ETCDCTL.get(parent, ()):
        matches = [name for name in names.split() if name.startswith(word)]
        if word and len(matches) == 1:
            return matches[0]
    return word
