"""Tests Patroni's PostgreSQL failover with kvstore as its DCS, through the etcd JSON, Consul and
ZooKeeper APIs."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import Client, users
from tests.process.security.test_tls import https
from tests.support.certificates import CertificateAuthority
from tests.support.consul.registries import registries
from tests.support.ports import free_ports
from tests.support.servers import Cluster, make_cluster
from tests.support.third_party import build, install, kill_the_leader
from tests.support.time_limits import until
from tests.support.zookeeper.apps import zookeeper_cluster

pytestmark = [pytest.mark.compat, pytest.mark.slow, pytest.mark.timeout(900)]

LIBRARIES = ("patroni[etcd3,consul,zookeeper]==4.1.5", "psycopg>=3.2")
FILES = {"cacert", "cert", "key"}
Store = dict[str, dict[str, Any]]
"""The section of Patroni's configuration that selects the DCS."""
# PostgreSQL refuses to run as root.
RUN_AS: dict[str, Any] = (
    {} if os.geteuid() else {"user": "nobody", "group": "nogroup", "extra_groups": []}
)


def postgresql_bin_dir() -> Path:
    """Returns the directory of Debian's PostgreSQL binaries, for any version."""
    found = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    if not found:
        install("postgresql")
        found = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    return found[-1].parent


def interpreter() -> str:
    """Returns a Python that the unprivileged user can run; `sys.executable` may be inaccessible."""
    for candidate in (sys.executable, "/usr/bin/python3"):
        try:
            subprocess.run([candidate, "-c", ""], check=True, cwd="/", **RUN_AS)
        except OSError, subprocess.CalledProcessError:
            continue
        return candidate
    pytest.skip("no Python interpreter is accessible to an unprivileged user")


class Member:
    """A PostgreSQL server and the Patroni process that manages it."""

    def __init__(self, name: str, work_dir: Path, store: Store) -> None:
        self.name = name
        self.port, self.api = free_ports(2)
        self.data = work_dir / name
        self.log = work_dir / f"{name}.log"
        self._work_dir = work_dir
        self._bin_dir = postgresql_bin_dir()
        self._process: subprocess.Popen[bytes] | None = None
        accounts = {"superuser": "admin", "replication": "copier"}
        local = "127.0.0.1/32 trust"
        document = {
            "scope": "shop",
            "name": name,
            "restapi": {
                "listen": f"127.0.0.1:{self.api}",
                "connect_address": f"127.0.0.1:{self.api}",
            },
            **store,
            "bootstrap": {
                # The minimum values that Patroni allows.
                "dcs": {"ttl": 20, "loop_wait": 1, "retry_timeout": 5},
                "initdb": [{"encoding": "UTF8"}, {"locale": "C"}, "no-sync"],
            },
            "postgresql": {
                "listen": f"127.0.0.1:{self.port}",
                "connect_address": f"127.0.0.1:{self.port}",
                "data_dir": str(self.data),
                "bin_dir": str(self._bin_dir),
                "pgpass": str(work_dir / f"{name}.pgpass"),
                "authentication": {
                    role: {"username": user, "password": "x"} for role, user in accounts.items()
                },
                "parameters": {"unix_socket_directories": str(work_dir), "fsync": "off"},
                "pg_hba": [f"host all all {local}", f"host replication all {local}"],
                "use_pg_rewind": True,
            },
        }
        self._settings = work_dir / f"{name}.json"  # JSON is valid YAML
        self._settings.write_text(json.dumps(document))

    def start(self) -> None:
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                [interpreter(), "-m", "patroni", str(self._settings)],
                cwd=self._work_dir,
                env={"PATH": os.environ["PATH"], "PYTHONPATH": str(self._work_dir / "libraries")},
                stdout=log,
                stderr=log,
                **RUN_AS,
            )

    def kill(self) -> None:
        """Kills Patroni and PostgreSQL to simulate a host failure."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
        running = self.data / "postmaster.pid"
        if running.exists():
            number = int(running.read_text().split()[0])
            try:
                os.kill(number, signal.SIGKILL)
            except ProcessLookupError:
                return
            until(lambda: not Path(f"/proc/{number}").exists(), "PostgreSQL has exited")

    def roles(self) -> dict[str, tuple[str, str]]:
        """Returns each member's role and state, as this Patroni reads them from the DCS."""
        assert self._process is not None
        assert self._process.poll() is None, self.log.read_text()[-4_000:]
        try:
            with urllib.request.urlopen(
                f"http://127.0.0.1:{self.api}/cluster", timeout=5
            ) as response:
                members = json.load(response)["members"]
        except OSError:
            return {}
        return {member["name"]: (member["role"], member["state"]) for member in members}

    def sql(self, text: str) -> str:
        command = [str(self._bin_dir / "psql"), "-h", "127.0.0.1", "-p", str(self.port)]
        command += ["-U", "admin", "-d", "postgres", "-Atqc", text]
        done = subprocess.run(command, capture_output=True, text=True, timeout=30)
        return done.stdout.strip() if done.returncode == 0 else done.stderr


