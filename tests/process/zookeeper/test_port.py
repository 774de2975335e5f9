"""The ZooKeeper port of a real member: framing, four-letter commands, users and the audit log."""

from __future__ import annotations

import json
import re
import struct
import time
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

import pytest
from kazoo.client import KazooClient
from kazoo.security import make_digest_acl

from kvstore.client import Client, operations, users
from tests.support.ports import free_ports
from tests.support.servers import Server, make_cluster
from tests.support.time_limits import until
from tests.support.zookeeper import frames
from tests.support.zookeeper.raw import RawZooKeeper, four_letters

pytestmark = pytest.mark.process

UNIMPLEMENTED, NO_AUTH, AUTH_FAILED, RECONFIG_DISABLED = -6, -102, -115, -123
PREFIX = b"/zookeeper/"


class Member(NamedTuple):
    server: Server
    port: int
    audit_log: Path
    root: Client
    """Logs in as root while authentication is enabled."""

    def connect(self, credentials: str = "") -> RawZooKeeper:
        client = RawZooKeeper(self.port)
        if credentials:
            assert client.log_in(credentials) == 0
            assert not client.call(frames.get_data("/")).error
        return client

    def add_user(self, name: str, *, write: bool = True, prefix: bytes = PREFIX) -> None:
        """The password is `name` followed by `-secret`."""
        for change in (
            users.role_add(name),
            users.role_grant_permission(name, prefix, read=True, write=write, prefix=True),
            users.user_add(name, f"{name}-secret"),
            users.user_grant_role(name, name),
        ):
            self.root.call(change)

    def audited(self, **fields: Any) -> bool:
        lines = self.audit_log.read_text().split("\n")[:-1]
        wanted = {"api": "zookeeper", **fields}.items()
        return any(wanted <= json.loads(line).items() for line in lines)

    def flushed_audit_log(self) -> list[str]:
        """Returns the log's lines once every earlier request is among them."""
        # A sequential node's path is unique. A source address is not, because ports are reused.
        with self.connect("root:root") as client:
            marker = client.call(frames.create("/marker-", flags=frames.SEQUENTIAL)).text()
        until(lambda: self.audited(operation="create", path=marker))
        return self.audit_log.read_text().split("\n")[:-1]


def is_denied(client: RawZooKeeper, credentials: str) -> bool:
    return not client.log_in(credentials) and client.call(frames.get_data("/")).error == NO_AUTH


def failed_logins(member: Member, user: str) -> int:
    events = map(json.loads, member.flushed_audit_log())
    wanted = {"kind": "login", "result": "denied", "user": user}.items()
    return sum(wanted <= event.items() for event in events)


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Member]:
    """The user in --zookeeper-user does not exist at first."""
    directory = tmp_path_factory.mktemp("zookeeper")
    (port,) = free_ports(1)
    log = directory / "audit.log"
    flags = [f"--listen-zookeeper=127.0.0.1:{port}", "--zookeeper-user=guest", "--bcrypt-cost=4"]
    with make_cluster(directory, extra=[*flags, f"--audit-log={log}"]) as cluster:
        (server,) = cluster.servers
        with Client(server.endpoint) as client:
            client.call(users.user_add("root", "root"))
            client.call(users.user_grant_role("root", "root"))
            token = client.call(users.token_create("root", "root"))
        with Client(server.endpoint, token=token) as root:
            yield Member(server, port, log, root)
        assert "Traceback" not in server.log(), server.log()[-4000:]


@pytest.fixture
def secured(member: Member) -> Iterator[Member]:
    member.root.call(users.auth_enable())
    yield member
    member.root.call(users.auth_disable())


def test_four_letter_commands(member: Member) -> None:
    def run(command: str) -> str:
        return four_letters(member.port, command)

    def monitored() -> dict[str, str]:
        return dict(line.split("\t") for line in run("mntr").splitlines())

    assert (run("ruok"), run("isro")) == ("imok", "rw")
    assert run("dump") == "dump is not executed because it is not in the whitelist.\n"
    assert "\nzookeeper.version=3.9." in run("envi")
    assert f"clientPort={member.port}\n" in run("conf")
    nodes = int(monitored()["zk_znode_count"])
    with member.connect() as client:
        zxid = client.call(frames.create("/counted")).zxid
        client.call(frames.get_data("/counted", watch=True))
        until(lambda: monitored()["zk_znode_count"] == str(nodes + 1))
        assert monitored()["zk_watch_count"] == "1"
        assert f" /127.0.0.1:{client.socket.getsockname()[1]}[1](" in run("stat")
        summary = dict(line.split(": ", 1) for line in run("srvr").splitlines())
        with urllib.request.urlopen(f"{member.server.http}/metrics") as response:
            assert b"\nkvstore_zookeeper_watches 1\n" in response.read()
    assert (summary["Mode"], summary["Zxid"]) == ("standalone", hex(zxid))
    assert re.fullmatch(r"3\.9\.\d+-[\w.-]+, built on .+", summary["Zookeeper version"])
    assert float(summary["Latency min/avg/max"].split("/")[1]) > 0


