"""Applies and rollbacks through the Python client."""

from __future__ import annotations

import asyncio
import random
from concurrent.futures import ThreadPoolExecutor

import pytest
from hypothesis import HealthCheck, given

from kvstore.client import AsyncClient, Client, KvError, PreconditionError, config
from tests.props.example_counts import examples
from tests.props.test_config_files import CONFIGURATIONS, FORMATS, round_trip
from tests.support.sizes import nightly

pytestmark = [pytest.mark.integration, pytest.mark.process]

_DATA = "/kvstore/config/data/%2Fold%2F/000000000001"
STORED_VERSION = {
    "/kvstore/config/versions/%2Fold%2F/000000000001": (
        "08011880d6bbd4af342202616c28013203576879380140014801508020"
    ),
    f"{_DATA}/values/000000000000": "78016b3ac2987884d1f00863d211c6ff002561058a",
    f"{_DATA}/undo/000000000000": "78016b3ec2987884d1e00863d281238cc947188d003f1b06a5",
}


def stored(client, prefix):
    """Returns what any etcd client reads."""
    return {kv.key.decode().removeprefix(prefix): kv.value.decode() for kv in client.scan(prefix)}


@examples(15, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(values=CONFIGURATIONS)
def test_applying_an_export_changes_nothing(client, prefix, values):
    client.call(config.apply(prefix, values, prune=True))
    exported = client.call(config.export(prefix))
    assert exported == values
    for file_format in FORMATS:
        result = client.call(config.apply(prefix, round_trip(exported, file_format), prune=True))
        assert (result.changes, result.version) == ((), None)


@pytest.mark.parametrize("count", [2_000, nightly(10_000)])
def test_large_apply_is_one_revision(client, prefix, count):
    generator = random.Random(1)
    values = {f"key/{at}": generator.randbytes(4_000_000 // count) for at in range(count)}
    with client.watch(prefix, prefix=True) as watch:
        version = client.call(config.apply(prefix, values)).version
        events = watch.get(60).events
    assert (version.added, len(events)) == (count, count)
    assert {each.kv.mod_revision for each in events} == {version.revision}
    assert client.call(config.export(prefix)) == values
    assert client.call(config.rollback(prefix)).version.deleted == count
    assert client.call(config.rollback(prefix)).version.added == count
    assert client.call(config.export(prefix)) == values


def test_concurrent_applies_never_mix(cluster, client, prefix):
    """The files differ in few keys, and half of the writers use a narrower prefix. So each relies
    on keys that it need not write, and that no common history protects."""
    files = [
        {f"k{at}": str(int(at == one)) for at in range(4)} | {f"o{one}": ""} for one in range(4)
    ]

    def write(writer):
        generator, revisions = random.Random(writer), {}
        with Client(cluster.servers[writer % 3].endpoint, timeout=60) as own:
            for _ in range(8):
                values = generator.choice(files)
                if writer % 2:
                    operation = config.apply(prefix + "a/", values, prune=True)
                else:
                    operation = config.apply(
                        prefix, {f"a/{n}": v for n, v in values.items()}, prune=True
                    )
                if version := own.call(operation).version:
                    revisions[version.revision] = values
        return revisions

    with ThreadPoolExecutor(4) as pool:
        applied = {at: it for each in pool.map(write, range(4)) for at, it in each.items()}
    assert len(applied) > 8
    for revision, values in applied.items():
        found = client.scan(prefix, revision=revision)
        assert {kv.key.decode().rpartition("/")[2]: kv.value.decode() for kv in found} == values


def test_applies_to_nested_prefixes_see_each_other(cluster, client, prefix):
    """Neither names a key of the other, and each deletes the other's if it comes second."""
    with (
        Client(cluster.servers[0].endpoint, timeout=60) as one,
        Client(cluster.servers[1].endpoint, timeout=60) as other,
        ThreadPoolExecutor(2) as pool,
    ):
        for number in range(5):
            wide = f"{prefix}{number}/"
            operations = (
                config.apply(wide, {"db/a": "1"}, prune=True),
                config.apply(wide + "db/", {"b": "1"}, prune=True),
            )
            list(pool.map(Client.call, (one, other), operations))
            assert list(stored(client, wide)) in (["db/a"], ["db/b"])


def test_rollback_without_a_number_keeps_an_earlier_hotfix(client, prefix):
    client.call(config.apply(prefix, {"pool": "10", "host": "good"}))
    client.put(prefix + "pool", "50")
    client.call(config.apply(prefix, {"pool": "50", "host": "bad"}))
    assert client.call(config.rollback(prefix)).version.message == "Undo version 2"
    assert stored(client, prefix) == {"pool": "50", "host": "good"}


def test_stored_history_opens(client):
    """These are the keys that the first release with a history has stored for one version."""
    for key, value in STORED_VERSION.items():
        client.put(key, bytes.fromhex(value))
    version, changes = client.call(config.show("/old/"))
    assert (version.number, version.author, version.message) == (1, "al", "Why")
    assert changes == (("a", b"0", b"1"), ("b", None, b"\xff"), ("c", b"2", None))


def test_keys_are_deleted_only_on_request_and_never_with_a_lease(client, prefix):
    client.put(prefix + "other", "1")
    client.put(prefix[:-1] + "-sibling", "1")
    with client.lease(60) as lease:
        client.put(prefix + "held", "1", lease=lease.id)
        assert client.call(config.apply(prefix, {"a": "1"})).kept == 1
        assert client.call(config.export(prefix[:-1])) == {"a": b"1", "other": b"1"}
        client.call(config.apply(prefix[:-1], {"a": "1"}, prune=True))
        with pytest.raises(PreconditionError, match="held': the key has a lease"):
            client.call(config.apply(prefix, {"a": "2", "held": "1"}))
        assert stored(client, prefix) == {"a": "1", "held": "1"}
    assert client.get(prefix[:-1] + "-sibling") is not None


@pytest.mark.parametrize("owned", ["/kvstore/secrets/", "/consul/kv/", "/zookeeper/nodes/"])
def test_keys_of_the_product_are_out_of_reach(client, owned):
    client.put(owned + "x", "1")
    try:
        result = client.call(config.diff("/", {}, prune=True))
        assert not [each for each in result.changes if each.name.startswith(owned[1:])]
        for operation in (config.export(owned), config.apply("/", {owned[1:] + "x": "2"})):
            with pytest.raises(KvError, match="belong to kvstore"):
                client.call(operation)
    finally:
        client.delete(owned + "x")


@pytest.mark.parametrize("meanwhile", ["put", "add", "delete", "file", "prune"])
def test_apply_can_require_the_reviewed_diff(client, prefix, meanwhile):
    client.call(config.apply(prefix, {"a": "1", "b": "1"}))
    values = {"a": "2"}
    fingerprint = client.call(config.diff(prefix, values)).fingerprint
    if meanwhile in ("put", "add"):
        client.put(prefix + ("b" if meanwhile == "put" else "c"), "1")
    elif meanwhile == "delete":
        client.delete(prefix + "b")
    elif meanwhile == "file":
        values = {"a": "3"}
    prune = meanwhile == "prune"
    with pytest.raises(PreconditionError, match="review the diff again"):
        client.call(config.apply(prefix, values, prune=prune, if_unchanged=fingerprint))
    assert stored(client, prefix)["a"] == "1"

    fingerprint = client.call(config.diff(prefix, values)).fingerprint
    client.put("/elsewhere", "1")
    with client.lock(prefix + "lock"):
        assert client.call(config.apply(prefix, values, if_unchanged=fingerprint)).version


def test_rollback_after_compaction_restores_only_applied_keys(client, prefix):
    client.put(prefix + "pruned", "0")
    client.call(config.apply(prefix, {"a": "1", "b": "1"}, message="first"))
    client.call(config.apply(prefix, {"a": "2", "b": "1", "c": "2"}, prune=True))
    client.call(config.apply(prefix, {"d": "3"}))
    client.put(prefix + "b", "by hand")
    client.compact(client.put(prefix + "state", "own").header.revision, physical=True)

    assert client.call(config.rollback(prefix, 1, dry_run=True)).version is None
    version = client.call(config.rollback(prefix, 1)).version
    assert stored(client, prefix) == {"a": "1", "b": "1", "pruned": "0", "state": "own"}
    assert (version.number, version.message) == (4, "Roll back to version 1")
    assert (
        client.call(config.history(prefix))[0] == client.call(config.prefixes())[prefix] == version
    )
    assert client.call(config.show(prefix, 2))[1] == (
        ("a", b"1", b"2"),
        ("c", None, b"2"),
        ("pruned", b"0", None),
    )
    client.call(config.rollback(prefix, 0))
    assert stored(client, prefix) == {"pruned": "0", "state": "own"}
    with pytest.raises(KvError, match="has no version 9"):
        client.call(config.rollback(prefix, 9))


def test_old_versions_are_deleted_with_their_data(client, prefix):
    for number in range(103):
        client.call(config.apply(prefix, {"a": str(number + 1)}))
    assert [each.number for each in client.call(config.history(prefix))] == list(range(103, 3, -1))
    data = f"/kvstore/config/data/%2F{prefix[1:-1]}%2F/"
    assert len(stored_keys := list(client.scan(data, keys_only=True))) == 200, stored_keys[0]
    client.call(config.rollback(prefix, 3))
    assert stored(client, prefix) == {"a": "3"}
    assert client.call(config.delete_history(prefix)) == 100
    assert not list(client.scan(data))
    assert prefix not in client.call(config.prefixes())


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({str(at): "" for at in range(20_001)}, "more than 20000 keys"),
        ({str(at): bytes(1_000_000) for at in range(5)}, "more than 4718592 bytes"),
        ({"a": bytes(1_600_000)}, "a' is too large"),
    ],
    ids=["keys", "bytes", "value"],
)
def test_limits_are_named(client, prefix, values, message):
    with pytest.raises(KvError, match=message):
        client.call(config.apply(prefix, values))
    assert stored(client, prefix) == {}


def test_asyncio_client(cluster, prefix):
    async def apply_and_export():
        async with AsyncClient(cluster.endpoints) as client:
            await client.call(config.apply(prefix, {"a": "1"}))
            return await client.call(config.export(prefix))

    assert asyncio.run(apply_and_export()) == {"a": b"1"}
