"""Tests when the index of plans and clients examines a rejected client again."""

from __future__ import annotations

from hashlib import sha256
from unittest.mock import Mock

from kvstore.extensions.mesh.ext_authz.plan_sync import PlanIndexSync
from kvstore.extensions.mesh.quotas.index import PlanIndex
from kvstore.extensions.mesh.quotas.names import client_key
from kvstore.extensions.mesh.quotas.records import ApiKey, Client, encode_client
from kvstore.store.member.indexes.key_change import KeyChange, StoredKey

SHARED_KEY = ApiKey(sha256(b"shared").digest(), 1)


def sharing_client(name: str) -> KeyChange:
    value = encode_client(Client(name, "basic", (SHARED_KEY,)))
    return KeyChange(client_key(name), 1, StoredKey(value, 1, 1))


def test_rejected_clients_are_retried_only_if_a_key_may_have_been_released() -> None:
    """Loading would otherwise take quadratic time."""
    registry, index, examined = Mock(), PlanIndex(), []
    PlanIndexSync(registry, index, examined.append)
    _, _, apply = registry.follow_table.call_args.args
    changes = [sharing_client(f"client-{number}") for number in range(5)]
    for change in changes:
        apply([change])
    assert examined == [change.key for change in changes]

    apply([KeyChange(changes[0].key, 2, None)])
    assert index.holders[SHARED_KEY.digest].client.name == "client-1"
    assert len(index.problems) == 3
