"""ZooKeeper's tree together with the rest of the store. See also tests/golden/znodes/."""

from __future__ import annotations

import random
from contextlib import ExitStack, closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvstore.errors import CORRUPT, PERMISSION_DENIED, USER_EMPTY, EtcdError
from kvstore.pb import rpc_pb2
from kvstore.pb.auth_pb2 import Permission
from kvstore.pb.kv_pb2 import KeyValue
from kvstore.store.backup.bbolt_reader import BoltFile
from kvstore.store.backup.bbolt_writer import BoltWriter
from kvstore.store.backup.exporting import exported_buckets
from kvstore.store.backup.importing import import_file
from kvstore.store.statemachine import (
    AuthMethod,
    CommandError,
    CommandKind,
    Principal,
    StateMachine,
    keys_named,
    run,
)
from kvstore.store.statemachine.auth.changes import AuthChange, change_payload
from kvstore.store.statemachine.reads import key_listing
from kvstore.store.statemachine.reads.folder_cache import FolderCache
from kvstore.store.statemachine.znodes.acls import resolved
from kvstore.store.statemachine.znodes.paths import Keys
from kvstore.store.statemachine.znodes.payloads import (
    close_session_payload,
    open_session_payload,
    write_payload,
    writes_payload,
)
from kvstore.store.statemachine.znodes.reads import TreeView
from kvstore.store.statemachine.znodes.types import (
    OPEN_ACL,
    READ_ACL,
    SUPER,
    Acl,
    Check,
    Code,
    Create,
    Delete,
    EventType,
    Identity,
    Import,
    Operation,
    Reap,
    SetAcl,
    SetData,
    Znode,
)
from kvstore.store.storage.store import Store
from tests.support.memory_store import MemoryStore
from tests.support.sizes import seeds
from tests.unit.store.statemachine.kit import finish
from tests.unit.store.statemachine.stores import open_store
from tests.unit.store.statemachine.znode_kit import PREFIX, TreeBench


def new_bench() -> TreeBench:
    return TreeBench(MemoryStore(StateMachine.TABLES))


def walk(tree: TreeView, path: str = "/") -> dict[str, Znode | None]:
    nodes = {path: tree.get(path)}
    for name in run(tree.children(path)):
        nodes |= walk(tree, f"{path.rstrip('/')}/{name}")
    return nodes


def random_operation(rng: random.Random, paths: list[str]) -> Operation:
    path = rng.choice(paths)
    child, flags = f"{path.rstrip('/')}/{rng.choice('ab')}", rng.randrange(7)
    create = Create(child, rng.randbytes(2), OPEN_ACL, flags, 20 if flags > 4 else -1)
    version = rng.choice((-1, -1, 0))
    delete = Delete(path, version)
    others = SetData(path, None, version), SetAcl(path, OPEN_ACL), Check(path, version), Reap(path)
    return rng.choice((create, create, delete, delete, rng.choice(others)))


def random_payload(rng: random.Random, paths: list[str], time_ms: int) -> bytes:
    session = rng.randint(1, 3)
    if rng.random() < 0.1:
        return open_session_payload(PREFIX, session, 4000, 4, b"")
    if rng.random() < 0.04:
        return close_session_payload(PREFIX, session)
    writes = [
        [random_operation(rng, paths) for _ in range(rng.choice((1, 1, 3)))]
        for _ in range(rng.randint(1, 3))
    ]
    return writes_payload(PREFIX, time_ms, session, (), writes)


@pytest.mark.parametrize("seed", seeds(1, 2))
def test_events_counters_and_indexes_agree_with_the_tree(seed: int) -> None:
    rng, bench = random.Random(seed), new_bench()
    changes = {"/": -1, "/zookeeper": -2, "/zookeeper/config": 0, "/zookeeper/quota": 0}
    for step in range(150):
        bench.apply(random_payload(rng, list(changes), step), CommandKind.ZNODES)
        for kind, path, _ in bench.events():
            if kind == EventType.CREATED:
                changes[path] = 0
            elif kind == EventType.DELETED:
                del changes[path]
            elif kind == EventType.CHILDREN_CHANGED:
                changes[path] += 1
        if step % 15:
            continue
        bench.compact(bench.machine.revision)
        bench.sweep()
        with bench.tree() as tree:
            stats = {path: node.stat for path, node in walk(tree).items() if node}
            assert {path: stat.cversion for path, stat in stats.items()} == changes
            assert run(tree.count_descendants("/")) == len(stats) - 1
            for path, stat in stats.items():
                assert stat.num_children == len(run(tree.children(path)))
            for session in (1, 2, 3):
                owned = [path for path, stat in stats.items() if stat.ephemeral_owner == session]
                assert run(tree.ephemerals(session)) == sorted(owned)
    assert len(changes) > 10


