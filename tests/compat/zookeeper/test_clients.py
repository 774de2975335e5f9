"""Runs zkCli, kazoo's and Curator's recipes, Kafka and SolrCloud against three members that are
killed in turn, so that the leader changes and every session has to move."""

from __future__ import annotations

import json
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
from kazoo.client import KazooClient, KazooState
from kazoo.exceptions import NoAuthError, NoNodeError
from kazoo.recipe.cache import TreeCache

from tests.support.ports import free_ports
from tests.support.third_party import kill_each, run
from tests.support.time_limits import until, within_s
from tests.support.zookeeper.apps import ZooKeeperCluster, java, kazoo, program, zookeeper_cluster
from tests.support.zookeeper.real import zkcli
from tests.support.zookeeper.security import PASSWORDS, Security

pytestmark = [pytest.mark.compat, pytest.mark.slow, pytest.mark.timeout(1_800)]


@pytest.fixture
def security(request: pytest.FixtureRequest, tmp_path: Path) -> Security | None:
    return Security(tmp_path) if getattr(request, "param", "") == "sasl" else None


with_and_without_sasl = pytest.mark.parametrize("security", ["open", "sasl"], indirect=True)


@pytest.fixture
def members(security: Security | None, tmp_path: Path) -> Iterator[ZooKeeperCluster]:
    flags = [f"--zookeeper-jaas-file={security.jaas}"] if security else []
    with zookeeper_cluster(tmp_path, *flags) as running:
        yield running


@pytest.fixture
def sessions(members: ZooKeeperCluster) -> Iterator[list[KazooClient]]:
    with ExitStack() as stack:
        yield [stack.enter_context(kazoo(members.hosts)) for _ in range(3)]


BEFORE_THE_KILL = (
    ("create /shop one", "Created /shop"),
    ("create -s /shop/order- x", "Created /shop/order-0000000000"),
    ("create -e /shop/till x", "Created /shop/till"),
    ("create -c /box", "Created /box"),
    ("create -t 600000 /offer", "Created /offer"),
    ("create /shop again", "Node already exists: /shop"),
    ("get -w /shop", "one"),
    ("addWatch -m PERSISTENT_RECURSIVE /box", ""),
    ("addauth digest ann:word", ""),
    ("create /private secret auth::cdrwa", "Created /private"),
    ("getAcl /private", "'digest,'ann:"),
)
AFTER_THE_KILL = (
    ("ls /shop", "[order-0000000000, till]"),
    ("getEphemerals /shop", "[/shop/till]"),
    ("getAllChildrenNumber /shop", "2"),
    ("set -v 5 /shop two", "version No is not valid : /shop"),
    ("set -v 0 /shop two", "type:NodeDataChanged path:/shop"),
    ("create /box/item", "type:NodeCreated path:/box/item"),
    ("stat /shop", "cversion = 2\ndataVersion = 1\naclVersion = 0"),
    ("whoami", "digest: ann"),
    ("get /private", "secret"),
    ("sync /", "Sync is OK"),
    ("delete /shop", "Node not empty: /shop"),
    ("deleteall /shop", ""),
    ("get /shop", "Node does not exist: /shop"),
    ("get -s /zookeeper/config", "numChildren = 0"),
)


@with_and_without_sasl
def test_zkcli(members: ZooKeeperCluster, security: Security | None, tmp_path: Path) -> None:
    log = tmp_path / "zkcli.log"
    argv = zkcli(members.hosts)
    argv[1:1] = security.client_options("zoë") if security else []
    with (
        log.open("w") as out,
        subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=out, stderr=out, text=True) as shell,
        ExitStack() as stack,
    ):
        stack.callback(shell.kill)

        def enter(command: str, expected: str) -> None:
            start = len(log.read_text())
            print(command, file=shell.stdin, flush=True)
            until(lambda: expected in log.read_text()[start:], f"{command} prints {expected}")

        def is_connected() -> bool:
            text = log.read_text()
            return text.rfind("state:SyncConnected") > text.rfind("state:Disconnected")

        until(is_connected, "zkCli connects")
        for step in BEFORE_THE_KILL:
            enter(*step)
        kill_each(members.cluster)
        until(is_connected, "zkCli reconnects")
        for step in AFTER_THE_KILL:
            enter(*step)


