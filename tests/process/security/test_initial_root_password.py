"""A member with an initial root password enables authentication before it serves clients."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from kvstore.client import Client, users
from tests.support.command import kvstore
from tests.support.servers import Server, make_cluster
from tests.support.time_limits import until

PASSWORD = "the initial password"


def run(server: Server, *arguments: str, password: str = "") -> str:
    login = [f"--user=root:{password}"] if password else []
    return kvstore(f"--endpoints={server.endpoint}", "--command-timeout=30s", *login, *arguments)


def assert_closed(server: Server) -> None:
    with pytest.raises(AssertionError, match="user name is empty"):
        run(server, "get", "k", "--consistency=s")


def test_a_quorum_bootstraps_with_authentication(tmp_path: Path) -> None:
    file = tmp_path / "password"
    file.write_text(f"{PASSWORD}\n")
    with closing(make_cluster(tmp_path, size=3, extra=[f"--root-password-file={file}"])) as cluster:
        first, second, late = cluster.servers
        first.start(wait=False)
        second.start()
        assert_closed(second)
        with Client(second.endpoint, user="root", password=PASSWORD, timeout=30) as client:
            client.call(users.user_passwd("root", "new"))
        late.start()
        assert_closed(late)
        run(late, "put", "k", "v", password="new")
        assert not any(PASSWORD in each.log() for each in cluster.servers)


def test_an_open_cluster_is_secured_once(tmp_path: Path) -> None:
    with make_cluster(tmp_path) as cluster:
        (server,) = cluster.servers
        run(server, "user", "add", "root:planted")
        server.stop()
        server.variables["ETCD_ROOT_PASSWORD"] = PASSWORD
        server.start()
        assert_closed(server)
        run(server, "auth", "disable", password=PASSWORD)
        server.stop()
        server.start()
        run(server, "put", "k", "v")
        assert "the initial root password has no effect" in server.log()
        assert PASSWORD not in server.log()


def test_nothing_is_served_while_a_quorum_is_missing(tmp_path: Path) -> None:
    with make_cluster(tmp_path, size=2, extra=["--wait-cluster-ready-timeout=100ms"]) as cluster:
        first, second = cluster.servers
        run(first, "put", "k", "v")
        second.kill()
        first.kill()
        first.variables["KVSTORE_ROOT_PASSWORD"] = PASSWORD
        first.start(wait=False)
        until(lambda: "authentication is not enabled yet" in first.log(), "it has tried", 60)
        with pytest.raises(AssertionError):
            run(first, "--command-timeout=1s", "get", "k", "--consistency=s")
        second.start()
        first.wait_ready()
        assert_closed(first)


@pytest.mark.parametrize(("content", "error"), [("\n", "is empty"), ("x" * 73, "is too long")])
def test_an_unusable_password_stops_the_start(tmp_path: Path, content: str, error: str) -> None:
    file = tmp_path / "password"
    file.write_text(content)
    (server,) = make_cluster(tmp_path, extra=[f"--root-password-file={file}"]).servers
    assert server.start(wait=False).wait(60) == 2
    assert error in server.log() and not server.data_dir.exists()