@pytest.mark.parametrize("seed", seeds(1, 2))
def test_results_do_not_depend_on_cached_nodes(seed: int) -> None:
    rng, bench, restarting = random.Random(seed), new_bench(), new_bench()
    paths = ["/", "/a", "/b", "/a/a", "/zookeeper"]
    for step in range(200):
        payload, path = random_payload(rng, paths, step), rng.choice(paths)
        if step % 2:
            acl = rng.choice((OPEN_ACL, OPEN_ACL + READ_ACL, READ_ACL))
            imported = Import(path, b"i", acl, 1, 2, 3, 4, step)
            choices = SetAcl(path, acl), SetData(path, b"s"), imported, Check("/missing")
            payload = write_payload(PREFIX, step, 0, SUPER, rng.choices(choices, k=2))
        restarting.reopen()
        results = [each.apply(payload, CommandKind.ZNODES) for each in (bench, restarting)]
        assert results[0] == results[1]
        assert bench.range(PREFIX, b"\0").kvs == restarting.range(PREFIX, b"\0").kvs


@pytest.mark.parametrize("seed", seeds(1, 2))
def test_members_agree_although_an_etcd_client_changes_the_keys(seed: int) -> None:
    rng, bench, follower = random.Random(seed), new_bench(), new_bench()
    log, paths = [], ["/"]
    for step in range(150):
        pairs = bench.range(PREFIX, b"\0").kvs if step % 4 == 0 else []
        if pairs:
            key, value = rng.choice(pairs).key, bytearray(rng.choice(pairs).value or b"x")
            value[rng.randrange(len(value))] = rng.randrange(256)
            key += rng.choice((b"", b"", b"/\xff", b"/x"))
            put = rpc_pb2.PutRequest(key=key, value=bytes(value), lease=rng.choice((0, 0, 1)))
            revoke = rpc_pb2.LeaseRevokeRequest(ID=rng.randint(1, 3))
            entry = bench.entry(rng.choice((put, put, rpc_pb2.DeleteRangeRequest(key=key), revoke)))
        else:
            entry = bench.entry(random_payload(rng, paths, step), kind=CommandKind.ZNODES)
        log.append(entry)
        bench.last = finish(bench.machine.begin([entry]))
        paths += [event.path for event in bench.events()]
    # The follower applies one batch, builds no responses and has served no reads.
    finish(follower.machine.begin(log, ()), 1)
    with bench.machine.view() as ours, follower.machine.view() as theirs:
        assert run(ours.hash()) == run(theirs.hash())
        assert all(walk(TreeView(ours, PREFIX)).values())
    assert len(paths) > 20


def random_etcd_request(rng: random.Random, bench: TreeBench) -> object:
    """Returns a request that changes the tree's keys, ends a session or compacts."""
    pairs = bench.range(PREFIX, b"\0").kvs or [KeyValue(key=PREFIX)]
    key = rng.choice(pairs).key + rng.choice((b"", b"", b"", b"/\xff", b"x"))
    put = rpc_pb2.PutRequest(key=key, value=rng.choice(pairs).value, lease=rng.choice((0, 0, 1)))
    requests = (
        put,
        rpc_pb2.TxnRequest(success=[{"request_put": put}]),
        rpc_pb2.DeleteRangeRequest(key=key, range_end=rng.choice((b"", key + b"\xff"))),
        rpc_pb2.LeaseRevokeRequest(ID=rng.randint(1, 3)),
        rpc_pb2.CompactionRequest(revision=bench.machine.revision),
    )
    return rng.choice(requests)