def test_frames_may_be_split_or_pipelined(member: Member) -> None:
    with member.connect() as client:
        for byte in frames.frame(frames.create("/split", b"x")):
            client.socket.sendall(bytes([byte]))
        assert client.receive().text() == "/split"
        xids = range(1, 3000)
        get = frames.get_data("/split")
        client.socket.sendall(b"".join(frames.frame(get, xid) for xid in xids))
        assert [client.receive().xid for _ in xids] == list(xids)


def test_largest_request_is_served(member: Member) -> None:
    data = bytes(0xFFFFF - len(frames.create("/largest")) - 4)
    with member.connect() as client:
        assert not client.call(frames.create("/largest", data)).error
        client.socket.sendall(frames.frame(frames.get_data("/largest")) * 8)
        assert all(client.receive().buffer() == data for _ in range(8))


@pytest.mark.parametrize(
    "data",
    [struct.pack(">i", 0x100000), struct.pack(">i", -1), bytes(4), frames.frame(b"\0\0\0\4\0")],
    ids=["too large", "negative length", "empty", "truncated"],
)
def test_malformed_frame_closes_the_connection(member: Member, data: bytes) -> None:
    with member.connect() as client:
        client.socket.sendall(data)
        with pytest.raises(ConnectionError):
            client.receive()


def test_unsupported_requests_are_rejected_and_explained(member: Member) -> None:
    with member.connect() as client:
        assert client.call(struct.pack(">iiiiq", 16, -1, -1, -1, -1)).error == RECONFIG_DISABLED
    with member.connect() as client:
        assert client.call(struct.pack(">ii", 102, 0)).error == AUTH_FAILED
    with member.connect() as client:
        assert client.call(struct.pack(">i", 999)).error == UNIMPLEMENTED
    until(lambda: "SASL is not supported" in member.server.log())


def test_write_is_audited_even_if_its_client_disconnects(member: Member) -> None:
    create = frames.create("/unseen-", flags=frames.SEQUENTIAL)
    with member.connect() as client:
        client.socket.sendall(frames.frame(frames.multi([frames.set_data("/", b""), create])))
    with member.connect() as client:
        client.call(frames.create("/barrier"))
        names = client.call(frames.get_children("/")).texts()
    (path,) = (f"/{name}" for name in names if name.startswith("unseen"))
    nodes = [
        {"operation": "setData", "path": "/"},
        {
            "operation": "create",
            "path": path,
            "mode": "persistent_sequential",
            "acl": ["world:anyone:rwcda"],
        },
    ]
    until(lambda: member.audited(operation="multi", result="ok", nodes=nodes))


def test_audit_log_links_an_ephemeral_node_to_the_end_of_its_session(member: Member) -> None:
    client = KazooClient(f"127.0.0.1:{member.port}")
    client.start(60)
    try:
        session = f"{client.client_id[0]:#x}"
        client.create("/leader", ephemeral=True)
        acl = make_digest_acl("al", "password", read=True, admin=True)
        client.set_acls("/leader", [acl])
    finally:
        client.stop()
        client.close()
    until(lambda: member.audited(operation="closeSession", result="ok", session=session))
    assert member.audited(operation="create", path="/leader", mode="ephemeral", session=session)
    assert member.audited(operation="setAcl", path="/leader", acl=["digest:al:ra"])
    assert acl.id.id not in member.audit_log.read_text()


def test_denied_part_of_a_read_only_multi_is_audited(member: Member) -> None:
    with member.connect() as client:
        assert not client.call(frames.create("/unreadable", acl=((2, "world", "anyone"),))).error
        client.call(frames.multi_read([frames.get_data("/absent"), frames.get_data("/unreadable")]))
    until(lambda: member.audited(kind="denied", operation="getData", path="/unreadable"))
    assert not member.audited(operation="getData", path="/absent")


