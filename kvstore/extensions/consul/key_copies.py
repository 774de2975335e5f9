"""The rules by which `snapshot restore-prefix` and `make-mirror` write Consul's data.

Sessions and their locks are never copied, and nothing is written that a session at the destination
holds or depends on. `kvstore.extensions.consul.model.keys` describes the keys.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from kvstore.extensions.consul.catalog.nodes import ALIVE, TTL_PREFIX, ConsulNode, ttl_key
from kvstore.extensions.consul.checks.definitions import CheckDefinition
from kvstore.extensions.consul.checks.states import definitions_of, leased_checks
from kvstore.extensions.consul.model.instance_data import consul_data, node_of
from kvstore.extensions.consul.model.keys import (
    EVENTS,
    IMPORTED,
    NOTES,
    QUERIES,
    ConsulEntry,
    StoredValue,
    assemble_entry,
    note_of,
)
from kvstore.extensions.consul.model.prepared_queries import lookup_name
from kvstore.model.instances import Instance
from kvstore.model.key_copies import (
    Copy,
    Excluded,
    KeyOwner,
    PathOption,
    PendingWrites,
    Row,
    Rule,
)
from kvstore.model.names import NODES_PREFIX, node_of_key
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.statemachine.consul.records import DELAYS, LOCKS, SESSIONS, Session

_IN_USE: Final = "a Consul session depends on it"
_COPIED_TTL: Final = b"%010d"
"""The value of a copied TTL check. A member takes ten digits for an unknown TTL, and therefore
replaces them at the check's first update."""
_SEMAPHORE: Final = 0xE0F69A2BAA414DE0
"""The flags of a semaphore's keys. One of them lists the holders, and no session holds it."""


class ConsulKeyOwner(KeyOwner):
    """Consul's key-value store, sessions, events, prepared queries and catalog."""

    path_option = PathOption(
        "consul-path", "PREFIX", "Restore this Consul KV prefix instead.", "Consul keys with prefix"
    )

    def rows(self) -> Sequence[Row]:
        prefix, session = self.prefix, Excluded("belongs to a Consul session")
        return (
            Row.of(NOTES, Excluded("written with its Consul key", derived=True)),
            Row.of(IMPORTED, Excluded("the state of an import from Consul", derived=True)),
            Row.of(LOCKS, session),
            Row.of(DELAYS, session),
            Row.of(SESSIONS, session),
            Row.of(EVENTS, Excluded("a Consul event would be delivered again")),
            Row.of(QUERIES, Rule(check_query)),
            Row(NODES_PREFIX, Nodes(check_node), Nodes(check_node, _check_moved)),
            Row(
                TTL_PREFIX, Excluded("written with its service or node", derived=True), TtlChecks()
            ),
            Row(
                prefix,
                ConsulKeys(prefix),
                ConsulKeys(prefix, with_locked=True),
                b"",
                (NOTES, LOCKS),
            ),
        )

    def check_instance(self, pending: PendingWrites, instance: Instance, is_live: bool) -> str:
        return check_service(pending, instance) if is_live else ""

    def is_maintained(self, pending: PendingWrites, instance: Instance) -> bool:
        return (
            not instance.lease
            and "node" in consul_data(instance)
            and _is_updated(pending, ttl_key(node_of(instance), ALIVE))
        )

    def write_with_instance(self, pending: PendingWrites, instance: Instance) -> None:
        _start_ttls(pending, node_of(instance), leased_checks(instance))


class Nodes(Rule):
    """Copies a node, and starts its TTL checks."""

    def write(self, pending: PendingWrites, copy: Copy) -> None:
        super().write(pending, copy)
        if copy.original is not None:
            node = ConsulNode.decode(node_of_key(copy.key), copy.original.value, 0, 0)
            _start_ttls(pending, node.name, (each.definition for each in node.checks))


def _start_ttls(pending: PendingWrites, node: str, checks: Iterable[CheckDefinition]) -> None:
    """Gives a full TTL to the checks that have no lease, which would be critical immediately."""
    for check in checks:
        if check.ttl_s and not pending.get(key := ttl_key(node, check.id)):
            pending.write(key, _COPIED_TTL % check.ttl_s, pending.grant(check.ttl_s))


def _is_updated(pending: PendingWrites, key: bytes) -> bool:
    """Returns whether a TTL check gets its updates at the destination."""
    return (kv := pending.get(key)) is not None and len(kv.value) < len(_COPIED_TTL % 0)


