"""Every command and protocol names the missing permission, and the command that grants it."""

from __future__ import annotations

import base64
import json
import shlex
from urllib.parse import unquote

import pytest
from kazoo.exceptions import NoAuthError

from kvstore.client import PermissionDeniedError
from tests.process.teams.users import SharedMember, User
from tests.support.time_limits import until
from tests.support.zookeeper.apps import kazoo

pytestmark = [pytest.mark.integration, pytest.mark.process]

KEY = "/namespaces/shop/a"


@pytest.mark.parametrize(
    ("words", "command"),
    [
        (("watch", KEY), "grant-namespace pay read shop"),
        (("watch", "", "--prefix"), "grant-permission zookeeper-keys read '' --prefix"),
        (("lock", KEY), "grant-namespace pay read"),
        (("elect", KEY, "me"), "grant-namespace pay read"),
        (("elect", KEY, "--listen"), "grant-namespace pay read shop"),
        (("txn",), "grant-namespace pay readwrite shop"),
        (("service", "watch", "cart", "-n", "shop"), "grant-service pay cart -n shop"),
        (("service", "on-change", "cart.shop", "--once", "--", "true"), "grant-service pay cart"),
        (("service", "import", "--clean", "-n", "shop"), "grant-namespace pay read shop"),
    ],
)
def test_commands(pay: User, words: tuple[str, ...], command: str) -> None:
    error = pay.error(*words, stdin=f"\nput {KEY} value\n".encode())
    assert "etcdserver: permission denied" in error
    assert "user 'pay' lacks" in error
    assert f"`kvstore role {command}" in error


def test_secrets(pay: User) -> None:
    assert "grant-namespace pay read shop`" in pay.error("secret", "get", "shop/db")
    assert "grant-namespace pay readwrite shop`" in pay.error(
        "secret", "put", "shop/db", stdin=b"x"
    )


def test_a_watch_that_loses_its_permission(member: SharedMember) -> None:
    with member.add_reader("loser").client() as client, client.watch("/namespaces/pay/a") as watch:
        member.root.must("role", "revoke-namespace", "loser", "pay")
        with pytest.raises(PermissionDeniedError, match="grant-namespace loser read pay") as denied:
            watch.get(10)
    assert denied.value.message == "etcdserver: permission denied"


def test_etcds_json_api_keeps_its_body(pay: User) -> None:
    body = {"key": base64.b64encode("/ключ".encode()).decode()}
    with pay.request("POST", "/v3/kv/range", body) as response:
        assert json.load(response) == {"code": 7, "message": "etcdserver: permission denied"}
        assert "grant-permission pay read '/ключ'`" in unquote(response.headers["kvstore-detail"])


def test_consul(member: SharedMember, pay: User) -> None:
    with pay.request("PUT", "/v1/kv/a", "value", member.ports["consul"]) as response:
        text = response.read().decode()
    assert response.status == 403
    assert text.startswith("Permission denied: ")
    assert "`kvstore role grant-permission pay " in text


def test_eureka(member: SharedMember, pay: User) -> None:
    with pay.request("DELETE", "/eureka/apps/WEB/1", None, member.ports["eureka"]) as response:
        assert response.status == 403
        assert "grant-namespace pay readwrite default`" in json.load(response)["message"]


def test_zookeepers_log(member: SharedMember) -> None:
    member.root.must("role", "add", "tree")
    member.root.must("role", "grant-permission", "tree", "read", "/zookeeper/", "--prefix")
    credentials = [("digest", f"tree:{member.add_user('tree').token}")]
    with (
        kazoo(f"127.0.0.1:{member.ports['zookeeper']}", auth_data=credentials) as client,
        pytest.raises(NoAuthError),
    ):
        client.create("/node")
    remedy = "`kvstore role grant-permission tree readwrite /zookeeper/ --prefix`"
    until(lambda: remedy in member.server.log())


@pytest.mark.parametrize("name", ["jobs", "nightly jobs"])
def test_the_remedy_for_a_lock_covers_later_attempts(member: SharedMember, name: str) -> None:
    user = member.add_reader(name.replace(" ", "-"))
    _, *remedy = shlex.split(user.error("lock", name, "true").split("`")[1])
    member.root.must(*remedy)
    with user.client() as client, client.lock(name):
        pass
