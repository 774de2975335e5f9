"""`make-mirror` between two clusters that both have Consul and ZooKeeper clients."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import pytest
from kazoo.security import OPEN_ACL_UNSAFE, make_acl

from kvstore.extensions.consul.catalog.nodes import ttl_key
from tests.support.builds import ROOT
from tests.support.in_process.api_data import COMMAND, ApiMember, api_member, mirroring
from tests.support.time_limits import until, within_s
from tests.support.zookeeper.apps import kazoo

pytestmark = [pytest.mark.integration, pytest.mark.process]


@pytest.fixture(scope="module")
def source() -> Iterator[ApiMember]:
    with api_member() as member:
        yield member


@pytest.fixture(scope="module")
def target() -> Iterator[ApiMember]:
    with api_member() as member:
        yield member


def test_zookeeper_trees(source: ApiMember, target: ApiMember, tmp_path: Path) -> None:
    here, there = source.zk, target.zk
    acl = [*OPEN_ACL_UNSAFE, make_acl("ip", "127.0.0.1", read=True)]
    here.ensure_path("/app" + "/deep" * 11)
    here.create("/app/config", b"first", acl=acl)
    for _ in range(3):
        here.create("/app/large-", bytes(700_000), sequence=True)
    here.create("/shared/leader", b"source", ephemeral=True, makepath=True)
    here.ensure_path("/shared/lock")
    there.create("/shared/leader", b"target", ephemeral=True, makepath=True)
    held = there.Lock("/shared/lock")
    for _ in range(5):
        held.release()
        held.acquire()

    with mirroring(source, target, tmp_path / "log") as caught_up:
        tree = source.tree("/app")
        assert target.tree("/app") == tree
        assert there.get_acls("/app/config")[0] == acl
        events: list[str] = []
        there.get("/app/config", lambda event: events.append(event.type))
        with here.transaction() as multi:
            multi.create("/app/broker", b"a")
            multi.set_data("/app/broker", b"b")
            multi.create("/app/brief")
            multi.delete("/app/brief")
            multi.delete("/app/config")
            multi.create("/app/config", b"second")
            for number in range(150):
                multi.create(f"/app/broker/{number}")
        here.set("/app/broker", b"b")
        here.ensure_path("/tickets")
        with kazoo(source.zookeeper_address) as brief:
            tickets = [brief.create("/tickets/", ephemeral=True, sequence=True) for _ in range(3)]
            caught_up()
            assert there.get_children("/tickets") == []
        here.delete("/shared", recursive=True)
        caught_up()

        tree |= {"/app/config": b"second", "/app/broker": b"b"}
        assert target.tree("/app") == tree | {f"/app/broker/{number}": b"" for number in range(150)}
        assert there.exists("/app/broker").version == here.exists("/app/broker").version == 2
        until(lambda: events == ["DELETED"], "the watch")
        assert there.create("/tickets/", sequence=True) > tickets[-1]
        assert target.tree("/shared")["/shared/leader"] == b"target"
        assert not there.Lock("/shared/lock").acquire(blocking=False)
        assert there.create("/shared/lock/", sequence=True) > "/shared/lock/0000000005"
        assert len(target.etcd.get_prefix("/zookeeper/sessions/").kvs) == 1

        # A parent that the destination lacks, such as an emptied container, is copied again.
        there.delete("/app/deep", recursive=True)
        here.create("/app/deep/deep/new")
        caught_up()
        assert len(target.tree("/app/deep")) == 3
        source.etcd.delete_prefix("/zookeeper/nodes/")
        caught_up()
        assert not there.exists("/app")
    report = (tmp_path / "log").read_text()
    assert report.count("similar keys: ephemeral ZooKeeper node") == 1
    assert "'/zookeeper/nodes/2/shared/lock' and similar keys: has children" in report


@pytest.mark.parametrize(
    ("prefix", "renamed", "folder"),
    [("", "", "{}"), ("/consul/kv/{}/", "/consul/kv/{}-copy/", "{}-copy")],
)
def test_consul_keys(
    source: ApiMember, target: ApiMember, tmp_path: Path, prefix: str, renamed: str, folder: str
) -> None:
    name = uuid4().hex
    prefix, renamed, folder = (each.format(name) for each in (prefix, renamed, folder))
    ours, theirs = source.session(), target.session()
    for number in range(70):
        source.consul("PUT", f"kv/{name}/{number}?flags={number}", b"initial")
    assert source.consul("PUT", f"kv/{name}/leader?acquire={ours}", b"source")
    assert target.consul("PUT", f"kv/{folder}/leader?acquire={theirs}", b"target")

    with mirroring(source, target, tmp_path / "log", prefix, renamed) as caught_up:
        assert [each["Flags"] for each in target.consul("GET", f"kv/{folder}/6?recurse")] == [
            6,
            *range(60, 70),
        ]
        source.consul("PUT", f"kv/{name}/1", b"unflagged")
        source.consul("PUT", f"kv/{name}/2?flags=99", b"initial")
        assert source.consul("PUT", f"kv/{name}/job?acquire={ours}&flags=5", b"source")
        caught_up()
        assert target.entry(f"{folder}/1") == (b"unflagged", 0, 0, "")
        assert target.entry(f"{folder}/2") == (b"initial", 99, 0, "")
        assert target.entry(f"{folder}/job") == (b"source", 5, 1, "")
        assert not target.consul("GET", f"session/info/{ours}")
        assert target.consul("PUT", f"kv/{folder}/job?acquire={theirs}", b"target")
        source.consul("DELETE", f"kv/{name}/?recurse")
        source.consul("PUT", f"session/destroy/{ours}")
        caught_up()
        keys = set(target.consul("GET", f"kv/{folder}/?keys")) - {f"{folder}/~marker"}
        assert keys == {f"{folder}/job", f"{folder}/leader"}
        assert target.entry(f"{folder}/leader") == (b"target", 0, 1, theirs)
        assert target.entry(f"{folder}/job") == (b"target", 0, 2, theirs)
        assert not target.etcd.get(f"/kvstore/consul/notes/{folder}/2")


def test_registrations_and_cluster_state(
    source: ApiMember, target: ApiMember, tmp_path: Path
) -> None:
    def register(member: ApiMember, id_: str, port: int) -> None:
        check = {"TTL": "10m", "Status": "passing"}
        service = {"Name": "web", "ID": id_, "Port": port, "Check": check}
        member.consul("PUT", "agent/service/register", service)

    def ports() -> list[int]:
        passing = target.consul("GET", "health/service/web?passing&consistent")
        return sorted(each["Service"]["Port"] for each in passing)

    own = ("/kvstore/backups/lineage", "/kvstore/identity/authorities")
    for key in own:
        source.etcd.put(key, "source")
        target.etcd.put(key, "target")
    register(source, "moved", 1)
    register(source, "stays", 2)
    with mirroring(source, target, tmp_path / "log") as caught_up:
        assert ports() == [1, 2]
        register(target, "moved", 3)
        source.consul("PUT", "agent/service/deregister/moved")
        caught_up()
        assert ports() == [2, 3]
    assert [target.etcd.get(key).value for key in own] == [b"target", b"target"]


def test_instances_outlast_a_restart_of_the_mirror_and_a_lost_lease(
    source: ApiMember, target: ApiMember, tmp_path: Path
) -> None:
    def register(member: ApiMember, id_: str, tag: str) -> None:
        check = {"TTL": "15s", "Status": "passing"}
        service = {"Name": "api", "ID": id_, "Port": 1, "Tags": [tag], "Check": check}
        member.consul("PUT", "agent/service/register", service)

    def tags() -> list[str]:
        found = target.consul("GET", "health/service/api?consistent")
        return sorted(each["Service"]["Tags"][0] for each in found)

    prefix = "/kvstore/services/default/api/"
    for id_ in ("copy", "moved"):
        register(source, id_, "first")
    with mirroring(source, target, tmp_path / "log"):
        register(target, "moved", "own")
    for id_ in ("copy", "moved"):
        register(source, id_, "second")
    with mirroring(source, target, tmp_path / "log"):
        assert tags() == ["own", "second"]
        (copy,) = (kv for kv in target.etcd.get_prefix(prefix) if b'"second"' in kv.value)
        target.etcd.lease_revoke(copy.lease)

        def is_copied_again() -> bool:
            source.consul("PUT", "agent/check/pass/service:copy")
            return tags() == ["own", "second"]

        until(is_copied_again, "the instance is copied again")


def register_agent(member: ApiMember, node: str, **fields: object) -> None:
    body = {"Node": node, "Address": "10.0.0.1", "AgentTTL": "10m", **fields}
    member.consul("PUT", "catalog/register", body)


def expire_agent(member: ApiMember, node: str) -> None:
    member.etcd.lease_revoke(member.etcd.get(ttl_key(node, "serfHealth")).lease)
    until(lambda: not is_up(member, node), "the agent has failed")


def is_up(member: ApiMember, service: str) -> bool:
    """Asks the registry too, which has its own copy of the node's health."""
    (instance,) = member.etcd.get_prefix(f"/kvstore/services/default/{service}/")
    found = member.consul("GET", f"health/service/{service}?passing&consistent")
    return bool(found) and b"critical" not in instance.value


