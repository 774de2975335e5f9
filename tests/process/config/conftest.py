"""Three members without authentication, and one with a user who owns the prefix /shop/."""

from __future__ import annotations

from uuid import uuid4

import pytest

from kvstore.client import Client
from tests.process.teams.users import SharedMember, User
from tests.support.servers import STABLE_LEADER, make_cluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with make_cluster(tmp_path_factory.mktemp("config"), size=3, extra=STABLE_LEADER) as running:
        yield running


@pytest.fixture
def client(cluster):
    with Client(cluster.endpoints, timeout=60) as connected:
        yield connected


@pytest.fixture
def prefix():
    return f"/{uuid4().hex[:8]}/"


@pytest.fixture(scope="module")
def member(tmp_path_factory):
    directory = tmp_path_factory.mktemp("secured")
    (directory / "root.password").write_text("secret")
    flags = ["--bcrypt-cost=4", f"--root-password-file={directory}/root.password"]
    flags.append(f"--audit-log={directory}/audit.log")
    with make_cluster(directory, extra=flags) as running:
        (server,) = running.servers
        token = User(server, "").must("--user=root:secret", "user", "token", "create", "root")
        yield SharedMember(server, {}, User(server, token.strip()))


@pytest.fixture(scope="module")
def shop(member):
    member.root.must("role", "add", "shop")
    member.root.must("role", "grant-permission", "shop", "--prefix", "readwrite", "/shop/")
    return member.add_user("shop")
