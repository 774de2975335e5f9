"""Counts the failed and misplaced requests of kazoo clients while everything around them changes.

Consumers discover `prod/web` through its published nodes, and workers share a lock. Meanwhile,
instances are replaced, sessions end, the leader is killed, and another team claims the service.
"""

from __future__ import annotations

import json
import os
import random
import threading
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from kazoo.exceptions import NoAuthError, NodeExistsError, NoNodeError

from kvstore.client import Client, KvError, users
from kvstore.model.instances import Instance, encode
from kvstore.model.names import instance_key
from tests.support.servers import STABLE_LEADER
from tests.support.third_party import leader_of
from tests.support.time_limits import QUIET, until, within_s
from tests.support.zookeeper.apps import kazoo, zookeeper_cluster
from tests.support.zookeeper.discovery_nodes import curator

pytestmark = [pytest.mark.integration, pytest.mark.process]

DIRECTORY = "/services/web.prod"
OTHER_TEAM = "10.0.0.66"
CLIENTS = 2
PAUSE_S = 0.005 if os.environ.get(QUIET) else 0.02
"""The delay between a client's requests."""


def web(number: int) -> Instance:
    return Instance("prod", "web", f"web-{number}", f"10.0.1.{number}", {"http": 80})


class Traffic:
    """The clients' loops, and the outcomes of their requests."""

    def __init__(self, hosts: str) -> None:
        self.connect = partial(kazoo, hosts)
        self.outcomes: list[str] = []
        self.serving: frozenset[str] = frozenset()
        """The addresses of the instances that have started and not stopped."""
        self.lists: list[list[str]] = [[] for _ in range(CLIENTS)]
        self.stopping = threading.Event()
        self._holder = threading.Lock()
        self._updates = 0

    def consume(self, number: int) -> None:
        with self.connect() as client:
            client.ChildrenWatch(DIRECTORY, partial(self.lists.__setitem__, number))
            while not self.stopping.wait(PAUSE_S):
                serving = self.serving
                address = None
                for name in random.sample(names := self.lists[number], len(names)):
                    with suppress(NoNodeError):
                        data, _ = client.retry(client.get, f"{DIRECTORY}/{name}")
                        address = json.loads(data)["address"]
                        break
                if address in serving | self.serving:
                    self.outcomes.append("served")
                else:
                    self.outcomes.append(f"sent to {address}")

    def work(self, root: Client) -> None:
        """Each session expires while it holds the lock."""
        while not self.stopping.is_set():
            with self.connect() as client:
                lock = client.Lock("/lock")
                for _ in range(5):
                    lock.release()
                    client.retry(lock.acquire)
                    self.outcomes.append(self._update(client))
                    self.stopping.wait(PAUSE_S)
                holder = client.retry(client.exists, f"/lock/{lock.node}").ephemeralOwner
                retried(partial(expire, root, holder))

    def _update(self, client: Any) -> str:
        if self._holder.locked():
            return "second lock holder"
        with self._holder:
            count = int(client.retry(client.get, "/count")[0])
            client.retry(client.set, "/count", b"%d" % (count + 1))
            self._updates += 1
            return "updated" if count + 1 == self._updates else "lost update"

    def intrude(self) -> None:
        with self.connect() as client:
            while not self.stopping.wait(0.05):
                name = random.choice([*self.lists[0], "more"])
                with suppress(NoAuthError):
                    client.retry(client.create, f"{DIRECTORY}/{name}", curator(address=OTHER_TEAM))
                    self.outcomes.append("intrusion")


def retried(change: Callable[[], object]) -> None:
    def succeeds() -> bool:
        with suppress(KvError):
            return bool(change())
        return False

    until(succeeds, "an idempotent change succeeds")


def expire(root: Client, session_id: int) -> bool:
    with suppress(KvError):
        root.lease_revoke(session_id)
    return session_id not in root.leases().ids


def secure(root: Client) -> None:
    """Lets ZooKeeper's clients read every service, and write those of the `default` namespace."""
    grant = partial(users.role_grant_permission, "apps", read=True, prefix=True)
    for change in (
        users.role_add("apps"),
        grant("/zookeeper/", write=True),
        grant("/kvstore/services/default/", write=True),
        grant("/kvstore/services/"),
        users.user_add("apps", None),
        users.user_grant_role("apps", "apps"),
        users.auth_enable(),
    ):
        root.call(change)


@pytest.mark.parametrize("replacements", [2, pytest.param(4, marks=pytest.mark.nightly)])
def test_no_request_fails_or_is_misplaced(tmp_path: Path, replacements: int) -> None:
    with ExitStack() as stack:
        members = stack.enter_context(
            zookeeper_cluster(tmp_path, "--zookeeper-user=apps", *STABLE_LEADER)
        )
        with Client(members.cluster.endpoints) as anonymous:
            anonymous.registry.create_namespace("prod")
            anonymous.call(users.user_add("root", None))
            anonymous.call(users.user_grant_role("root", "root"))
            token = anonymous.call(users.token_create("root", "root"))
            secure(anonymous)
        root = stack.enter_context(Client(members.cluster.endpoints, token=token))
        traffic = Traffic(members.hosts)

        def start(instance: Instance) -> None:
            extra = {"zookeeper": {"name": "web.prod", "id": instance.id}}
            forged = Instance("default", "web-prod", instance.id, OTHER_TEAM, {"http": 80})
            traffic.serving |= {instance.address}
            for each in (forged._replace(extra=extra), instance):
                retried(partial(root.put, instance_key(each.name), encode(each)))

        def is_listed(instance: Instance) -> bool:
            return all(instance.id in names for names in traffic.lists)

        def stop(instance: Instance) -> None:
            retried(partial(root.delete, instance_key(instance.name)))
            until(lambda: all(instance.id not in names for names in traffic.lists))
            traffic.serving -= {instance.address}

        def await_requests() -> None:
            goal = Counter(traffic.outcomes) + Counter(served=20, updated=6)

            def is_reached() -> bool:
                assert not [each.result() for each in loops if each.done()]
                outcomes = Counter(traffic.outcomes)
                assert outcomes.keys() <= {"served", "updated"}, outcomes
                return outcomes >= goal

            until(is_reached)

        start(web(1))
        start(web(2))
        for host in members.hosts.split(","):
            with kazoo(host) as client:
                until(partial(client.exists, f"{DIRECTORY}/web-2"))
                with suppress(NodeExistsError):
                    client.create("/count", b"0")
        pool = stack.enter_context(ThreadPoolExecutor(2 * CLIENTS + 1))
        stack.callback(traffic.stopping.set)
        loops = [pool.submit(traffic.consume, number) for number in range(CLIENTS)]
        loops += [pool.submit(traffic.work, root) for _ in range(CLIENTS)]
        loops.append(pool.submit(traffic.intrude))
        for number in range(3, 3 + replacements):
            await_requests()
            if number == 4:
                (leader := leader_of(members.cluster)).kill()
            start(web(number))
            until(partial(is_listed, web(number)))
            stop(web(number - 2))
            if number == 4:
                leader.start()
        await_requests()
        traffic.stopping.set()
        for each in loops:
            each.result(within_s(30))
    assert Counter(traffic.outcomes).keys() == {"served", "updated"}, Counter(traffic.outcomes)