def test_client_without_a_user_can_neither_read_nor_store(secured: Member) -> None:
    with secured.connect() as client:
        requests = [frames.get_data("/"), frames.add_persistent_watch("/"), frames.create("/no")]
        replies = [client.call(request) for request in requests]
        assert [reply.error for reply in replies] == [NO_AUTH] * 3
        assert client.session.session not in secured.root.leases().ids
        assert "127.0.0.1" not in four_letters(secured.port, "stat")
        assert is_denied(client, "root:wrong")
    until(lambda: secured.audited(kind="login", result="denied", user="root"))
    assert secured.audited(kind="denied", operation="create", path="/no")
    assert secured.audited(kind="denied", operation="getData", path="/")


def test_login_grants_the_permissions_of_its_user(secured: Member) -> None:
    secured.add_user("writer")
    secured.add_user("reader", write=False)
    secured.add_user("partial", prefix=PREFIX + b"n")
    token = secured.root.call(users.token_create("reader", "reader"))
    with secured.connect() as client:
        # A client does not wait for the response to its login.
        login = frames.frame(client.add_auth("writer:writer-secret"), -4)
        create = frames.create("/seq-", b"private" * 20_000, frames.SEQUENTIAL)
        client.socket.sendall(login + frames.frame(create))
        assert not client.receive().error
        path = client.receive().text()
        assert client.log_in("application:only-for-acls") == 0
        assert not client.call(frames.set_data(path, b"private")).error
    for credentials in ("reader:reader-secret", f"anything:{token}"):
        with secured.connect(credentials) as client:
            assert client.call(frames.get_data(path)).buffer() == b"private"
            assert client.call(frames.delete(path)).error == NO_AUTH
    with secured.connect() as client:
        assert is_denied(client, "partial:partial-secret")
    until(lambda: secured.audited(kind="login", result="denied", user="partial"))
    assert secured.audited(kind="login", result="ok", user="writer")
    assert secured.audited(kind="change", user="writer", operation="create", path=path)
    assert not re.search(f"private|secret|only-for|{token}", secured.audit_log.read_text())


def test_credentials_may_arrive_in_any_order(secured: Member) -> None:
    """Java's client reverses them when it reconnects, and kazoo keeps them in a set."""
    secured.add_user("second")
    with secured.connect() as client:
        assert client.log_in("application:only-for-acls") == 0
        assert client.log_in("second:second-secret") == 0
        # The session must not wait for the first ping.
        until(lambda: client.session.session in secured.root.leases().ids)
        assert not client.call(frames.create("/any-order")).error
    with secured.connect() as client:
        assert is_denied(client, "mistyped-password")
    assert "mistyped" not in secured.audit_log.read_text() + secured.server.log()


@pytest.mark.parametrize("login", ["token", "password", "other-token"])
@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.no_pauses("both credentials must arrive within 0.5 s to count as one login")
def test_acl_identity_is_no_failed_login(secured: Member, login: str, order: int) -> None:
    """The identity has the name of a kvstore user, as it may after a migration."""
    name = f"{login}{order}"
    secured.add_user(name)
    secret = f"{name}-secret"
    if login != "password":
        owner = name if login == "token" else "root"
        secret = secured.root.call(users.token_create(name, owner))
    acl = make_digest_acl(name, "old", read=True)
    with secured.connect("root:root") as root:
        assert not root.call(frames.create(f"/{name}", acl=((acl.perms, *acl.id),))).error
    for _ in range(8):
        with secured.connect() as client:
            for credentials in (f"{name}:{secret}", f"{name}:old")[::order]:
                assert client.log_in(credentials) == 0
            assert not client.call(frames.get_data(f"/{name}")).error
    # A password that has not been seen before may be a guess.
    is_guess = login == "other-token" or (login, order) == ("password", -1)
    assert failed_logins(secured, name) == is_guess


def test_guesses_are_failed_logins_with_or_without_access(secured: Member) -> None:
    secured.add_user("target")
    for guess in ("first", "second"):
        with secured.connect("root:root") as client:
            assert client.log_in(f"target:{guess}") == 0
            assert not client.call(frames.get_data("/")).error
    with secured.connect() as client:
        assert is_denied(client, "target:first")
    assert failed_logins(secured, "target") == 3
    secured.root.call(users.user_passwd("target", "first"))
    with secured.connect("target:first"):
        pass


def test_audit_log_omits_the_secrets_in_a_dubbo_url(member: Member) -> None:
    url = quote("dubbo://admin:hunter2@10.0.0.1:20880/shop.Pay?token=hunter2", safe="")
    with member.connect() as client:
        assert not client.call(frames.create(f"/{url}")).error
        assert not client.call(frames.multi([frames.delete(f"/{url}")])).error
        assert not client.call(frames.create("/after-dubbo")).error
    until(lambda: member.audited(path="/after-dubbo"))
    assert "hunter2" not in member.audit_log.read_text()
    assert member.audited(path="/dubbo%3A%2F%2F10.0.0.1%3A20880%2Fshop.Pay")