@pytest.mark.parametrize("seed", seeds(1, 20))
def test_warm_member_agrees_with_one_that_restarts(seed: int, tmp_path: Path) -> None:
    """The warm member holds and abandons batches, and has pinned views and cached children."""
    rng, cold, paths = random.Random(seed), new_bench(), ["/"]
    with closing(open_store("lmdb", tmp_path / "db")) as store, ExitStack() as stack:
        warm = TreeBench(store)
        stack.callback(warm.machine.settle)
        pinned = []
        for step in range(40):
            if ended := sorted({1, 2, 3}.difference(cold.machine.leases)):
                payload = open_session_payload(PREFIX, ended[0], 4000, 4, b"")
                entry = warm.entry(payload, kind=CommandKind.ZNODES)
            elif rng.random() < 0.2:
                entry = warm.entry(random_etcd_request(rng, cold))
            else:
                entry = warm.entry(random_payload(rng, paths, step), kind=CommandKind.ZNODES)
            if rng.random() < 0.05:
                abandoned = warm.machine.begin([entry])
                assert abandoned.apply(512)
                abandoned.abandon()
            ours = finish(warm.machine.begin([entry], hold=rng.random() < 0.9))
            cold.reopen()
            cold.last = theirs = finish(cold.machine.begin([entry]))
            assert (ours.results, ours.changes) == (theirs.results, theirs.changes)
            with cold.tree() as tree, warm.machine.peek() as view:
                nodes = walk(tree)
                assert list(walk(TreeView(view, PREFIX)).items()) == list(nodes.items())
            paths = [path for path in nodes if not path.startswith("/zookeeper/")]
            if step % 20 == 19:
                pinned.append((stack.enter_context(warm.tree()), nodes))
                warm.sweep()
                cold.sweep()
                assert warm.hash() == cold.hash()
        for tree, nodes in pinned:
            assert walk(tree) == nodes
        assert warm.machine.revision > 10


def test_invalid_names_are_not_listed() -> None:
    bench = new_bench()
    bench.write(Create("/é"), Create("/zz"))
    for name in (b"", b".", b"\xff", b"a\0", b"a/b"):
        bench.put(PREFIX + b"nodes/1/" + name)
        with bench.tree() as tree:
            assert run(tree.children("/")) == ["zookeeper", "zz", "é"]
    bench.reopen()
    with bench.tree() as tree:
        assert run(tree.children("/")) == ["zookeeper", "zz", "é"]


def test_acl_changes_weigh_more_in_a_held_batch(store: Store) -> None:
    bench = TreeBench(store)
    for last, weight in ((Check("/a"), 1), (SetAcl("/a", OPEN_ACL), 65)):
        payload = writes_payload(PREFIX, 0, 1, (), [[SetData("/a", b"")], [last]])
        assert keys_named(bench.entry(payload, kind=CommandKind.ZNODES)) == weight


@pytest.mark.parametrize(
    ("writes", "weight"),
    [
        ([[Check("/a"), SetData("/a", b"")]] * 16, 16),
        ([[Check("/a")]] * 2, 1),
        ([[Create("/a/b"), Delete("/a/b")]] * 2, 4),
        ([[SetData("/long", b"")] * 33], 33),
        ([[SetData("/long", b"")]] * 4, 0),
        ([[Create("/long/b")]] * 4, 0),
        ([[Check(f"/{at}") for at in range(4)]], 0),
        ([[SetData("/a", bytes(30_000))]], 1),
        ([[SetData("/a", bytes(30_000))]] * 2, 0),
        ([[SetAcl("/a", OPEN_ACL)] * 17], 17 * 64),
        ([[Create("/a/b", acl=READ_ACL * 32)]], 1),
        ([[Create("/a/b", acl=READ_ACL * 33)]], 0),
        ([[SetAcl("/a", READ_ACL * 33)], *[[Check("/a")]] * 2], 0),
        ([[Create("/a/b", acl=(Acl(1, "digest", "a" * 30_000 + ":b"),))]], 0),
    ],
)
def test_an_entry_is_held_if_it_reads_few_nodes(writes: list[list[Operation]], weight: int) -> None:
    bench = new_bench()
    bench.write(Create("/a"), Create("/long", acl=(*OPEN_ACL, Acl(1, "digest", "a" * 999 + ":b"))))
    entry = bench.entry(writes_payload(PREFIX, 0, 1, (), writes), kind=CommandKind.ZNODES)
    assert keys_named(entry, is_cached=bench.machine.is_cached) == weight


def test_keys_are_correct_after_their_cache_overflows() -> None:
    keys = Keys(PREFIX)
    first = keys.find("/a/é")
    assert keys.find("/a/é") is first
    assert keys.find("/" + "x" * 10**6).parent == "/"
    assert (keys.find("/b").parent, keys.find("/a/"), keys.parent("/a/")) == ("/", None, "/a")
    again = keys.find("/a/é")
    assert again is not first
    assert (again.node, again.counters) == (keys.node("/a/é"), keys.counters("/a/é"))


