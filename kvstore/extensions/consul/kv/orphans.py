"""Deletes the notes of values that an etcd client has deleted (see `model.keys`)."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from kvstore.extensions.consul.model.keys import NOTES, ROOT
from kvstore.store.statemachine.auth.principal import MEMBER
from kvstore.store.statemachine.command import BatchAction, BatchItem
from kvstore.store.statemachine.jobs import Job
from kvstore.store.statemachine.reads.view import StateView

if TYPE_CHECKING:
    from kvstore.api.store import StoreApi

_PAGE_KEYS: Final = 100


async def delete_orphaned_notes(store: StoreApi, kv_prefix: bytes) -> None:
    """Deletes each note once the value that it was written with has been compacted."""
    last: bytes | None = b""
    while last is not None:
        find = partial(_find_orphans, kv_prefix, last)
        deletions, last = await store.read_async(find, linearizable=False)
        if deletions:
            await store.write_batch(deletions, MEMBER)


def _find_orphans(
    kv_prefix: bytes, after: bytes, view: StateView
) -> Job[tuple[list[BatchItem], bytes | None]]:
    keys, deletions = (yield from view.keys(NOTES, _PAGE_KEYS, after)), []
    for key in keys:
        name, note = key.removeprefix(NOTES), view.last_version(key, view.revision, None)
        if note is not None and view.previous(kv_prefix + name, view.revision) is None:
            # The value may be under another prefix, if this member's flag differs.
            written = [change.key for change in view.changes(note.main, note.main + 1)]
            if not any(each.endswith(name) and not each.startswith(ROOT) for each in written):
                deletions.append(BatchItem(key, note.main, BatchAction.DELETE))
            yield
    return deletions, keys[-1] if keys else None
