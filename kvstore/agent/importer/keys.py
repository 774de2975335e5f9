"""Copies Consul's key-value pairs and their flags into the store. Existing keys are never
overwritten."""

from __future__ import annotations

import asyncio
from base64 import b64decode
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from kvstore.agent.importer import limits
from kvstore.agent.importer.http_client import Asking
from kvstore.agent.importer.source import SourceError
from kvstore.client.aio import AsyncClient
from kvstore.client.txn import Delete, Put, Version
from kvstore.client.values import KeyValue
from kvstore.model.consul_keys import NOTES, Entry, Pair, found_of, note_of

__all__ = ("Copied", "copy_keys")

_NOT_FOUND: Final = 404


class Copied(NamedTuple):
    """The result of copying keys."""

    copied: int
    same: int
    different: tuple[str, ...]
    """Keys that were skipped because they exist with a different value or flags."""


async def copy_keys(
    client: AsyncClient, asking: Asking, prefix: str, *, dry_run: bool = False
) -> Copied:
    """Copies all keys under `prefix`, the members' --consul-kv-prefix. Raises SourceError."""
    answer = await asking.get("/v1/kv/?recurse", accept=(_NOT_FOUND,))
    try:
        wanted = list(_entries(answer.told or ()))
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise SourceError(f"invalid key list from {asking.place}: {error!r}") from None
    start = prefix.encode()
    here = {pair.key[len(start) :]: pair async for pair in client.scan(start)}
    notes = {pair.key[len(NOTES) :]: pair async for pair in client.scan(NOTES)}
    slots = asyncio.Semaphore(limits.AT_ONCE)

    async def write(entry: Entry) -> bool:
        """Creates a key. Returns False if it was created concurrently."""
        key, note = start + entry.key, note_of(entry)
        beside = Put(NOTES + entry.key, note) if note else Delete(NOTES + entry.key)
        async with slots:
            txn = client.txn().when(Version(key) == 0).then(Put(key, entry.value), beside)
            return (await txn.commit()).succeeded

    missing = [entry for entry in wanted if entry.key not in here]
    written = [True] * len(missing)
    if not dry_run:
        written = await asyncio.gather(*map(write, missing))
    different = [
        entry
        for entry in wanted
        if entry.key in here and not _is_same(entry, here[entry.key], notes.get(entry.key))
    ]
    different += [entry for entry, done in zip(missing, written, strict=True) if not done]
    copied = sum(written)
    names = tuple(entry.key.decode("utf-8", "replace") for entry in different)
    return Copied(copied, len(wanted) - copied - len(different), names)


def _entries(told: Any) -> Iterator[Entry]:
    """Parses the entries. Locks are dropped, because the source's sessions do not exist here."""
    for each in told:
        value = b64decode(each["Value"] or "")
        yield Entry(each["Key"].encode(), value, int(each["Flags"]))


def _is_same(wanted: Entry, value: KeyValue, note: KeyValue | None) -> bool:
    found = found_of(wanted.key, _pair(value), _pair(note) if note else None, None).entry
    return found is not None and (found.value, found.flags) == (wanted.value, wanted.flags)


def _pair(stored: KeyValue) -> Pair:
    return Pair(stored.value, stored.create_revision, stored.mod_revision, stored.lease)
