"""Copies Consul's key-value pairs and their flags into the store. Existing keys are never
overwritten."""

from __future__ import annotations

import asyncio
from base64 import b64decode
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from kvstore.agent.importer import limits
from kvstore.agent.importer.http_client import SourceClient
from kvstore.agent.importer.source import SourceError
from kvstore.client.aio import AsyncClient
from kvstore.client.txn import Delete, Put, Version
from kvstore.client.values import KeyValue
from kvstore.extensions.consul.model.keys import (
    NOTES,
    ConsulEntry,
    StoredValue,
    assemble_entry,
    note_of,
)

_NOT_FOUND: Final = 404


class KeyCopyResult(NamedTuple):
    """The result of copying keys."""

    copied: int
    same: int
    different: tuple[str, ...]
    """Keys that were skipped because they exist with a different value or flags."""


async def copy_keys(
    client: AsyncClient, http: SourceClient, prefix: str, *, dry_run: bool = False
) -> KeyCopyResult:
    """Copies all keys under `prefix`, the members' --consul-kv-prefix. Raises SourceError."""
    response = await http.get("/v1/kv/?recurse", accept=(_NOT_FOUND,))
    try:
        entries = list(_entries(response.data or ()))
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise SourceError(f"invalid key list from {http.base_url}: {error!r}") from None
    start = prefix.encode()
    local = {pair.key[len(start) :]: pair async for pair in client.scan(start)}
    notes = {pair.key[len(NOTES) :]: pair async for pair in client.scan(NOTES)}
    slots = asyncio.Semaphore(limits.MAX_CONCURRENCY)

    async def write(entry: ConsulEntry) -> bool:
        """Creates a key. Returns False if it was created concurrently."""
        key, note = start + entry.key, note_of(entry)
        note_operation = Put(NOTES + entry.key, note) if note else Delete(NOTES + entry.key)
        async with slots:
            txn = client.txn().when(Version(key) == 0).then(Put(key, entry.value), note_operation)
            return (await txn.commit()).succeeded

    missing = [entry for entry in entries if entry.key not in local]
    written = [True] * len(missing)
    if not dry_run:
        written = await asyncio.gather(*map(write, missing))
    different = [
        entry
        for entry in entries
        if entry.key in local and not _is_same(entry, local[entry.key], notes.get(entry.key))
    ]
    different += [entry for entry, done in zip(missing, written, strict=True) if not done]
    copied = sum(written)
    names = tuple(entry.key.decode("utf-8", "replace") for entry in different)
    return KeyCopyResult(copied, len(entries) - copied - len(different), names)


def _entries(data: Any) -> Iterator[ConsulEntry]:
    """Parses the entries. Locks are dropped, because the source's sessions do not exist here."""
    for each in data:
        value = b64decode(each["Value"] or "")
        yield ConsulEntry(each["Key"].encode(), value, int(each["Flags"]))


def _is_same(entry: ConsulEntry, value: KeyValue, note: KeyValue | None) -> bool:
    stored = assemble_entry(entry.key, _pair(value), _pair(note) if note else None, None).entry
    return stored is not None and (stored.value, stored.flags) == (entry.value, entry.flags)


def _pair(stored: KeyValue) -> StoredValue:
    return StoredValue(stored.value, stored.create_revision, stored.mod_revision, stored.lease)
