"""With authentication, no listener serves a client without credentials, and no API reveals what
another one protects."""

from __future__ import annotations

import http.client
import json
import socket
import ssl
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any, NamedTuple

import grpc
import pytest

from kvstore.client import Client, users
from kvstore.extensions.zookeeper.identities import digest_id
from kvstore.model.checks.spec import SECRETS_HEADER
from kvstore.pb import rpc_pb2
from tests.contract import drivers
from tests.contract.declarations import LISTENERS, METRICS, PEER, PORT_FLAGS
from tests.contract.drivers import DRIVERS, VALUE, DeniedError, Driver, RequestError, new_name
from tests.contract.members import TIMEOUT_S, Credential, Member, running
from tests.support.certificates import CertificateAuthority
from tests.support.servers import make_cluster
from tests.support.time_limits import until
from tests.support.zookeeper import frames as zk
from tests.support.zookeeper.raw import RawZooKeeper

pytestmark = [pytest.mark.integration, pytest.mark.process]

KV, LEASE = "/etcdserverpb.KV/", "/etcdserverpb.Lease/"
SECRET = "card-4711"
TREE = {"key": b"/zookeeper/", "range_end": b"/zookeeper0"}


class Secured(NamedTuple):
    member: Member
    root: Client
    records: dict[type[Driver], str]
    probes: list[str]
    """The path, the Authorization header and the body of each request of a health check."""
    check_url: str

    def add_user(self, prefix: str, *, role: str = "", write: bool = True) -> Credential:
        name = new_name()
        role = role or name
        self.root.call(users.role_add(role))
        self.root.call(
            users.role_grant_permission(role, prefix, prefix=True, read=True, write=write)
        )
        self.root.call(users.user_add(name, "secret"))
        self.root.call(users.user_grant_role(name, role))
        return Credential(name, "secret", self.root.call(users.token_create(name, name)))


