"""One member with authentication, which two teams and some other users share."""

from __future__ import annotations

import base64
from collections.abc import Iterator

import pytest

from kvstore.client import Client, secrets
from kvstore.client.registry import Instance
from tests.process.teams.users import SharedMember, User
from tests.support.ports import free_ports
from tests.support.servers import make_cluster

SERVICES = (
    ("pay", "api"),
    ("pay", "ledger"),
    ("shop", "cart"),
    ("shop", "stock"),
    ("default", "web"),
)


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SharedMember]:
    directory = tmp_path_factory.mktemp("teams")
    keys = directory / "secrets.keys"
    keys.touch(0o600)
    keys.write_text(base64.b64encode(bytes(32)).decode())
    ports = dict(zip(("consul", "eureka", "zookeeper"), free_ports(3), strict=True))
    flags = [f"--listen-{name}=127.0.0.1:{port}" for name, port in ports.items()]
    flags += [f"--secrets-key-file={keys}", "--bcrypt-cost=4"]
    with make_cluster(directory / "member", extra=flags) as cluster:
        (server,) = cluster.servers
        anonymous = User(server, "")
        anonymous.must("user", "add", "root:secret", "--role", "root")
        root = User(server, anonymous.must("user", "token", "create", "root").strip())
        anonymous.must("auth", "enable")
        for namespace in ("pay", "shop"):
            root.must("role", "grant-namespace", namespace, "readwrite", namespace)
        with Client(server.endpoint, token=root.token) as client:
            for namespace, service in SERVICES:
                instance = Instance(
                    namespace=namespace,
                    service=service,
                    id="1",
                    address="127.0.0.9",
                    ports={"main": 80},
                    ttl_s=3600,
                )
                client.registry.register_instance(instance)
            for name in ("pay/db", "shop/db", "global"):
                client.call(secrets.put(name, name))
            for key in ("/namespaces/pay/a", "/namespaces/shop/a", "/other"):
                client.put(key, "value")
        yield SharedMember(server, ports, root)


@pytest.fixture(scope="module")
def pay(member: SharedMember) -> User:
    """The team that owns the namespace `pay`."""
    return member.add_user("pay")


@pytest.fixture(scope="module")
def caller(member: SharedMember) -> User:
    """A user that may read the namespace `pay`, and one service of `shop`."""
    member.root.must("role", "grant-namespace", "caller", "read", "pay")
    member.root.must("role", "grant-service", "caller", "cart", "-n", "shop")
    return member.add_user("caller")
