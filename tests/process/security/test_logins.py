"""Authenticated clients on a real cluster keep working across token and password changes."""

from __future__ import annotations

import asyncio
import http.client
import signal
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import grpc
import pytest

from kvstore.client import (
    AsyncClient,
    Client,
    LoginError,
    PermissionDeniedError,
    operations,
    users,
)
from kvstore.client.registry import RegistryWatch
from kvstore.client.registry.values import Status
from tests.support.event_loops import in_real_time
from tests.support.servers import Cluster, make_cluster
from tests.support.time_limits import until, within_s

TTL_S = 10
"""A password change can take seconds on a busy host."""
pytestmark = [pytest.mark.integration, pytest.mark.process, pytest.mark.timeout(120)]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster with several users, most of which have full access to all keys."""
    flags = ("--bcrypt-cost=4", "--auth-token-ttl=1", "--host-whitelist=127.0.0.1")
    with make_cluster(tmp_path_factory.mktemp("logins"), extra=flags) as cluster:
        with Client(cluster.endpoints) as client:
            client.call(users.role_add("all"))
            client.call(users.role_grant_permission("all", "", prefix=True, read=True, write=True))
            for name, role in (
                ("root", "root"),
                ("al", "all"),
                ("bo", "all"),
                ("cy", ""),
                ("di", "all"),
            ):
                client.call(users.user_add(name, "first"))
                if role:
                    client.call(users.user_grant_role(name, role))
            client.call(users.auth_enable())
        yield cluster


@pytest.fixture
def root(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster.endpoints, user="root", password="first") as client:
        yield client


def statuses(watch: RegistryWatch) -> list[Status]:
    """Returns the instance statuses in the next update."""
    update = watch.get(0.1)
    if update is None:
        return []
    instances = (*update.snapshot, *(each.instance for each in update.events if each.instance))
    return [each.reported for each in instances]


def check_renewed(root: Client, lease_id: int) -> None:
    """Asserts that a lease of TTL_S exists and is still being renewed."""

    def left_s() -> int:
        times = root.call(operations.lease_time_to_live(lease_id))
        assert times.ttl_s > 0, "the lease is lost"
        return times.ttl_s

    until(lambda: left_s() < TTL_S - 1, "time passes")
    until(lambda: left_s() >= TTL_S - 1, "the lease is renewed")


def test_blocking_client_survives_a_password_change_and_a_restart(
    cluster: Cluster, root: Client, tmp_path: Path
) -> None:
    secret = tmp_path / "password"
    secret.write_text("first\n")
    with Client(cluster.endpoints, user="al", password=secret) as client:
        lease = client.lease(TTL_S)
        held = client.lock("one", ttl=TTL_S).acquire()
        registration = client.registry.register("web", port=80, address="127.0.0.1", ttl=TTL_S)
        with client.watch("k") as watch, client.registry.watch("web") as seen:
            assert seen.get(within_s(5)) is not None
            root.call(users.user_passwd("al", "second"))
            with pytest.raises(LoginError, match="authentication failed"):
                client.get("k")
            secret.write_text("second\n")
            client.put("k", "1")
            response = watch.get(within_s(5))
            assert response is not None
            assert response.events[0].kv.value == b"1"

            cluster.servers[0].stop()
            cluster.servers[0].start()
            client.put("k", "2")
            response = watch.get(within_s(10))
            assert response is not None
            assert response.events[0].kv.value == b"2"
            check_renewed(root, lease.id)
            assert not lease.lost
            assert held.held
            until(lambda: registration.last_error is None, "the registration succeeds again")
            registration.set_status(Status.DEGRADED)
            until(lambda: Status.DEGRADED in statuses(seen), "the watch reports the status")
        registration.close()
        held.release()
        lease.revoke()


@in_real_time("the member is a process")
async def test_async_client_survives_a_password_change(cluster: Cluster, root: Client) -> None:
    async with AsyncClient(cluster.endpoints, user="bo", password="first") as client:
        lease = await client.lease(TTL_S)
        async with client.watch("k") as watch:
            root.call(users.user_passwd("bo", "second"))
            with pytest.raises(LoginError):
                await asyncio.gather(*(client.get("k") for _ in range(9)))
            client.set_login(user="bo", password="second")
            await asyncio.gather(*(client.put("k", "1") for _ in range(9)))
            assert await watch.get(within_s(5)) is not None
            await asyncio.to_thread(check_renewed, root, lease.id)
        await lease.revoke()


def test_agent_survives_a_password_change(cluster: Cluster, root: Client, tmp_path: Path) -> None:
    secret, config = tmp_path / "password", tmp_path / "services.yaml"
    secret.write_text("first\n")
    config.write_text(
        f"user: di\npassword_file: {secret}\n"
        "services: [{service: db, port: 80, address: 127.0.0.1, id: one, ttl: 2s, drain: 0s}]\n"
    )
    command = (sys.executable, "-m", "kvstore.cli.main", f"--endpoints={cluster.endpoints}")
    with (tmp_path / "log").open("wb") as log:
        agent = subprocess.Popen([*command, "agent", "run", "--config", config], stderr=log)
    try:
        find = partial(root.registry.get_instances, "db")
        until(lambda: find().instances, "the instance is registered")
        root.call(users.user_passwd("di", "second"))
        until(lambda: b"authentication failed" in log_of(tmp_path), "the agent is rejected")
        secret.write_text("second\n")
        until(lambda: b"is available again" in log_of(tmp_path), "the agent is authenticated again")
        agent.terminate()
        assert agent.wait(within_s(10)) == 0
        assert not find().instances
    finally:
        agent.kill()
        agent.wait()


def log_of(directory: Path) -> bytes:
    return (directory / "log").read_bytes()


def test_long_lived_token_acts_as_its_user_until_revoked(cluster: Cluster, root: Client) -> None:
    secret = root.call(users.token_create("probe", "cy"))
    assert root.call(users.token_list()) == (("probe", "cy"),)
    with Client(cluster.endpoints, token=secret) as client:
        with pytest.raises(PermissionDeniedError) as denied:
            client.get("k")
        assert "user 'cy' lacks read permission on the key k" in str(denied.value)
        assert client.call(users.user_get("cy")) == ()
        root.call(users.token_revoke("probe"))
        with pytest.raises(Exception, match="invalid auth token"):
            client.call(users.user_get("cy"))


def test_health_endpoints_require_an_allowed_host_but_no_user(cluster: Cluster) -> None:
    server = cluster.servers[0]
    connection = http.client.HTTPConnection("127.0.0.1", server.client_port, timeout=30)
    for path in ("/health", "/livez", "/readyz", "/metrics", "/version"):
        for host, status in (("127.0.0.1", 200), ("evil.example", 421)):
            connection.request("GET", path, headers={"Host": host})
            response = connection.getresponse()
            response.read()
            assert response.status == status, (path, host)
    connection.close()
    # Browsers cannot send gRPC, so gRPC clients may use any host name.
    named = (("grpc.default_authority", "evil.example"),)
    with grpc.insecure_channel(server.endpoint, options=named) as channel:
        channel.unary_unary("/etcdserverpb.Auth/AuthStatus")(b"", timeout=30)


@pytest.mark.parametrize(
    ("words", "code", "said"),
    [
        ("--user=al:wrong get k", 2, "authentication failed, invalid user ID or password"),
        ("get k", 1, "user name is empty"),
        ("--user=root:first user list -w table", 4, "table not supported as output format"),
    ],
)
def test_rejected_commands_use_etcdctl_exit_codes(
    cluster: Cluster, words: str, code: int, said: str
) -> None:
    command = [sys.executable, "-m", "kvstore.cli.main", f"--endpoints={cluster.endpoints}"]
    done = subprocess.run([*command, *words.split()], capture_output=True, timeout=60, check=False)
    assert (done.returncode, done.stdout) == (code, b"")
    assert said in done.stderr.decode()


@pytest.mark.fresh
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux allows rewriting the command line")
def test_passwords_are_hidden_from_the_process_list(cluster: Cluster) -> None:
    command = [sys.executable, "-m", "kvstore.cli.main", f"--endpoints={cluster.endpoints}"]
    tail = ("--command-timeout=60s", "lease", "keep-alive", "7")
    for words in (
        ("--user=al:hidden",),
        ("--user=al", "--password", "hidden"),
        ("--token=hidden",),
    ):
        # Suspend the member so that the command stays alive for inspection.
        cluster.servers[0].signal(signal.SIGSTOP)
        process = subprocess.Popen(
            [*command, *words, *tail], stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )
        line = Path(f"/proc/{process.pid}/cmdline")
        try:
            until(partial(_has, line, b"xxxxxx\0"), "the secret is overwritten")
            assert not _has(line, b"hidden")
            assert _has(line, b"keep-alive")
        finally:
            cluster.servers[0].signal(signal.SIGCONT)
            process.kill()
            said, _ = process.communicate()
        assert b"hidden" not in said
    assert "hidden" not in cluster.servers[0].log()


def _has(path: Path, text: bytes) -> bool:
    return text in path.read_bytes()