def test_losing_a_permission_takes_effect_immediately(secured: Member) -> None:
    secured.add_user("leaver")
    with secured.connect("leaver:leaver-secret") as client, secured.connect("root:root") as other:
        assert not client.call(frames.create("/watched")).error
        client.call(frames.add_persistent_watch("/watched"))
        secured.root.call(users.role_grant_permission("leaver", PREFIX, read=True, prefix=True))
        assert client.call(frames.set_data("/watched", b"")).error == NO_AUTH
        secured.root.call(users.user_revoke_role("leaver", "leaver"))
        assert not other.call(frames.set_data("/watched", b"new")).error
        with pytest.raises(ConnectionError):
            client.receive()


def test_correct_password_is_hashed_once_until_it_changes(secured: Member) -> None:
    def hashed() -> int:
        """Only the Authenticate RPC hashes passwords."""
        lines = secured.flushed_audit_log()
        return sum('"user":"many"' in line and "Auth/Authenticate" in line for line in lines)

    secured.add_user("many")
    with ExitStack() as stack:
        clients = [stack.enter_context(secured.connect()) for _ in range(60)]
        for client in clients:
            login = frames.frame(client.add_auth("many:many-secret"), -4)
            client.socket.sendall(login + frames.frame(frames.get_data("/")))
        assert not any(client.receive().error for client in clients * 2)
    assert hashed() == 1
    with secured.connect() as client:
        assert is_denied(client, "many:guess")
    # After a wrong guess, the response must not be faster for the right one.
    with secured.connect("many:many-secret") as client:
        assert hashed() == 3
        secured.root.call(users.user_passwd("many", "other"))
        with pytest.raises(ConnectionError):
            client.receive()
    with secured.connect() as client:
        assert is_denied(client, "many:many-secret")


def test_enabling_authentication_applies_to_open_connections(member: Member) -> None:
    with member.connect() as anonymous, member.connect("root:unchecked") as unchecked:
        member.root.call(users.auth_enable())
        member.root.call(users.auth_disable())
        for client in (anonymous, unchecked):
            with pytest.raises(ConnectionError):
                client.receive()


def test_default_user_applies_to_clients_without_a_login(secured: Member) -> None:
    secured.add_user("guest", write=False)
    with secured.connect("application:only-for-acls") as client:
        assert not client.call(frames.get_data("/")).error
        assert client.call(frames.create("/guest")).error == NO_AUTH
        assert client.log_in("root:root") == 0
        assert not client.call(frames.create("/guest")).error
    with secured.connect() as client:
        secured.root.call(users.user_delete("guest"))
        with pytest.raises(ConnectionError):
            client.receive()


@pytest.mark.integration
@pytest.mark.parametrize("name", ["deleted", "demoted"])
def test_a_revoked_client_that_keeps_resuming_loses_its_lock(secured: Member, name: str) -> None:
    secured.add_user(name)
    credentials, path = f"{name}:{name}-secret", f"/{name}"
    with RawZooKeeper(secured.port, timeout_ms=4000) as client:
        assert client.log_in(credentials) == 0
        assert not client.call(frames.create(path, flags=frames.EPHEMERAL)).error
        secured.root.call(
            users.user_delete(name)
            if name == "deleted"
            else users.role_grant_permission(name, PREFIX, read=True, prefix=True)
        )
        with pytest.raises(ConnectionError):
            client.receive()

    def resume() -> None:
        with suppress(ConnectionError), RawZooKeeper(secured.port, resume=client.session) as again:
            again.log_in(credentials)
            again.call(frames.PING)

    ttls = []
    with secured.connect("root:root") as other:
        while not other.call(frames.get_data(path)).error:
            resume()
            ttls.append(
                secured.root.call(operations.lease_time_to_live(client.session.session)).ttl_s
            )
            assert ttls == sorted(ttls, reverse=True) and len(ttls) < 40
            time.sleep(0.25)


@pytest.mark.integration
def test_credentials_alone_take_over_a_resumed_session(secured: Member) -> None:
    with secured.connect("root:root") as old, RawZooKeeper(secured.port, resume=old.session) as new:
        assert new.log_in("root:root") == 0
        with pytest.raises(ConnectionError):
            old.receive()
        assert not new.call(frames.get_data("/")).error