def test_nodes_share_the_open_acl() -> None:
    """Its checks are skipped by identity, which the compiled build could lose."""
    assert resolved((Acl(31, "world", "anyone"),), ()) is OPEN_ACL
    bench = new_bench()
    bench.write(Create("/a"))
    with bench.tree() as tree:
        assert tree.read("/a", ()).acl is OPEN_ACL


def test_long_entries_are_sliced(store: Store) -> None:
    bench = TreeBench(store)
    bench.open(1)
    creates = [Create("/e", flags=3)] * 150
    for payload, revisions in (
        (writes_payload(PREFIX, 0, 1, (), [creates, creates]), 2),
        (close_session_payload(PREFIX, 1), 1),
    ):
        entry, final = (
            bench.entry(payload, kind=CommandKind.ZNODES),
            bench.machine.revision + revisions,
        )
        assert keys_named(entry) == 0
        batch, slices = bench.machine.begin([entry]), 1
        while not batch.step():
            slices += 1
        assert slices > 1
        assert bench.machine.revision == final
    assert [pair.key for pair in bench.range(PREFIX, b"\0").kvs] == [PREFIX + b"counters/"]


def test_a_small_entry_cannot_store_unlimited_bytes() -> None:
    bench = new_bench()
    bench.write(Create("/acl", acl=(*OPEN_ACL, Acl(1, "digest", "u:" + "x" * 10**6))))
    bench.write(Create("/data", bytes(10**6)))
    revision = bench.machine.revision
    assert bench.write(*[SetData("/acl", b"")] * 40).code == Code.BAD_ARGUMENTS
    assert bench.machine.revision == revision
    writes = [[Check("/data"), SetAcl("/data", OPEN_ACL)]] * 40
    outcomes = bench.command(writes_payload(PREFIX, 0, 0, (), writes))
    assert [outcome.code for outcome in outcomes] == [Code.OK] * 17
    with bench.tree() as tree:
        node = tree.read("/data", ())
        assert (tree.stat("/data", node).aversion, node.data) == (17, bytes(10**6))


@pytest.mark.patches
def test_a_multi_evaluates_an_acl_once(monkeypatch: pytest.MonkeyPatch) -> None:
    bench = new_bench()
    bench.write(Create("/a", acl=(Acl(1, "ip", "10.0.0.1"),)))
    contains = Mock(return_value=True)
    monkeypatch.setattr("kvstore.store.statemachine.znodes.acls._contains", contains)
    identities = [Identity("ip", "10.0.0.1")]
    outcome = bench.write(*[Check("/a")] * 5, SetData("/a", b""), identities=identities)
    assert [result.code for result in outcome.results] == [Code.OK] * 5 + [Code.NO_AUTH]
    assert contains.call_count == 1


