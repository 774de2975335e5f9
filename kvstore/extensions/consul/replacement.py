"""Writes an instance exactly as given, as a restore needs, instead of merging it with the stored
one as a registration does."""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvstore.model.instances import Instance, Reason, encode
from kvstore.model.limits import HEARTBEAT_STATE_BYTES, VALUE_BYTES_MAX
from kvstore.model.names import instance_key
from kvstore.registry.authorization import PRINCIPAL
from kvstore.registry.catalog import CatalogEntry
from kvstore.store.statemachine import ABSENT, BatchAction, BatchFailure, BatchItem

if TYPE_CHECKING:
    from kvstore.store.node.node import Node

__all__ = ("remove_entry", "replace_entry", "stored_value")


def stored_value(instance: Instance) -> bytes:
    """Encodes an instance that has been stored before. Raises `ValidationError`."""
    return encode(instance, VALUE_BYTES_MAX + HEARTBEAT_STATE_BYTES)


async def replace_entry(node: Node, entry: CatalogEntry | None, instance: Instance) -> bool:
    """Replaces `entry` and its lease in one revision, granting the instance's lease if it has one.
    Returns False if the stored instance is no longer `entry`."""
    put = BatchItem(
        instance_key(instance.name),
        ABSENT if entry is None else entry.revision,
        BatchAction.PUT_NEW_LEASE if instance.lease else BatchAction.PUT_KEEP,
        stored_value(instance),
        instance.lease,
        instance.ttl_s + instance.grace_s,
        instance.reason.line,
    )
    if entry is not None and entry.lease and not instance.lease:
        create = put._replace(expected_mod=ABSENT)
        return await _submit(node, _deletion(entry, instance.reason), create)
    return await _submit(node, put)


async def remove_entry(node: Node, entry: CatalogEntry, reason: Reason) -> bool:
    """Removes an instance. Returns False if it is no longer `entry`."""
    return await _submit(node, _deletion(entry, reason))


def _deletion(entry: CatalogEntry, reason: Reason) -> BatchItem:
    key = instance_key(entry.name)
    return BatchItem(key, entry.revision, BatchAction.DELETE, reason=reason.line)


async def _submit(node: Node, *items: BatchItem) -> bool:
    result = await node.submit_batch(items, principal=PRINCIPAL.get())
    return all(each.failure == BatchFailure.NONE for each in result.outcomes)