def test_kazoo_locks(members: ZooKeeperCluster, sessions: list[KazooClient]) -> None:
    states: list[str] = []
    holder, stopping = threading.Lock(), threading.Event()
    acquisitions = [0] * len(sessions)
    sessions[0].create("/count", b"0")

    def contend(number: int) -> None:
        client = sessions[number]
        client.add_listener(states.append)
        lock = client.Lock("/lock")
        while not stopping.is_set():
            client.retry(lock.acquire)
            assert holder.acquire(blocking=False), "the lock has two holders"
            count = int(client.retry(client.get, "/count")[0])
            assert count == sum(acquisitions), "the previous holder's write is missing"
            client.retry(client.set, "/count", b"%d" % (count + 1))
            acquisitions[number] += 1
            time.sleep(0.01)
            holder.release()
            lock.release()

    with ThreadPoolExecutor() as pool, ExitStack() as stack:
        for client in sessions:
            stack.callback(client.stop)  # wakes the waiters if a holder has failed
        workers = [pool.submit(contend, number) for number in range(len(sessions))]

        def await_progress() -> None:
            goal = max(acquisitions) + 10
            until(lambda: min(acquisitions) >= goal or any(each.done() for each in workers))

        await_progress()
        kill_each(members.cluster)
        await_progress()
        stopping.set()
        for worker in workers:
            worker.result(within_s(10))
        assert set(states) == {KazooState.SUSPENDED, KazooState.CONNECTED}


def test_kazoo_recipes(members: ZooKeeperCluster, sessions: list[KazooClient]) -> None:
    """Sets each recipe up before the members are killed, and continues with it afterwards."""
    one, two, three = sessions
    values: list[bytes] = []
    children: list[list[str]] = []
    leaders: list[str] = []
    resign = threading.Event()

    def lead(name: str) -> None:
        leaders.append(name)
        resign.wait()

    one.create("/config", b"1")
    two.sync("/config")  # Its member can lag, and a ChildrenWatch ends if the node is missing.
    two.DataWatch("/config", lambda data, _stat: values.append(data))
    two.ChildrenWatch("/config", children.append)
    cache = TreeCache(three, "/config")
    cache.start()
    for client, name in ((one, "one"), (two, "two")):
        client.Party("/party", name).join()
        assert client.Semaphore("/semaphore", name, max_leases=2).acquire()
    one.LockingQueue("/queue").put_all([b"late"], priority=200)
    one.LockingQueue("/queue").put(b"urgent", priority=1)
    one.Barrier("/barrier").create()
    counter = one.Counter("/counter")
    counter += 5
    assert one.ReadLock("/rw").acquire() and two.ReadLock("/rw").acquire()

    with ThreadPoolExecutor() as pool, ExitStack() as stack:
        stack.callback(resign.set)
        election = pool.submit(one.Election("/election", "one").run, lead, "one")
        until(lambda: leaders == ["one"], "one is elected")
        successor = pool.submit(two.Election("/election", "two").run, lead, "two")
        until(lambda: three.Election("/election").contenders() == ["one", "two"])
        kill_each(members.cluster)
        until(lambda: all(each.connected for each in sessions), "the sessions have moved")
        assert leaders == ["one"]
        resign.set()
        election.result(within_s(10))
        successor.result(within_s(10))
        assert leaders == ["one", "two"]

    transaction = one.transaction()
    transaction.set_data("/config", b"2")
    transaction.create("/config/child", b"3")
    assert transaction.commit()[1] == "/config/child"
    until(lambda: values[-1] == b"2" and children[-1] == ["child"], "the watches fire")
    until(lambda: getattr(cache.get_data("/config/child"), "data", None) == b"3")
    cache.close()
    assert sorted(three.Party("/party")) == ["one", "two"]
    assert not three.Semaphore("/semaphore", max_leases=2).acquire(blocking=False)
    assert not three.WriteLock("/rw").acquire(blocking=False)
    queue = three.LockingQueue("/queue")
    for expected in (b"urgent", b"late"):
        assert queue.get(within_s(5)) == expected and queue.consume()
    counter = three.Counter("/counter")
    counter += 1
    assert counter.value == 6
    assert not three.Barrier("/barrier").wait(0.1)
    one.Barrier("/barrier").remove()
    assert three.Barrier("/barrier").wait(within_s(5))

    one.stop()
    two.stop()
    assert three.Semaphore("/semaphore", max_leases=2).acquire(timeout=within_s(5))
    assert three.WriteLock("/rw").acquire(timeout=within_s(5))
    assert list(three.Party("/party")) == []


