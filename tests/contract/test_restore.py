"""`snapshot restore-prefix` on the data of other APIs, while their clients are connected."""

from __future__ import annotations

import json
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from kazoo.exceptions import BadVersionError
from kazoo.security import OPEN_ACL_UNSAFE, make_acl

from kvstore.cli import prefix_restore
from kvstore.cli.main import cli
from kvstore.client import gateway
from kvstore.client.call import Effect, Unary, as_is
from kvstore.pb import zookeeper_pb2
from kvstore.store.statemachine.znodes import records
from tests.support.in_process.api_data import ApiMember, Backup, api_member
from tests.support.time_limits import until, within_s
from tests.support.zookeeper.apps import kazoo

pytestmark = [pytest.mark.integration, pytest.mark.process]

NO_ADMIN = [make_acl("world", "anyone", read=True, write=True, create=True, delete=True)]
ALSO_LOCAL = [*OPEN_ACL_UNSAFE, make_acl("ip", "127.0.0.1", read=True)]


@pytest.fixture(scope="module")
def member() -> Iterator[ApiMember]:
    with api_member("--enable-agentless-checks") as started:
        yield started


@pytest.fixture
def backup(member: ApiMember, tmp_path: Path) -> Backup:
    return Backup(member, tmp_path)


def after_comparison(monkeypatch: pytest.MonkeyPatch, action: Callable[[], object]) -> None:
    apply = prefix_restore.apply
    monkeypatch.setattr(prefix_restore, "apply", lambda *args: (action(), apply(*args))[1])


# ---- Consul ----------------------------------------------------------------------------------


def test_consul_keys_get_their_flags_back(member: ApiMember, backup: Backup) -> None:
    for key in ("deleted?flags=7", "reflagged?flags=1", "unflagged", "same?flags=2", "lock"):
        member.consul("PUT", f"kv/flags/{key}", b"saved")
    backup.save()
    member.consul("DELETE", "kv/flags/deleted")
    for key in ("reflagged?flags=9", "unflagged?flags=9", "extra?flags=9"):
        member.consul("PUT", f"kv/flags/{key}", b"saved")
    session = member.session()
    for verb in ("acquire", "release") * 2:
        assert member.consul("PUT", f"kv/flags/lock?{verb}={session}", b"later")
    index = member.consul("GET", "kv/flags/unflagged")[0]["ModifyIndex"]

    with ThreadPoolExecutor() as pool:
        blocked = pool.submit(member.consul, "GET", f"kv/flags/unflagged?index={index}&wait=100s")
        planned = backup.restore("--consul-path=flags/", "--delete-extra", "--dry-run")
        assert backup.restore("--consul-path=flags/", "--delete-extra") == planned
        assert blocked.result()[0]["Flags"] == 0
    assert list(planned.values()) == ["create", "delete", "update", "update", "update"]
    assert member.entry("flags/deleted") == (b"saved", 7, 0, "")
    assert member.entry("flags/reflagged") == (b"saved", 1, 0, "")
    assert member.entry("flags/lock") == (b"saved", 0, 2, "")
    assert not member.etcd.get("/kvstore/consul/notes/flags/extra")
    assert not member.consul("PUT", f"kv/flags/unflagged?cas={index}", b"stale")
    assert backup.restore("--prefix=/consul/kv/flags/", "--delete-extra") == {}


