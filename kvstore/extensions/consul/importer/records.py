"""Keeps copies of Consul's keys, prepared queries and nodes equal to their originals.

Each copy is written together with a mark under `IMPORTED`, whose value is the source. A copy
belongs to the import only while both have the same revision. Any other write or deletion therefore
takes it over, also while no import runs. A record that was here first gets a mark alone, so that it
does not come back once it is deleted.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from typing import Final

from kvstore.agent.importer import limits
from kvstore.base.tasks import running
from kvstore.cli.service_output.present import print_notes
from kvstore.client import Delete, KeyValue, ModRevision, Put
from kvstore.client.aio import AsyncClient
from kvstore.errors import REQUEST_TOO_LARGE, Code, EtcdError
from kvstore.extensions.consul.model.keys import IMPORTED, ROOT, ConsulEntry, key_text, note_of


@contextmanager
def if_permitted(consequence: str) -> Iterator[None]:
    """Turns a missing permission into a warning, so that the instances are still copied."""
    try:
        yield
    except EtcdError as error:
        if error.code is not Code.PERMISSION_DENIED:
            raise
        _warn_once(f"{consequence}: grant read and write permission on {key_text(ROOT)}")


_warn_once: Final = cache(print_notes)


@dataclass(frozen=True, slots=True)
class RecordCopies:
    """The copies under one prefix from `origin`, or from any source if that is empty."""

    client: AsyncClient
    origin: str
    prefix: bytes
    notes: bytes = b""
    """The prefix of the notes that hold the records' flags, if they have any."""
    dry_run: bool = False
    restores: bool = False
    """Whether a copy that was deleted here comes back."""
    marks: bool = True
    """Without marks, records are only created."""

    async def read(self, prefix: bytes) -> dict[bytes, KeyValue]:
        """Returns the pairs under a prefix, by the rest of their keys."""
        return {pair.key[len(prefix) :]: pair async for pair in self.client.scan(prefix)}

    async def read_marks(self) -> dict[bytes, KeyValue]:
        """Returns the marks by name."""
        return await self.read(IMPORTED + self.prefix) if self.marks else {}

    def owns(self, mark: KeyValue | None, copy: KeyValue | None) -> bool:
        """Returns whether a record is as the import wrote it."""
        return bool(mark and copy and mark.mod_revision == copy.mod_revision and self._is_own(mark))

    def _is_own(self, mark: KeyValue) -> bool:
        return self.origin in ("", key_text(mark.value))

    async def sync(
        self, originals: Mapping[bytes, ConsulEntry], is_gone: Callable[[bytes], Awaitable[bool]]
    ) -> dict[bytes, str]:
        """Returns the outcome by name. `is_gone` confirms that a missing original is not merely
        hidden. Raises SourceError or EtcdError."""
        marks, local = await self.read_marks(), await self.read(self.prefix)
        notes = await self.read(self.notes) if self.notes else {}
        names, outcomes = iter(sorted(originals.keys() | marks.keys())), {}

        async def sync_one(name: bytes) -> str:
            original, copy, mark = originals.get(name), local.get(name), marks.get(name)
            mark_key, is_copy = IMPORTED + self.prefix + name, self.owns(mark, copy)
            if original is None:
                if not (self._is_own(marks[name]) and await is_gone(name)):
                    return "kept" if is_copy else ""
                if is_copy and await self._write(name, copy, mark, None):
                    return "removed"
                await self._commit({mark_key: mark}, {mark_key: None})
                return ""
            if copy and mark is None and self.marks and not self.restores:
                await self._commit({mark_key: None}, {mark_key: self.origin.encode()})
            note = notes.get(name)
            flags = note.value if note and copy and note.mod_revision == copy.mod_revision else b""
            if copy and (copy.value, flags) == (original.value, note_of(original)):
                return "unchanged"
            is_new = copy is None and (mark is None or self.restores)
            if (is_copy or is_new) and await self._write(name, copy, mark, original):
                return "changed" if copy else "copied"
            return "differs"

        async def work() -> None:
            for name in names:
                try:
                    outcomes[name] = await sync_one(name)
                except EtcdError as error:
                    # One record must not hold up the others.
                    if error != REQUEST_TOO_LARGE and "larger than max" not in error.message:
                        raise
                    outcomes[name] = "rejected"

        with running(*(work() for _ in range(limits.MAX_CONCURRENCY))) as workers:
            await asyncio.gather(*workers)
        return {name: outcome for name, outcome in sorted(outcomes.items()) if outcome}

    async def _write(
        self,
        name: bytes,
        copy: KeyValue | None,
        mark: KeyValue | None,
        original: ConsulEntry | None,
    ) -> bool:
        """Writes or deletes a copy. Returns False if it or its mark has changed."""
        key = self.prefix + name
        expected, values = {key: copy}, {key: original and original.value}
        if self.marks:
            expected[IMPORTED + key] = mark
            values[IMPORTED + key] = original and self.origin.encode()
        if self.notes:
            values[self.notes + name] = (original and note_of(original)) or None
        return await self._commit(expected, values)

    async def _commit(
        self, expected: Mapping[bytes, KeyValue | None], values: Mapping[bytes, bytes | None]
    ) -> bool:
        """Writes the values if the keys are still as expected. None stands for a missing key."""
        compares = [ModRevision(k) == (x.mod_revision if x else 0) for k, x in expected.items()]
        operations = [Delete(k) if value is None else Put(k, value) for k, value in values.items()]
        txn = self.client.txn().when(*compares).then(*operations)
        return self.dry_run or (await txn.commit()).succeeded