def test_curator_recipes(members: ZooKeeperCluster) -> None:
    output = run(java("curator", "UseRecipes"), members.cluster, members.hosts, 900, kill_each)
    assert output.endswith("curator: all passed\n"), output


@with_and_without_sasl
def test_kafka(members: ZooKeeperCluster, security: Security | None, tmp_path: Path) -> None:
    """Two brokers keep their metadata in a chroot, and replace a killed controller."""
    addresses = [f"127.0.0.1:{port}" for port in free_ports(2)]
    options = security.client_options("bob") if security else []

    def broker(number: int) -> list[str]:
        settings = {
            "broker.id": number,
            "listeners": f"PLAINTEXT://{addresses[number]}",
            "zookeeper.connect": f"{members.hosts}/kafka",
            "zookeeper.set.acl": "true" if security else "false",
            "log.dirs": tmp_path / f"broker-{number}",
            "log.cleaner.enable": "false",
            "offsets.topic.num.partitions": 1,
            "offsets.topic.replication.factor": 2,
            "group.initial.rebalance.delay.ms": 0,
        }
        path = tmp_path / f"broker-{number}.properties"
        path.write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
        return [*java("kafka", "kafka.Kafka", *options), str(path)]

    def write_and_read(topic: str, value: str, expected: list[str]) -> None:
        arguments = [",".join(addresses), topic, value, str(len(expected))]
        done = subprocess.run(
            [*java("kafka", "UseKafka"), *arguments], capture_output=True, text=True, timeout=300
        )
        assert done.stdout.split() == expected, done.stderr[-4_000:]

    reader = ("ann", PASSWORDS["ann"]) if security else None
    with kazoo(members.hosts, reader) as zookeeper, ExitStack() as stack:

        def read(path: str) -> dict[str, object]:
            try:
                return dict(json.loads(zookeeper.retry(zookeeper.get, f"/kafka{path}")[0]))
            except NoNodeError:
                return {}

        def start(number: int) -> subprocess.Popen[str]:
            running = stack.enter_context(program(broker(number), tmp_path / f"kafka-{number}.log"))
            ready = f"[KafkaServer id={number}] started"
            until(lambda: ready in running.output(), "the broker starts", 60)
            return running.process

        controller, _ = start(0), start(1)
        write_and_read("orders", "a", ["a"] * 4)
        elected = read("/controller")
        assert elected["brokerid"] == 0
        if security:
            acl, _ = zookeeper.get_acls("/kafka/brokers/topics/orders")
            assert acl == [(31, ("sasl", "bob")), (1, ("world", "anyone"))]
            with pytest.raises(NoAuthError):
                zookeeper.delete("/kafka/brokers/ids/0")

        kill_each(members.cluster)
        write_and_read("refunds", "b", ["b"] * 4)
        assert read("/controller") == elected

        controller.kill()
        until(lambda: read("/controller").get("brokerid") == 1, "broker 1 is the controller", 30)
        write_and_read("orders", "c", ["a"] * 4 + ["c"] * 4)
        start(0)
        states = [f"/brokers/topics/orders/partitions/{number}/state" for number in range(4)]
        until(lambda: all(read(path)["isr"] == [1, 0] for path in states), "broker 0 is in sync")


def test_solr_cloud(members: ZooKeeperCluster, tmp_path: Path) -> None:
    command = [*java("solr", "UseSolr", "-Xmx512m"), str(tmp_path)]
    output = run(command, members.cluster, members.hosts, 900, kill_each)
    assert "solr: all passed\n" in output, output
