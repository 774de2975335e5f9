"""Replaces an ensemble that requires SASL, with the commands of migrate-from-zookeeper.md."""

from __future__ import annotations

import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import pairwise
from pathlib import Path

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import KazooException, NoAuthError
from kazoo.security import CREATOR_ALL_ACL, make_acl

from tests.support.builds import ROOT, environment
from tests.support.time_limits import until
from tests.support.traffic import settled_hashes
from tests.support.zookeeper.apps import java, kazoo, program, zookeeper_cluster
from tests.support.zookeeper.real import SMALL_JVM, real_zookeeper
from tests.support.zookeeper.security import PASSWORDS, Security

pytestmark = [pytest.mark.compat, pytest.mark.slow, pytest.mark.timeout(900)]

USERS = {"curator": "bob", "kazoo": "ann"}


def documented_commands(ensemble: str, jaas: Path) -> list[list[str]]:
    page = (ROOT / "docs/how-to/migrate-from-zookeeper.md").read_text().replace("\\\n", "")
    section = page.partition("## Replace an ensemble")[2].partition("\n## ")[0]
    section = section.replace("zk1:2181,zk2:2181,zk3:2181", ensemble)
    section = section.replace("/etc/zookeeper/jaas.conf", str(jaas))
    return [shlex.split(line) for line in re.findall(r"(?m)^ +kvstore (.*)", section)]


@contextmanager
def logged_in(hosts: str, user: str) -> Iterator[KazooClient]:
    with kazoo(hosts, (user, PASSWORDS[user]), default_acl=CREATOR_ALL_ACL) as client:
        yield client


class Applications:
    """TakeOrders.java and its equivalent for kazoo, with the lines that each has printed."""

    def __init__(self, security: Security) -> None:
        self.lines: dict[str, list[str]] = {name: [] for name in USERS}
        self._java = java("curator", "TakeOrders", *security.client_options(USERS["curator"]))
        self._stop = security.directory / "stop"

    def _take_orders(self, hosts: str, lines: list[str]) -> None:
        with logged_in(hosts, USERS["kazoo"]) as client:
            while not self._stop.exists():
                try:
                    with client.Lock("/kazoo/lock"):
                        path, stat = client.create(
                            "/kazoo/order-", sequence=True, include_data=True
                        )
                        lines.append(f"ok {path} {stat.czxid} {stat.ctime}")
                except KazooException as error:
                    lines.append(f"failed {error!r}")
                time.sleep(0.02)

    @contextmanager
    def running(self, hosts: str) -> Iterator[None]:
        self._stop.unlink(missing_ok=True)
        command, log = [*self._java, hosts, str(self._stop)], self._stop.with_name("curator.log")
        lines: list[str] = []
        with ThreadPoolExecutor() as pool, program(command, log) as curator:
            worker = pool.submit(self._take_orders, hosts, lines)
            try:
                until(lambda: min(curator.output().count("ok /"), len(lines)) > 100, timeout_s=60)
                yield
            finally:
                self._stop.touch()
                worker.result()
            assert curator.process.wait(60) == 0
        self.lines["kazoo"] += lines
        self.lines["curator"] += re.findall("(?m)^(?:ok|failed) .*", log.read_text())


def test_clients_change_only_their_address(tmp_path: Path) -> None:
    security = Security(tmp_path / "security", require_sasl=True)
    applications = Applications(security)
    with ExitStack() as stack:
        options = [*SMALL_JVM, *security.server_options()]
        settings = {"authProvider.1": "org.apache.zookeeper.server.auth.SASLAuthenticationProvider"}
        old = stack.enter_context(
            real_zookeeper(tmp_path, 3, settings=settings, jvm_options=options)
        )
        serve, preview, copy = documented_commands(old.hosts, security.jaas)
        flags = [word for word in serve if word.startswith("--") and "--listen" not in word]
        new = stack.enter_context(zookeeper_cluster(tmp_path, *flags))

        def run(words: list[str]) -> None:
            command = [sys.executable, "-m", "kvstore.cli.main", *words]
            env = environment(KVSTORE_SOURCE_USER=f"admin:{PASSWORDS['admin']}")
            subprocess.run([*command, f"--endpoints={new.cluster.endpoints}"], check=True, env=env)

        reader = stack.enter_context(logged_in(old.hosts, "ann"))
        with applications.running(old.hosts):
            run(preview)
        run(copy)
        with applications.running(new.hosts):
            # A client that is not restarted presents ZooKeeper's last zxid, and gets a new session.
            reader.sync("/")
            reader.set_hosts(new.hosts)
            # Otherwise kazoo may reach the next old server, and give up if that dies during SASL.
            for process in old.processes:
                process.send_signal(signal.SIGSTOP)
            for process in old.processes:
                process.kill()
                process.wait()
            assert reader.retry(reader.get_children, "/kazoo")
        with pytest.raises(NoAuthError):
            reader.get_children("/curator")

        admin = stack.enter_context(logged_in(new.hosts, "admin"))
        for name, lines in applications.lines.items():
            failed = [line for line in lines if line.startswith("failed")]
            orders = [line.split()[1:] for line in lines if line.startswith("ok")]
            paths = [path for path, _, _ in orders]
            zxids, times = ([int(order[at]) for order in orders] for at in (1, 2))
            gap_ms = max(after - before for before, after in pairwise(times))
            print(f"{name}: {len(failed)} of {len(lines)} orders failed; stopped for {gap_ms} ms")
            assert not failed
            assert zxids == sorted(set(zxids)) and zxids[0] >> 32
            stored = sorted({*admin.get_children(f"/{name}")} - {"lock"})
            assert [f"/{name}/{child}" for child in stored] == paths
            for path in (paths[0], paths[-1]):
                assert admin.get_acls(path)[0] == [make_acl("sasl", USERS[name], all=True)]
        assert len(set(settled_hashes(new.cluster))) == 1