def test_listing_stays_correct_when_keys_change_during_the_first_scan(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(key_listing, "SLICE_RECORDS", 16)
    bench = TreeBench(store)
    bench.write(*[Create("/n", flags=2)] * 40)
    with bench.tree() as old:
        scan = old.children("/")
        next(scan)
        bench.write(Delete("/n0000000000"), Create("/a"))
        before = run(scan)
        assert (before[0], len(before)) == ("n0000000000", 41)
        assert run(old.children("/")) == before
    with bench.tree() as new, pytest.raises(StopIteration) as finished:
        next(new.children("/"))  # A cached listing needs no slices.
    assert finished.value.value == ["a", *before[1:]]


def test_folder_cache_evicts_beyond_its_capacity() -> None:
    bench = new_bench()
    bench.put(b"a/1")
    revision, cache = bench.machine.revision, FolderCache(bench.machine.revision, max_bytes=500)
    full, empty = bench.store.read(), new_bench().store.read()
    assert run(cache.names(full, revision, b"a/", bool)) == [b"\0\0\0\x011"]
    assert run(cache.names(empty, revision, b"a/", bool)) == [b"\0\0\0\x011"]
    assert run(cache.names(full, revision, b"b/", bool)) == []
    assert run(cache.names(empty, revision, b"a/", bool)) == []


def test_tree_and_sessions_survive_a_backup_in_etcds_format(tmp_path: Path) -> None:
    bench, path, store = new_bench(), tmp_path / "backup", MemoryStore(StateMachine.TABLES)
    bench.open(1)
    bench.write(Create("/a"), Delete("/a"), Create("/a"), Create("/a/", flags=3), session=1)
    bench.write(SetAcl("/", READ_ACL))
    bench.compact(3)
    bench.sweep()
    with closing(bench.store.read()) as txn:
        path.write_bytes(b"".join(BoltWriter(exported_buckets(txn)).chunks()))
    with BoltFile(path, path.stat().st_size) as file:
        import_file(file, path, store)
    restored = TreeBench(store)
    with bench.tree() as original, restored.tree() as copy:
        assert walk(copy) == walk(original)
    assert restored.write(Create("/a/", flags=2), session=1).results[0].path == "/a/0000000001"
    restored.close(1)
    assert restored.events()[0][:2] == (EventType.DELETED, "/a/0000000000")


def test_event_has_the_acl_of_its_time() -> None:
    bench = new_bench()
    bench.write(Create("/a", acl=READ_ACL))
    bench.write(Delete("/a"), Create("/b", acl=READ_ACL), Delete("/b"))
    events = bench.events()
    bench.write(Create("/a"), Create("/b"))
    with bench.tree() as tree:
        assert [tree.event_acl(event) for event in events] == [READ_ACL, OPEN_ACL] * 3
    bench.write(SetData("/a", b""), Delete("/a"), Create("/a", acl=READ_ACL), Delete("/a"))
    with bench.tree() as tree:
        acls = [tree.event_acl(event) for event in bench.events() if event.path == "/a"]
    assert acls == [OPEN_ACL, OPEN_ACL, READ_ACL, READ_ACL]


def test_permissions_must_cover_the_whole_prefix() -> None:
    bench = new_bench()

    def change(kind: AuthChange, request: rpc_pb2.AuthRoleAddRequest) -> None:
        payload = change_payload(kind, request.SerializeToString())
        assert bench.apply(payload, CommandKind.AUTH_CHANGE).error is None

    grants = {
        "root": Permission(key=b"x"),
        "writer": Permission(permType=Permission.READWRITE, key=PREFIX, range_end=b"/zk0"),
        "reader": Permission(permType=Permission.READ, key=PREFIX, range_end=b"/zk0"),
        "partial": Permission(permType=Permission.READWRITE, key=PREFIX, range_end=b"/zk/s"),
    }
    for name, grant in grants.items():
        change(
            AuthChange.USER_ADD, rpc_pb2.AuthUserAddRequest(name=name, hashedPassword="JDJiJA==")
        )
        change(AuthChange.ROLE_ADD, rpc_pb2.AuthRoleAddRequest(name=name))
        change(
            AuthChange.ROLE_GRANT_PERMISSION,
            rpc_pb2.AuthRoleGrantPermissionRequest(name=name, perm=grant),
        )
        change(AuthChange.USER_GRANT_ROLE, rpc_pb2.AuthUserGrantRoleRequest(user=name, role=name))
    change(AuthChange.ENABLE, rpc_pb2.AuthEnableRequest())

    def errors(name: str | None, session: int) -> list[EtcdError | None]:
        revision = bench.machine.auth.revision
        bench.principal = Principal(AuthMethod.LOGIN, name, revision) if name else None
        payloads = (
            open_session_payload(PREFIX, session, 4000, 4, b""),
            write_payload(PREFIX, 0, 0, SUPER, [SetData("/", b"")]),
        )
        return [bench.apply(payload, CommandKind.ZNODES).error for payload in payloads]

    assert errors("writer", 1) == [None] * 2
    assert errors("reader", 2) == [None, PERMISSION_DENIED]
    assert errors("partial", 3) == [PERMISSION_DENIED] * 2
    assert errors(None, 4) == [USER_EMPTY] * 2


def test_corruption_alarm_rejects_writes() -> None:
    bench = new_bench()
    bench.apply(rpc_pb2.AlarmRequest(action=1, alarm=rpc_pb2.CORRUPT), CommandKind.ALARM)
    payload = write_payload(PREFIX, 0, 0, (), [Create("/a")])
    assert bench.apply(payload, CommandKind.ZNODES).error == CORRUPT


@pytest.mark.parametrize("operation", [Delete("/a", 2**31), Create("/\ud800"), Check(None)])  # type: ignore[arg-type]
def test_payload_that_members_could_not_apply_is_not_built(operation: Operation) -> None:
    with pytest.raises(CommandError):
        write_payload(PREFIX, 0, 0, (), [operation])
