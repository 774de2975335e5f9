"""SASL, certificates, super users and the request limit, together with kvstore's own features.

`tests/compat/zookeeper_differential` compares the protocol itself with ZooKeeper's.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from urllib.request import urlopen

import pytest
from kazoo.exceptions import NoAuthError
from kazoo.security import CREATOR_ALL_ACL

from kvstore.client import Client, users
from kvstore.extensions.zookeeper.identities import digest_id
from tests.compat.etcd.test_histories import member_flags
from tests.compat.zookeeper_differential.protocol import Request
from tests.compat.zookeeper_differential.transcript import OPEN, Session, Transcript
from tests.process.zookeeper.test_port import Member
from tests.support.command import kvstore
from tests.support.ports import free_ports
from tests.support.servers import make_cluster
from tests.support.time_limits import until
from tests.support.zookeeper.apps import kazoo
from tests.support.zookeeper.raw import four_letters
from tests.support.zookeeper.security import PASSWORDS, SUPER_CREDENTIAL, SUPER_SUBJECT, Security

pytestmark = pytest.mark.process

CREATOR = [(31, "auth", "")]
REQUIRED = "SessionClosedRequireAuth"
READ = ("exists", "/", False)
WRITE = ("setData", "/", b"", -1)
SUPER_DIGEST = digest_id(SUPER_CREDENTIAL.encode())
LIMIT = 2 * 1024 * 1024


class Clients(Transcript):
    def open(self, port: int, user: str = "", subject: str = "") -> Session:
        until(lambda: four_letters(port, "isro") == "rw")
        self.ports = [port]
        session = Session(self, subject=subject)
        assert not user or session.sasl(user) == "Ok"
        return session


def result(session: Session, request: Request) -> str:
    return session.send(request)[0].error


def limit_flags(size: int) -> list[str]:
    return [f"--zookeeper-max-request-bytes={size}", f"--max-request-bytes={size + 256 * 1024}"]


@pytest.fixture(scope="module")
def security(tmp_path_factory: pytest.TempPathFactory) -> Security:
    return Security(tmp_path_factory.mktemp("security"), require_sasl=True)


@pytest.fixture
def clients(security: Security) -> Iterator[Clients]:
    with closing(Clients([], security)) as made:
        yield made


@pytest.fixture(scope="module")
def member(security: Security) -> Iterator[Member]:
    port, tls_port = free_ports(2)
    log = security.directory / "audit.log"
    flags = [*security.flags(port, tls_port), *limit_flags(LIMIT), f"--audit-log={log}"]
    flags += ["--zookeeper-user=guest", "--bcrypt-cost=4"]
    flags += ["-zookeeper-super-digest", SUPER_DIGEST]  # Again, in the other syntax.
    with make_cluster(security.directory, extra=flags) as cluster:
        (server,) = cluster.servers
        with Client(server.endpoint) as client:
            client.call(users.user_add("root", "root"))
            client.call(users.user_grant_role("root", "root"))
            token = client.call(users.token_create("root", "root"))
        with Client(server.endpoint, token=token) as root:
            yield Member(server, port, log, root)
        for text in ("Traceback", SUPER_DIGEST, *PASSWORDS.values()):
            assert text not in server.log() + log.read_text()


def test_kazoo(member: Member) -> None:
    hosts = f"127.0.0.1:{member.port}"
    with kazoo(hosts, ("zoë", PASSWORDS["zoë"])) as owner:
        owner.create("/private", b"x", CREATOR_ALL_ACL)
    with kazoo(hosts, ("bob", PASSWORDS["bob"])) as other, pytest.raises(NoAuthError):
        other.get("/private")
    with kazoo(hosts, ("admin", PASSWORDS["admin"])) as admin:
        assert admin.get_acls("/private")[0] == [(31, ("sasl", "zoë"))]
    until(lambda: member.audited(user="zoë", auth="sasl", path="/private"))


def test_super_digest_is_not_published(member: Member) -> None:
    with urlopen(f"http://{member.server.endpoint}/debug/vars") as response:
        text = response.read().decode()
    assert SUPER_DIGEST not in text
    assert text.count("<redacted>") == 2 and "--zookeeper-user=guest" in text


def test_sasl_is_required_by_default(member: Member, clients: Clients) -> None:
    port, witness = member.port, clients.open(member.port, "ann")
    before = witness.send(READ)[0].zxid
    assert result(clients.open(port), WRITE) == REQUIRED
    assert result(clients.open(port, subject=SUPER_SUBJECT), READ) == REQUIRED
    assert result(clients.open(port), ("sasl", b"\x60\x82\x02\x00")) == REQUIRED
    assert clients.open(port).sasl("ann", "wrong") == REQUIRED
    assert clients.open(port).sasl(PASSWORDS["ann"], "ann") == REQUIRED
    assert witness.send(READ)[0].zxid == before, "a session was stored"
    for text in ("--zookeeper-require-auth=none", "Kerberos", "wrong password", "auth enable"):
        until(lambda: text in member.server.log())  # noqa: B023
    until(lambda: member.audited(kind="login", user="ann", result="denied"))


def test_sasl_names_a_kvstore_user(member: Member, clients: Clients) -> None:
    port, root = member.port, member.root
    member.add_user("ann")
    member.add_user("admin", write=False)
    ann = clients.open(port, "ann")
    root.call(users.auth_enable())
    try:
        assert result(ann, WRITE) == "Ok"
        admin = clients.open(port, "admin")
        assert (result(admin, READ), result(admin, WRITE)) == ("Ok", "NoAuth")
        admin.send(login := ("auth", 0, "digest", b"root:root"))
        assert result(admin, WRITE) == "Ok"
        assert clients.open(port).send(login, READ)[1].error == REQUIRED
        assert result(clients.open(port, "bob"), READ) == "NoAuth"
        root.call(users.user_delete("ann"))
        assert result(ann, READ) == "ConnectionLoss"
        member.add_user("guest")
        assert result(clients.open(port, "bob"), WRITE) == "Ok"
        assert result(clients.open(port), READ) == REQUIRED
    finally:
        root.call(users.auth_disable())


def test_request_limit(member: Member, clients: Clients) -> None:
    session, data = clients.open(member.port, "ann"), bytes(LIMIT - 22)
    session.send(*[("auth", 0, "digest", b"%4000d:x" % number) for number in range(30)])
    session.send(("create", "/l", b"", OPEN, 0))
    assert result(session, ("setData", "/l", data, -1)) == "Ok"
    assert session.send(("getData", "/l", False))[0].fields[0] == data
    assert result(session, ("setData", "/l", data + b"x", -1)) == "ConnectionLoss"
    until(lambda: f"{LIMIT} (--zookeeper-max-request-bytes)" in member.server.log())


@pytest.mark.slow
def test_members_with_lower_limits_serve_the_largest_node(clients: Clients, tmp_path: Path) -> None:
    cluster, ports, size = make_cluster(tmp_path, size=3), free_ports(3), 15 * 1024 * 1024
    for server, port in zip(cluster.servers, ports, strict=True):
        server.extra = (f"--listen-zookeeper=127.0.0.1:{port}",)
    raised, _, lagging = cluster.servers
    data = bytes(size - 100)
    with cluster:
        clients.open(ports[1])
        raised.stop()  # So that it is not the leader.
        raised.extra += tuple(limit_flags(size))
        raised.start()
        lagging.stop()
        (response,) = clients.open(ports[0]).send(("multi", [("create", "/l", data, OPEN, 0)]))
        assert response.changes()
        lagging.start()
        for port in ports[1:]:
            session = clients.open(port)
            assert session.send(("getData", "/l", False))[0].fields[0] == data
            assert result(session, ("setACL", "/l", OPEN, -1)) == "Ok"
            assert result(session, ("setData", "/l", data, -1)) == "ConnectionLoss"


@pytest.mark.slow
@pytest.mark.parametrize("method", ["whole", "to-revision", "subtree"])
def test_restored_acls_apply(
    method: str, member: Member, security: Security, clients: Clients, tmp_path: Path
) -> None:
    """The destination has no flag that would enable the feature."""
    path, backup = f"/{method}", str(tmp_path / "backup.db")
    owner = clients.open(member.port, "ann", "CN=ann")
    created, _ = owner.send(("create", path, b"", CREATOR, 0), WRITE)
    kvstore("snapshot", "save", backup, f"--endpoints={member.server.endpoint}")
    port, tls_port = free_ports(2)
    cluster = make_cluster(tmp_path, extra=security.tls_flags(port, tls_port))
    (server,) = cluster.servers
    if method != "subtree":
        options = [f"--to-revision={created.zxid}"] if method == "to-revision" else []
        kvstore("snapshot", "restore", backup, *options, *member_flags(server))
    with cluster:
        owner = clients.open(port, subject="CN=ann")
        assert result(owner, WRITE) == "Ok"
        assert "enabled zookeeper-security" not in server.log()
        if method == "subtree":
            options = [f"--zookeeper-path={path}", f"--endpoints={server.endpoint}"]
            kvstore("snapshot", "restore-prefix", backup, *options)
        child = ("create", f"{path}/child", b"", OPEN, 0)
        assert (result(clients.open(port), child), result(owner, child)) == ("NoAuth", "Ok")


@pytest.mark.slow
def test_either_required_scheme_admits(
    security: Security, clients: Clients, tmp_path: Path
) -> None:
    port, tls_port = free_ports(2)
    flags = [*security.flags(port, tls_port), "--zookeeper-require-auth=sasl,x509"]
    with make_cluster(tmp_path, extra=flags):
        assert result(clients.open(port, "ann"), WRITE) == "Ok"
        assert result(clients.open(port, subject="CN=ann"), WRITE) == "Ok"
        assert result(clients.open(port), READ) == REQUIRED
