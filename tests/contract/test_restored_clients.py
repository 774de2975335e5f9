"""Clients of every API that are connected while their cluster is restored from an older backup."""

from __future__ import annotations

import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace

import pytest
from kazoo.client import KazooState

from kvstore.client import Client, WatchCompacted
from kvstore.client.registry import Status
from kvstore.store.member.membership.restored import SESSION_DELAY_S
from tests.contract.test_recovery import run
from tests.support.in_process.api_data import api_member
from tests.support.time_limits import until, within_s
from tests.support.zookeeper.apps import kazoo

pytestmark = [
    pytest.mark.integration,
    pytest.mark.process,
    pytest.mark.no_pauses("holders must renew within the delay of sessions"),
]


@pytest.fixture(scope="module")
def restored(tmp_path_factory):
    """Sessions begin before and after the backup, and all acquire their locks after it."""
    backup = tmp_path_factory.mktemp("restore") / "backup.db"
    with api_member() as member, ExitStack() as stack:
        etcd, it = member.etcd, SimpleNamespace(member=member, lost_at={})

        def note_loss(name):
            it.lost_at.setdefault(name, time.monotonic())

        def on_zookeeper_state(state):
            if state == KazooState.LOST:
                note_loss("zk")

        etcd.put("config/db", "saved")
        member.consul("PUT", "kv/config", b"saved")
        member.zk.ensure_path("/job")
        member.zk.create("/owner", ephemeral=True)
        it.sessions = [member.session(TTL="60s"), member.session()]
        assert member.consul("PUT", f"kv/held?acquire={it.sessions[1]}", b"")
        lease = etcd.lease(3600)
        it.registration = stack.enter_context(
            etcd.registry.register("web", port=80, ttl=6, grace=60)
        )
        run(f"--endpoints={member.endpoints}", "snapshot", "save", backup)

        it.registration.set_status(Status.DEGRADED, "changed after the backup")
        it.resolver = stack.enter_context(etcd.registry.resolver("db"))
        run(f"--endpoints={member.endpoints}", "service", "register", "db", "--port=1")
        it.cache = stack.enter_context(etcd.tree_cache("config/"))
        it.watch = stack.enter_context(etcd.watch("config/db"))
        etcd.put("config/db", "lost")
        member.consul("PUT", "kv/config", b"lost")
        it.consul_index = member.consul("GET", "kv/config")[0]["ModifyIndex"]
        it.locks = {"old": etcd.lock("old", lease=lease), "new": etcd.lock("new")}
        it.tokens = {name: lock.acquire().fencing_token for name, lock in it.locks.items()}
        for name, lock in it.locks.items():
            lock.lease.on_lost(partial(note_loss, name))
        assert member.zk.Lock("/job").acquire()
        member.zk.add_listener(on_zookeeper_state)
        until(lambda: it.cache.get("config/db").value == b"lost" and it.resolver.instances())

        member.server.kill()
        shutil.rmtree(member.server.data_dir)
        run("snapshot", "restore", backup, f"--data-dir={member.server.data_dir}")
        it.started_at = time.monotonic()
        member.server.start()
        until(lambda: member.server.log().count("ready to serve client requests") == 2)

        with pytest.raises(AssertionError, match="invalid session"):
            member.consul("PUT", f"kv/held?acquire={it.sessions[1]}", b"")

        # The contenders do not wait for each other.
        pool = stack.enter_context(ThreadPoolExecutor(4))
        it.contenders = {name: pool.submit(take_lock, member, name) for name in it.locks}
        it.contenders["zk"] = pool.submit(take_zookeeper_lock, member)
        it.contenders["consul"] = pool.submit(take_consul_lock, member)
        yield it


def take_lock(member, name):
    with Client(member.endpoints, timeout=within_s(30)) as client, client.lock(name) as lock:
        return time.monotonic(), lock.fencing_token


def take_zookeeper_lock(member):
    with kazoo(member.zookeeper_address) as client:
        assert client.Lock("/job").acquire(blocking=False)
        return time.monotonic(), client.exists("/owner")


def take_consul_lock(member):
    assert member.consul("PUT", f"kv/job?acquire={member.session()}", b"")
    return time.monotonic()


def test_caches_and_watchers_reload(restored):
    until(lambda: restored.cache.get("config/db").value == b"saved", "the cache reloads")
    until(lambda: not restored.resolver.instances(), "the resolver reloads")
    with pytest.raises(WatchCompacted):
        list(restored.watch)


def test_blocking_queries_return_the_restored_state(restored):
    """Their wait would exceed the test's timeout."""
    query = f"index={restored.consul_index}&wait=10m"
    assert restored.member.consul("GET", f"kv/config?{query}")[0]["Value"] == "c2F2ZWQ="
    assert restored.member.consul("GET", f"health/service/db?{query}") == []


def test_owner_registers_again_with_its_current_data(restored):
    def statuses():
        return [each.status for each in restored.member.etcd.registry.get_instances("web")]

    until(lambda: statuses() == [Status.DEGRADED], "the instance is registered again")


def test_consul_sessions_end(restored):
    member = restored.member
    assert [member.consul("PUT", f"session/renew/{it}") for it in restored.sessions] == [None, None]
    assert restored.contenders["consul"].result() > restored.started_at + SESSION_DELAY_S
    until(lambda: not member.entry("held")[3], "the session without a TTL releases its lock")


@pytest.mark.parametrize("name", ["old", "new"])
def test_holder_learns_before_another_client_acquires_its_lock(restored, name):
    acquired_at, token = restored.contenders[name].result()
    assert restored.lost_at[name] < acquired_at
    assert token > restored.tokens[name]


def test_zookeeper_session_expires_before_another_client_acquires_its_lock(restored):
    acquired_at, ephemeral_node = restored.contenders["zk"].result()
    assert restored.lost_at["zk"] < acquired_at
    assert ephemeral_node is None