@contextmanager
def application(probes: list[str]) -> Iterator[str]:
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
            probes.append(f"{self.path} {self.headers['Authorization']} {body}")
            self.send_response(200)
            self.end_headers()

        def log_message(self, *_: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def register_checked(member: Member, credential: Credential, name: str, url: str) -> None:
    check = {
        "HTTP": f"{url}/{name}?key={SECRET}",
        "Header": {"Authorization": [f"Bearer {SECRET}"]},
        "Body": SECRET,
        "Interval": "1s",
    }
    body = {"Name": name, "Address": "127.0.0.1", "Port": 80, "Check": check}
    drivers.ConsulServices(member, credential).send("PUT", "/v1/agent/service/register", body)


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    """A member with every listener and peer TLS, and no flag that grants anonymous access."""
    directory: Path = tmp_path_factory.mktemp("closed")
    ca = CertificateAuthority(directory / "ca")
    own, probes = ca.issue("server"), list[str]()
    flags = ["--bcrypt-cost=4", "--enable-agentless-checks", "--check-allow-cidr=127.0.0.0/8"]
    for side in ("", "peer-"):
        flags += [f"--{side}cert-file={own.cert}", f"--{side}key-file={own.key}"]
        flags += [f"--{side}trusted-ca-file={ca.file}"]
    cluster = make_cluster(directory, extra=flags)
    (server,) = cluster.servers
    peer_url = f"https://127.0.0.1:{server.peer_port}"
    server.cluster = f"{server.name}={peer_url}"
    server.extra += (f"--{PEER}={peer_url}", f"--initial-advertise-peer-urls={peer_url}")
    with application(probes) as url, running(cluster, ca) as (member,):
        records = {each: new_name() for each in DRIVERS}
        for driver, name in records.items():
            driver(member).write(name)
        with Client(server.endpoint) as client:
            until(
                lambda: len(client.range("/kvstore/checkers/", prefix=True).kvs),
                "the member runs checks",
            )
            register_checked(member, Credential(), "early", url)
            client.call(users.user_add("root", "root"))
            client.call(users.user_grant_role("root", "root"))
            token = client.call(users.token_create("root", "root"))
        with Client(server.endpoint, token=token) as root:
            root.call(users.auth_enable())
            yield Secured(member, root, records, probes, url)


# ---- every listener ------------------------------------------------------------------------------


def visit_api(secured: Secured, flag: str) -> None:
    own = [each for each in DRIVERS if each.listener == flag]
    assert own, "add a driver"
    for driver in own:
        with suppress(DeniedError):  # Consul's anonymous token gets empty lists
            assert not driver(secured.member).read(secured.records[driver])
            assert driver.api == "consul"
        with pytest.raises(DeniedError):
            driver(secured.member).write(new_name())


def visit_metrics(secured: Secured, _flag: str) -> None:
    def get(path: str) -> tuple[int, str]:
        port = secured.member.server.http_port
        with closing(http.client.HTTPConnection("127.0.0.1", port, TIMEOUT_S)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()

    for path in ("/metrics", "/health", "/livez", "/readyz"):
        status, text = get(path)
        assert status == 200
        assert [each for each in (VALUE, *secured.records.values()) if each in text] == []
    for path in ("/api/v1/keys", "/api/v1/services", "/v1/catalog/services", "/v3/kv/range"):
        assert get(path)[0] == 404


def visit_peers(secured: Secured, _flag: str) -> None:
    """A client without a certificate gets no byte of the peer protocol, and is disconnected."""
    assert secured.member.ca is not None
    address = "127.0.0.1", secured.member.server.peer_port
    context = ssl.create_default_context(cafile=secured.member.ca.file)
    with (
        socket.create_connection(address, TIMEOUT_S) as plain,
        suppress(ssl.SSLError, ConnectionError),
        context.wrap_socket(plain, server_hostname="127.0.0.1") as connection,
    ):
        assert connection.recv(1) == b""


VISITS: dict[str, Callable[[Secured, str], None]] = {
    **dict.fromkeys(LISTENERS, visit_api),
    METRICS: visit_metrics,
    PEER: visit_peers,
}


@pytest.mark.parametrize("flag", sorted(PORT_FLAGS))
def test_a_listener_serves_no_data_without_credentials(secured: Secured, flag: str) -> None:
    assert flag in VISITS, "declare the listener, or add a visit"
    VISITS[flag](secured, flag)


# ---- ZooKeeper's tree ----------------------------------------------------------------------------


@contextmanager
def zookeeper(secured: Secured, user: Credential) -> Iterator[RawZooKeeper]:
    with RawZooKeeper(secured.member.ports["listen-zookeeper"]) as client:
        assert client.log_in(f"{user.user}:{user.password}") == 0
        yield client
        client.call(zk.CLOSE)


@pytest.mark.parametrize("prefix", ["/zookeeper/", "/", ""])
def test_no_other_api_reaches_the_tree(secured: Secured, prefix: str) -> None:
    member, user, path = secured.member, secured.add_user(prefix), f"/{new_name()}"
    with zookeeper(secured, user) as client:
        assert client.call(zk.create(path, SECRET.encode(), flags=1)).error == 0
        stored = secured.root.range("/zookeeper/", prefix=True).kvs
        (node,) = (each for each in stored if SECRET.encode() in each.value)
        session = max((each for each in stored if each.lease), key=lambda each: each.mod_revision)
        requests: list[tuple[str, dict[str, Any]]] = [
            (KV + "Range", TREE),
            (KV + "Range", {"key": node.key}),
            (KV + "Range", {"key": b"\0", "range_end": b"\0"}),
            (KV + "Put", {"key": node.key}),
            (KV + "DeleteRange", TREE),
            (KV + "Txn", {"compare": [{"key": node.key, "target": "VALUE", "value": b"guess"}]}),
            (KV + "Txn", {"failure": [{"request_txn": {"success": [{"request_range": TREE}]}}]}),
            (LEASE + "LeaseTimeToLive", {"ID": session.lease, "keys": True}),
            (LEASE + "LeaseRevoke", {"ID": session.lease}),
        ]
        for method, fields in requests:
            with pytest.raises(grpc.RpcError, match="permission denied"):
                member.rpc(method, user, **fields)
        watch = member.channel().stream_stream(
            "/etcdserverpb.Watch/Watch",
            rpc_pb2.WatchRequest.SerializeToString,
            rpc_pb2.WatchResponse.FromString,
        )
        request = rpc_pb2.WatchRequest(create_request=TREE)
        call = watch(iter([request]), TIMEOUT_S, [("token", user.token)])
        assert "permission denied" in next(call).cancel_reason
        call.cancel()
        with suppress(DeniedError):
            listed = drivers.HttpApi(member, user).send("GET", "/api/v1/keys?prefix=/zookeeper/")
            assert path not in listed[1]
        assert client.call(zk.get_data(path)).text() == SECRET
    if prefix != "/zookeeper/":
        for key in (b"/zookeeper", b"/zookeeper0"):
            member.rpc(KV + "Put", user, key=key)


def test_a_separate_role_reaches_the_tree_after_a_restart(secured: Secured) -> None:
    user = secured.add_user("/zookeeper/")
    copier = secured.add_user("/zookeeper/", role="zookeeper-keys", write=False)
    secured.member.restart()
    assert secured.member.rpc(KV + "Range", copier, **TREE).count
    for method, credential in (("DeleteRange", copier), ("Range", user)):
        with pytest.raises(grpc.RpcError, match="permission denied"):
            secured.member.rpc(KV + method, credential, **TREE)


def test_an_acl_does_not_reveal_the_password_hash_of_another_user(secured: Secured) -> None:
    owner, other = (secured.add_user("/zookeeper/") for _ in range(2))
    path, digest = f"/{new_name()}", digest_id(f"{owner.user}:{owner.password}".encode())
    with zookeeper(secured, owner) as client:
        acl = [(31, "world", "anyone"), (31, "auth", "")]
        assert client.call(zk.create(path, acl=acl)).error == 0
        assert digest in client.call(zk.get_acl(path)).acl_ids()
    with zookeeper(secured, other) as client:
        assert client.call(zk.get_acl(path)).acl_ids() == ["anyone", f"{owner.user}:x"]
        assert (
            client.call(zk.set_acl(path, [(31, "digest", f"{owner.user}:x")])).error == zk.NO_AUTH
        )


# ---- the secrets of checks -----------------------------------------------------------------------


@pytest.mark.parametrize("name", ["early", "late"])
def test_check_secrets_reach_only_the_application(secured: Secured, name: str) -> None:
    """The service `early` was registered before the cluster had a user."""
    member, prefix = secured.member, f"/kvstore/services/default/{name}/"
    reader = secured.add_user("/kvstore/", write=False)
    if name == "late":
        register_checked(
            member, Credential(token=secured.add_user("").token), name, secured.check_url
        )

    def stored() -> bytes:
        (value,) = (each.value for each in secured.root.range(prefix, prefix=True).kvs)
        return value

    until(lambda: SECRETS_HEADER.encode() in stored(), "the secrets are encrypted")
    secured.probes.clear()
    until(lambda: f"/{name}?key={SECRET} Bearer {SECRET} {SECRET}" in secured.probes)
    api = drivers.HttpApi(member, reader)
    consul = drivers.ConsulServices(member, Credential(token=reader.token))
    service = {"namespace": "default", "service": name}
    history = member.rpc("/kvstore.registry.v1.Registry/History", reader, name=service)
    assert SECRETS_HEADER in str(history)
    responses = [
        stored().decode(),
        str(history),
        api.send("GET", f"/api/v1/services/{name}")[1],
        consul.send("GET", f"/v1/health/service/{name}")[1],
    ]
    for text in responses:
        assert name in text
        assert SECRET not in text


def test_encrypted_secrets_are_useless_to_another_instance(secured: Secured) -> None:
    prefix = "/kvstore/services/default/early/"
    until(lambda: SECRETS_HEADER.encode() in secured.root.range(prefix, prefix=True).kvs[0].value)
    (check,) = json.loads(secured.root.range(prefix, prefix=True).kvs[0].value)["checks"]
    stolen = {SECRETS_HEADER: [check["http"]["headers"][SECRETS_HEADER]]}
    body = {
        "Name": "thief",
        "Port": 80,
        "Check": {"HTTP": secured.check_url, "Header": stolen, "Interval": "1s"},
    }
    thief = drivers.ConsulServices(secured.member, Credential(token=secured.add_user("").token))
    with pytest.raises(RequestError, match="belongs to another instance"):
        thief.send("PUT", "/v1/agent/service/register", body)
