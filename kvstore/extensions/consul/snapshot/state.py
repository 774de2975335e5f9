"""Defines which stored data belongs in a Consul snapshot, reads it, and validates saved records."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from contextlib import suppress
from typing import Final, NamedTuple

from kvstore.api.context import ExtensionContext
from kvstore.extensions.consul import limits
from kvstore.extensions.consul.catalog.nodes import ConsulNode
from kvstore.extensions.consul.checks.definitions import CheckDefinition
from kvstore.extensions.consul.checks.states import definitions_of
from kvstore.extensions.consul.model.instance_data import AGENT_MANAGED, consul_data
from kvstore.extensions.consul.model.keys import (
    NOTES,
    QUERIES,
    StoredValue,
    assemble_entry,
    key_text,
    stored_value,
)
from kvstore.extensions.consul.model.prepared_queries import stored_query
from kvstore.extensions.consul.snapshot.archive import KEY, NODE, QUERY, SERVICE, Record
from kvstore.extensions.consul.storage import read_pages
from kvstore.frontends.http.time_slicing import time_sliced
from kvstore.model.fields import DEFAULT_NAMESPACE
from kvstore.model.instances import Instance, decode, encode_stored
from kvstore.model.names import (
    NODES_PREFIX,
    SERVICES_PREFIX,
    ValidationError,
    node_key,
    node_of_key,
    split_key,
)
from kvstore.registry.health.secrets import decrypt_checks
from kvstore.store.statemachine.consul.records import LOCKS

PREFIXES: Final = {
    QUERY: QUERIES,
    NODE: NODES_PREFIX,
    SERVICE: SERVICES_PREFIX + DEFAULT_NAMESPACE.encode() + b"/",
}
"""The key prefix of each kind of record, except for Consul keys, whose prefix is configurable."""
_IMPORT_MARK: Final = "imported_from"
"""The extra field of the copies that `kvstore service import` manages."""


class StoredRecord(NamedTuple):
    """A record in the store."""

    record: Record
    ephemeral: bool = False
    """Whether it is a key or query that is deleted with a session or lease."""
    locked: bool = False


class StateReader:
    """Reads Consul's data at one revision, in pages."""

    def __init__(self, context: ExtensionContext, kv_prefix: bytes, revision: int) -> None:
        self._store = context.store
        self._access = context.access
        self._kv_prefix = kv_prefix
        self._revision = revision

    async def records(self) -> AsyncIterator[StoredRecord]:
        """Yields all valid records. Raises COMPACTED if the revision is compacted meanwhile."""
        notes = {name: value async for name, value in self._values(NOTES)}
        locks = {name: value async for name, value in self._values(LOCKS)}
        async for name, value in self._values(self._kv_prefix):
            entry = assemble_entry(name, value, notes.get(name), locks.get(name)).entry
            assert entry is not None
            record = Record(KEY, name, entry.value, entry.flags, entry.lock_index)
            yield StoredRecord(record, bool(value.lease), bool(entry.session))
        for kind, prefix in PREFIXES.items():
            async for name, value in self._values(prefix):
                record = Record(kind, name, value.value)
                ephemeral = kind == QUERY and bool(value.lease)
                if ephemeral or _is_valid(record):
                    yield StoredRecord(self._decrypted(record), ephemeral)

    def _decrypted(self, record: Record) -> Record:
        """Decrypts the secrets of a service's checks, because another cluster lacks the key."""
        if record.kind == SERVICE and (key := self._access.state.check_key):
            with suppress(ValidationError):
                stored = instance_in(record)
                if (instance := decrypt_checks(stored, key)) is not stored:
                    return record._replace(value=encode_stored(instance))
        return record

    async def _values(self, prefix: bytes) -> AsyncIterator[tuple[bytes, StoredValue]]:
        async for _, kvs in read_pages(self._store, prefix, revision=self._revision):
            async for kv in time_sliced(kvs):
                yield kv.key[len(prefix) :], stored_value(kv)


def is_consul_registration(instance: Instance | None) -> bool:
    """Returns whether an instance was registered through this cluster's Consul API."""
    if instance is None or _IMPORT_MARK in instance.extra:
        return False
    data = consul_data(instance)
    return "node" in data and not data.get(AGENT_MANAGED)


def is_consul_copy(instance: Instance) -> bool:
    """Returns whether `service import` has copied an instance from Consul."""
    return _IMPORT_MARK in instance.extra and "node" in consul_data(instance)


def instance_in(record: Record) -> Instance:
    """Parses a service record. Raises `ValidationError`."""
    return decode(record.value, split_key(PREFIXES[SERVICE] + record.name))


def node_in(record: Record) -> ConsulNode:
    """Parses a node record."""
    return ConsulNode.decode(node_of_key(NODES_PREFIX + record.name), record.value, 0, 0)


def validate(record: Record) -> None:
    """Raises `ValidationError` unless a snapshot may contain the record."""
    try:
        if record.kind == SERVICE:
            instance = instance_in(record)
            if not is_consul_registration(instance):
                raise ValidationError("it was not registered through the Consul API")
            _check_ttls(definitions_of(instance))
        if record.kind == NODE:
            node = node_in(record)
            node.encode()
            _check_ttls(each.definition for each in node.checks)
            if not node.name or node_key(node.name) != NODES_PREFIX + record.name:
                raise ValidationError("its name is not percent-encoded")
        if record.kind == QUERY:
            query = stored_query(record.value)
            if query is None or query["ID"] != key_text(record.name) or query["Session"]:
                raise ValidationError("it is malformed or belongs to a session")
    except ValidationError as error:
        what = f"{record.kind.decode()} {key_text(record.name[:200])!r}"
        raise ValidationError(f"the snapshot's {what} is invalid: {error}") from None


def _check_ttls(definitions: Iterable[CheckDefinition]) -> None:
    for each in definitions:
        if not 0 <= each.ttl_s <= limits.PERMANENT_LEASE_TTL_S:
            raise ValidationError(f"the TTL of check {each.id!r:.100} is out of range")


def _is_valid(record: Record) -> bool:
    with suppress(ValidationError):
        validate(record)
        return True
    return False
