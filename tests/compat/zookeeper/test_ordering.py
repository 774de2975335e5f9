"""The order and the recipients of watch events. Each test must also pass on a real ZooKeeper."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from tests.support.ports import free_ports
from tests.support.servers import make_cluster
from tests.support.time_limits import until
from tests.support.zookeeper import frames as zk
from tests.support.zookeeper.raw import RawZooKeeper, four_letters
from tests.support.zookeeper.real import real_zookeeper

pytestmark = [pytest.mark.compat, pytest.mark.process, pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture(scope="module", params=["zookeeper", "kvstore"])
def port(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    directory = tmp_path_factory.mktemp(request.param)
    if request.param == "zookeeper":
        with real_zookeeper(directory) as ensemble:
            yield ensemble.ports[0]
        return
    (port,) = free_ports(1)
    with make_cluster(directory, extra=[f"--listen-zookeeper=127.0.0.1:{port}"]):
        until(lambda: four_letters(port, "isro") == "rw")
        yield port


def exchange(client: RawZooKeeper) -> tuple[list[zk.Reply], zk.Reply]:
    """Returns the next reply, and the events that precede it."""
    events = []
    while (reply := client.receive()).xid == zk.EVENT_XID:
        events.append(reply)
    return events, reply


def test_a_write_is_answered_between_its_event_and_the_next_one(port: int) -> None:
    with ExitStack() as stack:
        writer, *others = (stack.enter_context(RawZooKeeper(port)) for _ in range(4))
        writer.call(zk.create("/order"))
        writer.call(zk.add_persistent_watch("/order"))
        misplaced = 0
        for _ in range(500):
            for client in (others[0], writer, *others[1:]):
                client.socket.sendall(zk.frame(zk.set_data("/order", b"")))
            events, reply = exchange(writer)
            misplaced += events[-1].zxid != reply.stat().mzxid
            for client in others:
                client.receive()
        assert misplaced == 0


def test_each_event_of_a_multi_has_the_acl_of_its_moment(port: int) -> None:
    unreadable = ((zk.ALL - zk.READ, "world", "anyone"),)
    with RawZooKeeper(port) as client:
        client.call(zk.create("/acl", acl=unreadable))
        client.call(zk.add_persistent_watch("/acl"))
        change = [zk.set_data("/acl", b""), zk.delete("/acl")]
        writes = [*change, zk.create("/acl"), *change, zk.create("/acl", acl=unreadable)]
        client.socket.sendall(zk.frame(zk.multi(writes)))
        events, _ = exchange(client)
        assert [each.integer() for each in events] == [zk.CREATED, zk.DATA_CHANGED, zk.DELETED]