def test_an_agent_that_has_moved_does_not_fail_with_its_original(
    source: ApiMember, target: ApiMember, tmp_path: Path
) -> None:
    nodes = "moved-host", "dead-host"
    for node in nodes:
        register_agent(source, node, Service={"Service": node})
    with mirroring(source, target, tmp_path / "log") as caught_up:
        register_agent(target, "moved-host")
        for node in nodes:
            expire_agent(source, node)
        caught_up()
        assert [is_up(target, node) for node in nodes] == [True, False]
        register_agent(source, "dead-host")
        until(lambda: is_up(target, "dead-host"), "the agent has recovered")
        expire_agent(target, "moved-host")


def test_a_mirror_that_resumes_takes_over_its_copies(
    source: ApiMember, target: ApiMember, tmp_path: Path
) -> None:
    lease = source.etcd.lease_grant(600).id
    source.etcd.put("resumed/copied", "", lease=lease)
    for node in ("late-host", "kept-host"):
        register_agent(source, node, Service={"Service": node})
    with mirroring(source, target, tmp_path / "log"):
        keys = b"resumed/copied", ttl_key("kept-host", "serfHealth")
        abandoned = [target.etcd.get(key).lease for key in keys]
    expire_agent(target, "late-host")
    revision = source.etcd.put("resumed/skipped", "", lease=lease).header.revision
    with mirroring(source, target, tmp_path / "log", revision=revision + 1):
        assert not {target.etcd.get(key).lease for key in keys} & {0, *abandoned}
        assert abandoned[1] not in target.etcd.leases().ids
        assert is_up(target, "late-host")
        assert not target.etcd.get("resumed/skipped")