@pytest.mark.patches
def test_consul_locks_are_left_alone(
    member: ApiMember, backup: Backup, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = member.session(), member.session()
    semaphore = f"kv/locks/semaphore?flags={0xE0F69A2BAA414DE0}"
    for key in ("moved", "released"):
        assert member.consul("PUT", f"kv/locks/{key}?acquire={old}", b"old")
    for path in ("kv/locks/late", "kv/locks/free", semaphore):
        member.consul("PUT", path, b"old")
    backup.save()
    for key in ("moved", "released"):
        assert member.consul("PUT", f"kv/locks/{key}?release={old}", b"")
    for key in ("moved", "extra"):
        assert member.consul("PUT", f"kv/locks/{key}?acquire={new}", b"new")
    for path in ("kv/locks/late", "kv/locks/free", semaphore):
        member.consul("PUT", path, b"new")

    late = f"kv/locks/late?acquire={new}"
    after_comparison(monkeypatch, lambda: member.consul("PUT", late, b"new"))
    assert backup.restore("--consul-path=locks/", "--delete-extra", "--with-leased-keys") == {
        "/consul/kv/locks/extra": "skip (locked by a Consul session)",
        "/consul/kv/locks/free": "update",
        "/consul/kv/locks/late": "skip (locked by a Consul session)",
        "/consul/kv/locks/moved": "skip (locked by a Consul session)",
        "/consul/kv/locks/released": "skip (was locked by a Consul session)",
        "/consul/kv/locks/semaphore": "skip (part of a Consul semaphore)",
    }
    assert member.entry("locks/moved") == (b"new", 0, 2, new)
    assert member.entry("locks/late") == (b"new", 0, 1, new)
    assert member.entry("locks/released") == (b"", 0, 1, "")


def test_consul_sessions_survive_a_restore_of_the_catalog(
    member: ApiMember, backup: Backup
) -> None:
    def register(node: str, status: str) -> None:
        checks = [{"CheckID": "up", "Name": "up", "Status": status, "ServiceID": "db"}]
        fields = {"Address": "10.0.0.1", "Service": {"Service": "db"}, "Checks": checks}
        member.consul("PUT", "catalog/register", {"Node": node, **fields})

    query = {"Service": {"Service": "db"}}
    register("recovered", "critical")
    register("removed", "passing")
    ids = [member.consul("POST", "query", {"Name": name, **query})["ID"] for name in "ab"]
    backup.save()
    register("recovered", "passing")
    register("added", "passing")
    member.consul("PUT", "catalog/deregister", {"Node": "removed"})
    for each in ids:
        member.consul("DELETE", f"query/{each}")
    member.consul("POST", "query", {"Name": "a", **query})
    sessions = [member.session(Node=node, Checks=["up"]) for node in ("recovered", "added")]

    report = backup.restore("--prefix=/kvstore/consul/queries/")
    assert report[f"/kvstore/consul/queries/{ids[0]}"].startswith("skip (another prepared query")
    assert sorted(each["Name"] for each in member.consul("GET", "query")) == ["a", "b"]
    report = backup.restore("--prefix=/kvstore/", "--delete-extra", "--with-leased-keys")
    assert list(report.values()).count("skip (a Consul session depends on it)") == 3
    passing = member.consul("GET", "health/service/db?passing&consistent")
    assert sorted(each["Node"]["Node"] for each in passing) == ["added", "recovered", "removed"]
    assert all(member.consul("GET", f"session/info/{each}") for each in sessions)


# ---- ZooKeeper -------------------------------------------------------------------------------


def test_a_deleted_subtree_returns_with_its_metadata(member: ApiMember, backup: Backup) -> None:
    zk = member.zk
    zk.create("/app/config/db", b"0", makepath=True)
    zk.set("/app/config/db", None)
    zk.set_acls("/app/config/db", NO_ADMIN)
    zk.ensure_path("/app/config" + "/deep" * 11)
    for _ in range(3):
        zk.create("/app/config/item-", sequence=True)
    zk.create("/app/config-other")
    acl = [zookeeper_pb2.Acl(perms=31, scheme="world", id="anyone")]
    nodes = [
        zookeeper_pb2.Node(path="/app/config/container", container=True, acl=acl),
        zookeeper_pb2.Node(path="/app/config/ttl", ttl_ms=600_000, mtime_ms=2**41, acl=acl),
    ]
    member.etcd.call(Unary.of(zookeeper_pb2.ImportNodesRequest(nodes=nodes), Effect.WRITE, as_is))
    tree, before = member.tree("/app/config"), zk.exists("/app/config/db")
    cversion = zk.exists("/app/config").cversion
    backup.save()
    zk.delete("/app", recursive=True)
    events: list[tuple[str, str]] = []
    zk.exists("/app/config/db", lambda event: events.append((event.type, event.path)))
    zk.get_children("/", lambda event: events.append((event.type, event.path)))

    planned = backup.restore("--zookeeper-path=/app/config", "--dry-run")
    assert backup.restore("--zookeeper-path=/app/config/") == planned
    assert member.tree("/app") == {"/app": b"", **tree}
    acls, after = zk.get_acls("/app/config/db")
    assert acls == NO_ADMIN
    assert after[2:10] == before[2:10]  # all but the zxids
    assert after.czxid == after.mzxid > before.mzxid
    assert zk.exists("/app/config").cversion >= cversion
    assert zk.create("/app/config/item-", sequence=True) > max(n for n in tree if "item" in n)
    until(lambda: events == [("CHILD", "/"), ("CREATED", "/app/config/db")], "the watches")
    for name, kind in (("container", (records.CONTAINER, 0)), ("ttl", (records.TTL, 600_000))):
        stored = member.etcd.get(f"/zookeeper/nodes/3/app/config/{name}")
        node = records.read_node("/x", records.KeyValue(value=stored.value).SerializeToString())
        assert (node.kind, node.owner) == kind
        assert member.etcd.get(f"/zookeeper/expiring/app/config/{name}")
    assert set(backup.restore("--zookeeper-path=/app/config").values()) == {
        "skip (not in the backup; see --delete-extra)"
    }


def test_versions_advance_and_only_real_changes_fire_watches(
    member: ApiMember, backup: Backup
) -> None:
    zk = member.zk
    for name in ("acl", "data", "rewritten"):
        zk.create(f"/versions/{name}", b"saved", makepath=True)
    backup.save()
    zk.set_acls("/versions/acl", ALSO_LOCAL)
    zk.set("/versions/data", b"later")
    zk.set("/versions/rewritten", b"saved")
    events: list[str] = []
    for name in ("acl", "data", "rewritten"):
        zk.get(f"/versions/{name}", lambda event: events.append(f"{event.type} {event.path}"))
    zk.get_children("/versions", lambda event: events.append(event.type))

    assert len(backup.restore("--prefix=/zookeeper/nodes/2/versions/")) == 2
    data, stat = zk.get("/versions/data")
    assert (data, stat.version) == (b"saved", 2)
    with pytest.raises(BadVersionError):
        zk.set("/versions/data", b"stale", version=0)
    acls, stat = zk.get_acls("/versions/acl")
    assert (acls, stat.version, stat.aversion) == (OPEN_ACL_UNSAFE, 0, 2)
    zk.create("/versions/last")
    until(lambda: events == ["CHANGED /versions/data", "CHILD"], "the watches")


@pytest.mark.patches
def test_zookeeper_locks_are_left_alone(
    member: ApiMember, backup: Backup, monkeypatch: pytest.MonkeyPatch
) -> None:
    zk = member.zk
    zk.create("/jobs/replaced/child", makepath=True)
    zk.create("/jobs/late")
    with zk.Lock("/jobs/released"):
        backup.save()
    for path in ("/jobs/replaced", "/jobs/late"):
        zk.delete(path, recursive=True)
    zk.create("/jobs/replaced", ephemeral=True)
    zk.create("/jobs/extra/child", makepath=True)
    zk.ensure_path("/jobs/idle")
    cversion = zk.exists("/jobs").cversion

    with kazoo(member.zookeeper_address) as other:
        assert other.Lock("/jobs/held").acquire()

        def lock() -> None:
            other.create("/jobs/late", ephemeral=True)
            assert other.Lock("/jobs/idle").acquire()

        after_comparison(monkeypatch, lock)
        report = backup.restore("--zookeeper-path=/jobs", "--delete-extra", "--with-leased-keys")
        assert {key: text for key, text in report.items() if "__lock__" not in key} == {
            "/zookeeper/nodes/3/jobs/extra/child": "delete",
            "/zookeeper/nodes/2/jobs/extra": "delete",
            "/zookeeper/nodes/2/jobs/held": "skip (has children that are kept)",
            "/zookeeper/nodes/2/jobs/idle": "skip (has children that are kept)",
            "/zookeeper/nodes/2/jobs/late": "skip (ephemeral ZooKeeper node)",
            "/zookeeper/nodes/2/jobs/replaced": "skip (ephemeral ZooKeeper node)",
            "/zookeeper/nodes/3/jobs/replaced/child": "skip (its parent is missing or ephemeral)",
        }
        assert len(member.tree("/jobs")) == 8
        assert zk.exists("/jobs").cversion > cversion
        assert zk.Lock("/jobs/released").acquire(blocking=False)
        assert not zk.Lock("/jobs/held").acquire(blocking=False)
    assert zk.Lock("/jobs/held").acquire(timeout=within_s(5))


def test_restore_into_a_busy_queue(member: ApiMember, backup: Backup) -> None:
    zk = member.zk
    saved = [zk.create("/busy/item-", sequence=True, makepath=True) for _ in range(10)]
    backup.save()
    for path in saved:
        zk.delete(path)
    stop = threading.Event()

    def produce() -> list[str]:
        created = []
        while not stop.is_set():
            created.append(zk.create("/busy/item-", sequence=True))
        return created

    with ThreadPoolExecutor() as pool:
        producer = pool.submit(produce)
        try:
            backup.restore("--zookeeper-path=/busy")
        finally:
            stop.set()
    children, stat = zk.get_children("/busy", include_data=True)
    assert sorted(f"/busy/{name}" for name in children) == [*saved, *producer.result()]
    assert stat.numChildren == len(children)
    assert [member.tree(path) for path in saved] == [{path: b""} for path in saved]


# ---- enclosing prefixes and other APIs -------------------------------------------------------


def test_a_prefix_that_encloses_everything(tmp_path: Path) -> None:
    flags = ("--consul-kv-prefix=/c/", "--zookeeper-prefix=/z/", "--max-request-bytes=60000")
    with api_member(*flags, "--bcrypt-cost=4") as member:
        backup, zk = Backup(member, tmp_path), member.zk
        member.consul("PUT", "kv/config?flags=3", b"saved")
        member.consul("PUT", "agent/service/register", {"Name": "web", "Port": 80})
        until(lambda: zk.exists("/services/web"), "the published node")
        zk.create("/config/a", makepath=True)
        zk.set("/", b"saved")
        member.etcd.put("/plain", "saved")
        with kazoo(member.zookeeper_address) as former:
            former.create("/config/owner", ephemeral=True)
            backup.save()
        member.consul("DELETE", "kv/config")
        member.consul("PUT", "agent/service/deregister/web")
        until(lambda: not zk.get_children("/services/web"), "the published node is deleted")
        member.etcd.delete("/plain")
        zk.delete("/config", recursive=True)
        zk.set("/", b"later")
        session = member.session()

        with kazoo(member.zookeeper_address) as latest:
            latest.create("/owner", ephemeral=True)
            report = backup.restore("--prefix=/", "--delete-extra", "--with-leased-keys")
            latest.set("/owner", b"still connected")
        assert "skip (published from the service registry)" in report.values()
        assert member.entry("config") == (b"saved", 3, 0, "")
        assert member.consul("GET", f"session/info/{session}")
        assert member.etcd.get("/plain")
        assert list(member.tree("/config")) == ["/config", "/config/a"]
        assert member.tree("/")["/"] == b"saved"

        # A parent that cannot be written leaves no orphans.
        zk.create("/large", bytes(59_850))
        zk.create("/large/child")
        backup.save()
        zk.delete("/large", recursive=True)
        result = backup.run("restore-prefix", "--zookeeper-path=/large")
        assert (result.exit_code, "cannot restore 1 of the keys" in result.output) == (1, True)
        assert not member.etcd.get("/z/nodes/2/large/child")

        # Only an administrator can read the flags.
        for command in (
            *(f"user add {name}:secret" for name in ("root", "ops")),
            *(f"role add {name}" for name in ("root", "ops")),
            *(f"user grant-role {name} {name}" for name in ("root", "ops")),
            *(f"role grant-permission ops readwrite {each} --prefix" for each in ("/z/", "/c/")),
            "role add zookeeper-keys",
            "role grant-permission zookeeper-keys readwrite /z/ --prefix",
            "user grant-role ops zookeeper-keys",
            "auth enable",
        ):
            result = CliRunner().invoke(cli, [f"--endpoints={member.endpoints}", *command.split()])
            assert result.exit_code == 0, result.output
        for arguments, text in (
            (["--prefix=/z/"], "pass the cluster's --zookeeper-prefix"),
            (["--consul-path=", "--consul-kv-prefix=/c/"], "cannot read '/kvstore/consul/notes/"),
        ):
            assert text in backup.run("restore-prefix", "--user=ops:secret", *arguments).output
        flags = ("--user=ops:secret", "--zookeeper-prefix=/z/", "--zookeeper-path=/config")
        assert backup.restore(*flags) == {}


def test_credentials_and_counters(member: ApiMember, backup: Backup) -> None:
    etcd = member.etcd

    def client_of(plan: str) -> str:
        return json.dumps({"plan": plan, "keys": []})

    saved: dict[str, Any] = {
        "/kvstore/gateway/plans/gold": '{"per_minute": 5}',
        "/kvstore/gateway/clients/alice": client_of("gold"),
        "/kvstore/gateway/clients/orphan": client_of("none"),
        "/kvstore/gateway/usage/2026-01-01/alice": "{}",
        "/kvstore/secrets/db": "ciphertext",
        "/kvstore/identity/authorities": "old",
    }
    for key, value in saved.items():
        etcd.put(key, value)
    backup.save()
    for key in saved:
        etcd.delete(key)
    etcd.put("/kvstore/identity/authorities", "new")

    report = backup.restore("--prefix=/kvstore/")
    assert all(report[key].startswith("skip") for key in saved)
    assert backup.restore("--prefix=/kvstore/secrets/") == {"/kvstore/secrets/db": "create"}
    assert "skip (running" in backup.restore("--prefix=/kvstore/identity/").popitem()[1]
    backup.restore("--prefix=/kvstore/gateway/")
    assert [kv.key.decode() for kv in etcd.get_prefix("/kvstore/gateway/")] == sorted(
        list(saved)[:2]
    )
    etcd.put("/kvstore/gateway/plans/new", '{"per_minute": 5}')
    etcd.call(gateway.create_key("bob", "new"))
    assert backup.restore("--prefix=/kvstore/gateway/plans/", "--delete-extra") == {
        "/kvstore/gateway/plans/new": "skip (an API key uses this plan)"
    }


def test_a_running_instance_is_not_replaced(member: ApiMember, backup: Backup) -> None:
    service = {"Name": "api", "Check": {"TTL": "10m", "Status": "passing"}}
    member.consul("PUT", "agent/service/register", {**service, "Port": 1})
    backup.save()
    member.consul("PUT", "agent/service/register", {**service, "Port": 2})
    report = backup.restore("--prefix=/kvstore/services/default/api/", "--with-leased-keys")
    assert list(report.values()) == ["skip (registered by a running application)"]


@pytest.fixture
def listener() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0), backlog=999) as listening:
        yield listening