def _check_moved(pending: PendingWrites, copy: Copy) -> str:
    """Skips a node with a TTL check that the source misses because its updates have moved."""
    live, name = pending.get(copy.key), node_of_key(copy.key)
    checks = ConsulNode.decode(name, live.value, 0, 0).checks if live else ()
    keys = (ttl_key(name, each.definition.id) for each in checks if each.definition.ttl_s)
    return (
        "its checks are updated at the destination"
        if any(_is_updated(pending, key) and not copy.source(key) for key in keys)
        else ""
    )


class TtlChecks(Rule):
    """Mirrors a TTL check on its own lease, so that updates of another check do not renew it.

    It is never deleted, because its updates may go to the destination by now. If not, it expires.
    """

    def heartbeat_s(self, original: KeyValue) -> int | None:
        return int(original.value) if original.lease and original.value.isdigit() else 0

    def write(self, pending: PendingWrites, copy: Copy) -> None:
        if copy.original is not None and (ttl_s := self.heartbeat_s(copy.original)):
            pending.released |= {live.lease} if (live := pending.get(copy.key)) else set()
            pending.write(copy.key, _COPIED_TTL % ttl_s, pending.grant(ttl_s))


class ConsulKeys(Rule):
    """Copies a KV entry with its flags. Its lock index never decreases."""

    def __init__(self, prefix: bytes, *, with_locked: bool = False) -> None:
        """With `with_locked`, an entry that is locked at the source is copied without its lock."""
        super().__init__()
        self._prefix = prefix
        self._with_locked = with_locked

    def related(self, key: bytes) -> Sequence[bytes]:
        return key, *(start + key.removeprefix(self._prefix) for start in (NOTES, LOCKS))

    def differs(self, pending: PendingWrites, copy: Copy) -> bool:
        live, original = self._entries(pending, copy)
        return (
            super().differs(pending, copy)
            or live.flags != original.flags
            or live.lock_index < original.lock_index
        )

    def skip_reason(self, pending: PendingWrites, copy: Copy) -> str:
        live, original = self._entries(pending, copy)
        if live.session:
            return "locked by a Consul session"
        if original.session and not self._with_locked:
            return "was locked by a Consul session"
        return "part of a Consul semaphore" if _SEMAPHORE in (live.flags, original.flags) else ""

    def write(self, pending: PendingWrites, copy: Copy) -> None:
        live, original = self._entries(pending, copy)
        note = note_of(original._replace(lock_index=max(live.lock_index, original.lock_index)))
        super().write(pending, copy)
        note_key = self.related(copy.key)[1]
        if note or pending.get(note_key):
            pending.write(note_key, note if note and copy.original else None, copy.lease)

    def _entries(self, pending: PendingWrites, copy: Copy) -> tuple[ConsulEntry, ConsulEntry]:
        """Returns the entry at the destination and at the source. A missing one is empty."""
        original = ConsulEntry(copy.source_key)
        if copy.original and isinstance(copy.source_rule, ConsulKeys):
            original = copy.source_rule._entry(copy.source_key, copy.original, copy.source)
        return self._entry(copy.key, pending.get(copy.key), pending.get), original

    def _entry(
        self, key: bytes, value: KeyValue | None, get: Callable[[bytes], KeyValue | None]
    ) -> ConsulEntry:
        parts = (
            None if kv is None else StoredValue(kv.value, kv.create_revision, kv.mod_revision, 0)
            for kv in (value, *map(get, self.related(key)[1:]))
        )
        return assemble_entry(key, *parts).entry or ConsulEntry(key)


def check_query(pending: PendingWrites, copy: Copy) -> str:
    """Skips a prepared query that belongs to a session, or whose name another query has."""
    if any(kv is not None and kv.lease for kv in (copy.original, pending.get(copy.key))):
        return "belongs to a Consul session"
    names = {lookup_name(kv.value) for kv in pending.scan(QUERIES) if kv.key != copy.key}
    is_taken = copy.original and lookup_name(copy.original.value) in names - {None}
    return "another prepared query has its name" if is_taken else ""


def check_node(pending: PendingWrites, copy: Copy) -> str:
    """Skips a node if replacing or deleting it could invalidate a session."""
    sessions = _sessions_on(pending, node_of_key(copy.key))
    return (
        _IN_USE if any(each.node_created or each.check_ids - {ALIVE} for each in sessions) else ""
    )


def check_service(pending: PendingWrites, instance: Instance) -> str:
    """Like `check_node`, for an instance at the destination."""
    check_ids = {each.id for each in definitions_of(instance)}
    sessions = _sessions_on(pending, node_of(instance)) if check_ids else []
    return _IN_USE if any(each.check_ids & check_ids for each in sessions) else ""


def _sessions_on(pending: PendingWrites, node: str) -> list[Session]:
    return [
        session
        for kv in pending.scan(SESSIONS)
        if (session := Session.read(kv.value)) and session.node == node
    ]