def test_one_level_of_a_tree(source: ApiMember, target: ApiMember, tmp_path: Path) -> None:
    item = source.zk.create("/level/queue/", sequence=True, makepath=True)
    with mirroring(source, target, tmp_path / "log", "/zookeeper/nodes/3/level/queue/"):
        assert list(target.tree("/level"))[:3] == ["/level", "/level/queue", item]
        assert target.zk.create("/level/queue/", sequence=True) > item


def test_a_tree_under_an_unowned_prefix_is_a_plain_copy(
    source: ApiMember, target: ApiMember, tmp_path: Path
) -> None:
    def values(member: ApiMember, prefix: str) -> list[bytes]:
        return [kv.value for kv in member.etcd.get_prefix(prefix)]

    with mirroring(source, target, tmp_path / "log", "/zookeeper/", "archive/") as caught_up:
        with source.zk.transaction() as multi:
            multi.create("/archived", ephemeral=True)
            multi.set_data("/archived", b"twice")
        caught_up()
        assert values(target, "archive/") == values(source, "/zookeeper/")


def test_a_prefix_that_is_never_mirrored_is_rejected(source: ApiMember, target: ApiMember) -> None:
    command = [*COMMAND, f"--endpoints={source.endpoints}", "make-mirror", target.endpoints]
    command += ["--prefix=a/", "--dest-prefix=/kvstore/consul/locks/"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=within_s(15))
    assert (done.returncode, "belongs to a Consul session" in done.stderr) == (1, True)