@contextmanager
def patroni(store: Store) -> Iterator[tuple[Member, Member]]:
    """Runs a two-member Patroni cluster."""
    with ExitStack() as stack:
        work_dir = Path(tempfile.mkdtemp(prefix="patroni-"))
        stack.callback(shutil.rmtree, work_dir)
        # The dependencies differ between versions of Python.
        pip = ["-m", "pip", "--python", interpreter(), "install", "-q", "--target", "libraries"]
        build(work_dir, sys.executable, *pip, "--disable-pip-version-check", *LIBRARIES)
        for access in store.values():
            # copy the files to where the unprivileged user can read them
            for each in FILES & access.keys():
                access[each] = shutil.copy(access[each], str(work_dir))
        first, second = (Member(name, work_dir, store) for name in ("one", "two"))
        if RUN_AS:
            for path in (work_dir, *work_dir.glob("*.*")):
                shutil.chown(path, RUN_AS["user"], RUN_AS["group"])
        for member in (first, second):
            stack.callback(member.kill)
            member.start()
            until(lambda: first.roles().get("one") == ("leader", "running"), "one leads", 60)
        yield first, second


def check_failover(cluster: Cluster, store: Store) -> None:
    with patroni(store) as (first, second):
        both = {"one": ("leader", "running"), "two": ("replica", "streaming")}
        until(lambda: second.roles() == both, "the replica is streaming", timeout_s=60)
        first.sql("CREATE TABLE orders (number int); INSERT INTO orders VALUES (1)")
        count = "SELECT count(*) FROM orders"
        until(lambda: second.sql(count) == "1", "the row is replicated")

        # A kvstore leader failover must not change the PostgreSQL primary.
        kill_the_leader(cluster)
        assert first.sql("INSERT INTO orders VALUES (2) RETURNING number") == "2"
        until(lambda: second.sql(count) == "2", "the second row is replicated")
        assert second.roles() == both

        first.kill()
        until(lambda: second.roles().get("two") == ("leader", "running"), "two is promoted", 60)
        until(lambda: second.sql("INSERT INTO orders VALUES (3) RETURNING number") == "3")
        assert second.sql(count) == "3"
        first.start()
        back = {"one": ("replica", "streaming"), "two": ("leader", "running")}
        until(lambda: second.roles() == back, "the old primary rejoins as a replica", timeout_s=60)
        until(lambda: first.sql(count) == "3", "the old primary has every row")


Setup = tuple[Cluster, Store]


def in_etcd(cluster: Cluster, **access: str) -> Store:
    """Returns the etcd3 settings. `access` adds Patroni options such as `username` or `cacert`."""
    return {"etcd3": {"hosts": [server.endpoint for server in cluster.servers], **access}}


@contextmanager
def plaintext(directory: Path) -> Iterator[Setup]:
    with make_cluster(directory, size=3) as cluster:
        yield cluster, in_etcd(cluster)


@contextmanager
def consul(directory: Path) -> Iterator[Setup]:
    """Configures Patroni with one Consul address and with service registration."""
    with (
        registries(directory) as members,
        members.in_front(members.consul, directory) as address,
    ):
        yield members.cluster, {"consul": {"host": address, "register_service": True}}


@contextmanager
def zookeeper(directory: Path) -> Iterator[Setup]:
    with zookeeper_cluster(directory) as members:
        yield members.cluster, {"zookeeper": {"hosts": members.hosts.split(",")}}


@contextmanager
def secured(directory: Path) -> Iterator[Setup]:
    """Requires a client certificate and a user restricted to Patroni's keys."""
    ca = CertificateAuthority(directory / "ca")
    server, own = ca.issue("server"), ca.issue()
    cluster = make_cluster(directory, size=3)
    for each in cluster.servers:
        each.extra = https(each, ca, server, "--client-cert-auth", "--bcrypt-cost=4")
    url = f"https://{cluster.servers[0].endpoint}"
    cacert, cert, key = map(str, (ca.file, own.cert, own.key))
    files = {"cacert": cacert, "cert": cert, "key": key}
    with cluster:
        with Client(url, ca=cacert, cert=cert, key=key) as client:
            client.call(users.role_add("keeper"))
            client.call(
                users.role_grant_permission(
                    "keeper", "/service/shop/", prefix=True, read=True, write=True
                )
            )
            for name, role in (("root", "root"), ("patroni", "keeper")):
                client.call(users.user_add(name, "word"))
                client.call(users.user_grant_role(name, role))
            client.call(users.auth_enable())
        access = {"protocol": "https", "username": "patroni", "password": "word", **files}
        yield cluster, in_etcd(cluster, **access)


@pytest.mark.parametrize("setup", [plaintext, secured, consul, zookeeper])
def test_patroni_fails_over(
    setup: Callable[[Path], AbstractContextManager[Setup]], tmp_path: Path
) -> None:
    with setup(tmp_path) as (cluster, store):
        check_failover(cluster, store)
