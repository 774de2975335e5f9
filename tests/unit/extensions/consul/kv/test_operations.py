"""Tests the writes and conditions that KV operations produce."""

from __future__ import annotations

from typing import Any

from kvstore.extensions.consul.kv.operations import KvOperation, PendingKeys
from kvstore.extensions.consul.kv.store import transaction
from kvstore.extensions.consul.model.keys import (
    StoredEntry,
    StoredValue,
    assemble_entry,
    lease_of,
    new_id,
)
from kvstore.store.statemachine import run
from kvstore.store.statemachine.consul.records import Session

LEASE = 0x7DC9A20BCB56F602
HOLDER = new_id(LEASE, 5)


def pair(value: bytes, modified: int, lease: int = 0, created: int = 5) -> StoredValue:
    return StoredValue(value, created, modified, lease)


def written(found: dict[bytes, StoredEntry], *operations: KvOperation, **more: Any) -> Any:
    """Returns the transaction's conditions and writes as strings."""
    sessions = {HOLDER: Session(HOLDER, behavior="delete")}
    draft = PendingKeys(found, sessions, lambda _key: False, **more)
    outcome = run(draft.steps(operations))
    assert not outcome.errors, outcome.errors
    request = transaction(draft, b"/", 9)
    if request is None:
        return None
    targets = ("VERSION", "CREATE", "MOD", "VALUE", "LEASE")
    conditions = [f"{targets[each.target]} {each.key.decode()}" for each in request.compare]
    done = [
        f"put {each.request_put.key.decode()}"
        if each.HasField("request_put")
        else f"delete {each.request_delete_range.key.decode()}"
        for each in request.success
    ]
    return conditions, done


def test_session_id_encodes_its_lease() -> None:
    assert HOLDER == "00000000-0000-0005-7dc9-a20bcb56f602"
    assert (lease_of(HOLDER), lease_of("nonsense"), lease_of("")) == (LEASE, 0, 0)


def test_metadata_and_lock_apply_only_to_their_value() -> None:
    note, lock = pair(b'{"Flags":1,"LockIndex":2}', 7), pair(HOLDER.encode(), 6, LEASE)
    entry = assemble_entry(b"a", pair(b"x", 7), note, lock).entry
    assert entry is not None
    assert (entry.flags, entry.lock_index, entry.session) == (1, 2, HOLDER)
    later = assemble_entry(b"a", pair(b"x", 8), note, lock).entry
    assert later is not None
    assert (later.flags, later.lock_index, later.session) == (0, 0, HOLDER)
    recreated = assemble_entry(b"a", pair(b"x", 8, created=8), note, lock).entry
    assert recreated is not None
    assert recreated.session == ""
    for damaged in (b"", b"[]", b'{"Flags":"x","LockIndex":-1}', b"\xff"):
        entry = assemble_entry(b"a", pair(b"x", 7), pair(damaged, 7), None).entry
        assert entry is not None
        assert (entry.flags, entry.lock_index) == (0, 0)


def test_unconditional_write_has_no_read_set() -> None:
    found = {b"a": assemble_entry(b"a", pair(b"x", 7), None, None), b"b": StoredEntry()}
    assert written(found, KvOperation("set", b"a", b"y")) == (["LEASE /a"], ["put /a"])
    assert written(found, KvOperation("set", b"a", b"x")) is None
    assert written(found, KvOperation("delete", b"b")) is None
    # An unchanged key must still be unchanged when the other keys are written.
    both = (KvOperation("set", b"a", b"x"), KvOperation("set", b"b", b"y"))
    assert written(found, *both) == (["MOD /a", "LEASE /b"], ["put /b"])


def test_lock_and_metadata_keys() -> None:
    notes, locks = "/kvstore/consul/notes/a", "/kvstore/consul/locks/a"
    take = KvOperation("lock", b"a", b"x", session=HOLDER)
    assert written({b"a": StoredEntry()}, take) == (
        ["MOD /a", f"MOD {locks}"],
        ["put /a", f"put {notes}", f"put {locks}"],
    )
    lock = pair(HOLDER.encode(), 7, LEASE)
    held = {b"a": assemble_entry(b"a", pair(b"x", 7, LEASE), pair(b'{"LockIndex":1}', 7), lock)}
    assert written(held, take) is None
    plain = written(held, KvOperation("set", b"a", b"x"))
    assert plain == ([f"MOD {locks}", "LEASE /a"], ["put /a", f"delete {notes}"])
    removed = [f"delete {key}" for key in ("/a", notes, locks)]
    assert written(held, KvOperation("delete", b"a"))[1] == removed
    recreated = written(held, KvOperation("delete", b"a"), KvOperation("set", b"a", b"y"))
    assert recreated[1] == [*removed, "put /a"]
    tree = written({}, KvOperation("delete-tree", b"a"), auxiliary_prefixes={notes.encode()})
    assert tree == ([], ["delete /a", f"delete {notes}"])