def test_a_service_whose_checks_the_cluster_runs(
    member: ApiMember, backup: Backup, listener: socket.socket
) -> None:
    def register(tag: str) -> None:
        service = {"Name": "db", "ID": "checked", "Port": 1, "Tags": [tag], "Check": check}
        member.consul("PUT", "agent/service/register", service)

    def passing() -> list[list[str]]:
        found = member.consul("GET", "health/service/db?passing&consistent")
        return [each["Service"]["Tags"] for each in found if each["Service"]["ID"] == "checked"]

    check = {"TCP": f"127.0.0.1:{listener.getsockname()[1]}", "Interval": "1s"}
    prefix = "--prefix=/kvstore/services/default/db/"
    until(lambda: member.etcd.get_prefix("/kvstore/checkers/").kvs, "the member runs checks")
    register("saved")
    backup.save()
    member.consul("PUT", "agent/service/deregister/checked")
    leases = set(member.etcd.leases().ids)
    assert list(backup.restore(prefix, "--dry-run").values()) == ["create"]
    assert set(member.etcd.leases().ids) <= leases
    assert list(backup.restore(prefix).values()) == ["create"]
    until(lambda: passing() == [["saved"]], "the restored check passes")
    assert backup.restore(prefix) == {}

    register("later")
    assert list(backup.restore(prefix).values()) == ["skip (has a lease; see --with-leased-keys)"]
    assert list(backup.restore(prefix, "--with-leased-keys").values()) == ["update"]
    until(lambda: passing() == [["saved"]], "the former definition is back")
    member.consul("PUT", "agent/service/deregister/checked")


@pytest.mark.parametrize(
    ("flags", "text"),
    [
        (["--prefix=/kvstore/consul/locks/a"], "belongs to a Consul session"),
        (["--prefix=/zookeeper/counters/"], "written with its ZooKeeper node"),
        (["--prefix=/zookeeper/sessions/"], "belongs to a ZooKeeper session"),
        (["--zookeeper-path=config"], "invalid --zookeeper-path 'config'"),
        (["--prefix=a", "--consul-path=a"], "exactly one of"),
        ([], "exactly one of"),
        (["--prefix=/kvstore/consul/notes"], "written with its Consul key"),
        (["--prefix=/zookeeper/counters"], "written with its ZooKeeper node"),
    ],
)
def test_rejected_selections(backup: Backup, flags: list[str], text: str) -> None:
    result = backup.run("restore-prefix", *flags)
    assert (result.exit_code != 0, text in result.output) == (True, True), result.output
