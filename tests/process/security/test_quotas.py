"""Quotas, usage, lease owners and expiring tokens on a cluster, through the client and the CLI."""

from __future__ import annotations

import json
import re
import time
import urllib.request
from contextlib import ExitStack
from itertools import count

import pytest

from kvstore import client as clients
from kvstore.client import Client, config, quotas, users
from kvstore.client.registry import Status
from kvstore.registry.usage.metrics import SUBJECTS_MAX
from tests.support.command import kvstore
from tests.support.servers import STABLE_LEADER, make_cluster
from tests.support.time_limits import until

pytestmark = [pytest.mark.integration, pytest.mark.process]

_numbers = count()


class Teams:
    """A cluster with authentication, to which each test adds its own teams."""

    def __init__(self, cluster, stack):
        self.cluster, self._stack = cluster, stack
        with Client(cluster.endpoints, timeout=30) as anonymous:
            anonymous.call(users.user_add("root", None))
            anonymous.call(users.user_grant_role("root", "root"))
            self.tokens = {"root": anonymous.call(users.token_create("root"))}
            anonymous.call(users.auth_enable())
        self.root = self.client("root")

    def client(self, name, member=0):
        endpoint = self.cluster.servers[member].endpoint
        return self._stack.enter_context(Client(endpoint, token=self.tokens[name], timeout=30))

    def add(self, ttl=0):
        """Returns the name of a new namespace, role and user."""
        name = f"team-{next(_numbers)}"
        self.root.registry.create_namespace(name)
        self.root.call(users.role_grant_namespace(name, name, write=True))
        self.root.call(users.user_add(name, None))
        self.root.call(users.user_grant_role(name, name))
        self.tokens[name] = self.root.call(users.token_create(name, ttl=ttl))
        return name

    def cli(self, name, command, code=0):
        flags = f"--endpoints={self.cluster.endpoints}", f"--token={self.tokens[name]}"
        return kvstore(*flags, "--command-timeout=30s", *command.split(), code=code)

    def usage(self, **subject):
        (row,) = self.root.call(quotas.usage(**subject))
        return row


@pytest.fixture(scope="module")
def teams(tmp_path_factory):
    cluster = make_cluster(tmp_path_factory.mktemp("quotas"), size=2, extra=STABLE_LEADER)
    with cluster, ExitStack() as stack:
        yield Teams(cluster, stack)


def test_usage_is_the_same_with_and_without_a_quota(teams):
    name = teams.add()
    client = teams.client(name)
    for start in range(0, 4_200, 100):
        keys = (f"/namespaces/{name}/{start + at:04}" for at in range(100))
        client.txn().then(*(clients.Put(key, "v") for key in keys)).commit()
    size = 4_200 * len(f"/namespaces/{name}/0000v")
    assert teams.usage(namespace=name).used["bytes"] == size
    teams.root.call(quotas.set_quota(namespace=name, keys=4_200))
    until(lambda: not teams.usage(namespace=name).is_counting, "the count")
    (row,) = teams.client(name, 1).call(quotas.usage(namespace=name))
    assert (row.used["bytes"], row.fraction("keys")) == (size, 1)
    with pytest.raises(clients.QuotaExceededError, match="4200 of 4200 keys"):
        client.put(f"/namespaces/{name}/more")
    teams.root.call(quotas.remove_quota(namespace=name))
    client.put(f"/namespaces/{name}/more")


def test_team_beyond_every_limit_can_still_report_health_and_clean_up(teams):
    name = teams.add()
    client = teams.client(name)
    teams.cli(name, f"service register api -n {name} --id a --port 80 --ttl 1h")
    client.put(f"/namespaces/{name}/a")
    lease = client.lease_grant(600).id
    teams.root.call(quotas.set_quota(namespace=name, bytes=1, keys=1, instances=1))
    for command in ("register api --id b --port 81", "settings set api --min-instances 2"):
        assert "quota exceeded" in teams.cli(name, f"service {command} -n {name}", code=1)
    teams.root.call(quotas.set_quota(role=name, leases=0, watches=0, rate=0))
    with pytest.raises(clients.TooManyRequestsError) as raised:
        client.get(f"/namespaces/{name}/a", timeout=1.5)
    assert f"kvstore quota set --role {name} --rate N" in raised.value.detail

    assert client.keep_alive_once(lease).ttl_s == 600
    client.registry.set_status("api", "a", reported=Status.DOWN, namespace=name, reason="why " * 30)
    assert not teams.root.registry.get_instances("api", namespace=name).instances
    client.registry.deregister("api", "a", namespace=name)
    assert client.txn().then(clients.Delete(f"/namespaces/{name}/a")).commit().succeeded
    client.lease_revoke(lease)
    (row,) = client.call(quotas.usage(namespace=name))
    assert (row.used["keys"], row.used["leases"]) == (0, 0)


def test_watches_are_limited_on_each_member_and_reported_for_all(teams):
    name = teams.add()
    key = f"/namespaces/{name}/a"
    teams.root.call(quotas.set_quota(user=name, watches=2))
    first, second = teams.client(name), teams.client(name, 1)
    second.get(key)
    with (
        first.watch(key),
        first.registry.watch("api", namespace=name) as services,
        second.watch(key),
    ):
        next(iter(services))
        with pytest.raises(clients.KvError, match="2 of 2 watches"), first.watch(key) as rejected:
            next(iter(rejected))
        row = teams.usage(user=name)
        assert (row.used["watches"], row.on_one_member["watches"]) == (3, 2)
        assert row.used["rate"] > 0
    until(lambda: not teams.usage(user=name).used["watches"], "the end of the watches")


def test_team_sees_and_revokes_only_what_is_its_own(teams):
    name, other = teams.add(), teams.add()
    client = teams.client(name)
    used, *_ = (client.lease_grant(600).id for _ in range(3))
    client.put(f"/namespaces/{name}/a", lease=used)
    foreign = teams.client(other).lease_grant(600).id
    teams.client(other).put(f"/namespaces/{other}/a", lease=foreign)
    teams.root.call(quotas.set_quota(namespace=other, role=other, keys=5, leases=5))

    assert client.call(quotas.quotas()) == ()
    rows = json.loads(teams.cli(name, "usage -w json"))
    assert [(it["kind"], it["name"], it["unused_leases"]) for it in rows] == [
        ("namespace", name, 2),
        ("user", name, 2),
    ]
    assert teams.cli(name, "lease list").count(f", {name}, TTL(600s)") == 3
    for call in (
        quotas.usage(namespace=other),
        quotas.leases(owner=other),
        quotas.revoke_leases([foreign]),
    ):
        with pytest.raises(clients.PermissionDeniedError):
            client.call(call)
    assert teams.cli("root", f"lease revoke --owner {name} --unused") == "revoked 2 leases\n"
    assert [each.id for each in client.call(quotas.leases())] == [used]


@pytest.mark.parametrize(
    ("command", "code", "message"),
    [
        ("set -n typo --keys 1", 1, "there is no namespace 'typo'"),
        ("set --of-user typo --rate 1", 1, "user name not found"),
        ("set -n default --rate 1", 128, "needs a limit on bytes, keys or instances"),
        ("set --user root:x --rate 1", 128, "--of-user (--user logs in)"),
        ("set --prefix /a/ --bytes 1,5MB", 128, "is not a size"),
        ("remove --prefix /a/", 1, "prefix '/a/' has no quota"),
    ],
)
def test_invalid_quota_is_explained(teams, command, code, message):
    assert message in teams.cli("root", f"quota {command}", code=code)


def test_metrics_rank_a_bounded_number_of_subjects_including_the_fullest(teams):
    for number in range(3 * SUBJECTS_MAX):
        teams.root.put(f"/many/{number}/", bytes(number))
        teams.root.call(quotas.set_quota(prefix=f"/many/{number}/", bytes=1_000 if number else 8))
    text = metrics_of(teams.cluster)
    limits = re.findall(r'kvstore_usage_limit.kind="prefix",name=".*",resource="bytes"', text)
    assert SUBJECTS_MAX <= len(limits) <= 2 * SUBJECTS_MAX
    assert re.search(r'kvstore_usage_limit.kind="prefix",name="#\d",resource="bytes". 8\n', text)
    assert not re.search(r'/many/|team-|"root"', text)


@pytest.mark.parametrize("flags", [(), ("--metrics-with-names",)])
def test_metrics_have_names_without_authentication_or_on_request(tmp_path, flags):
    sample = 'kvstore_usage{kind="prefix",name="/jobs/",resource="keys"} 0\n'
    with make_cluster(tmp_path, extra=flags) as cluster, ExitStack() as stack:
        with Client(cluster.endpoints) as client:
            client.call(quotas.set_quota(prefix="/jobs/", keys=1))
        assert sample in metrics_of(cluster)
        Teams(cluster, stack)
        assert (sample in metrics_of(cluster)) == bool(flags)


def metrics_of(cluster):
    with urllib.request.urlopen(f"{cluster.servers[0].http}/metrics") as response:
        return response.read().decode()


def test_user_rotates_its_own_token_until_that_expires(teams):
    name, other = teams.add(ttl=3_600), teams.add()
    key, old = f"/namespaces/{name}/a", teams.client(name)
    teams.root.call(users.token_create(f"{name}-lasting", name))
    for token in (other, f"{name}-lasting", "missing"):
        with pytest.raises(clients.PermissionDeniedError):
            old.call(users.token_rotate(token))
    assert [token for token, _ in old.call(users.token_list())] == [name, f"{name}-lasting"]
    with old.watch(key) as watch:
        teams.tokens[name] = old.call(users.token_rotate(grace=1))
        teams.client(name, 1).get(key)
        with pytest.raises(clients.UnauthenticatedError):
            next(iter(watch))
    with pytest.raises(clients.UnauthenticatedError):
        old.get(key)

    brief = teams.add(ttl=1)
    time.sleep(1)
    with pytest.raises(clients.UnauthenticatedError):
        teams.client(brief).call(users.token_rotate())
    until(lambda: (brief, brief) not in teams.root.call(users.token_list()), "the deletion")


def test_rate_limit_does_not_keep_a_user_from_revoking_or_deleting(teams):
    name = teams.add()
    teams.root.call(users.user_grant_role(name, "root"))
    teams.root.call(users.token_create(f"{name}-leaked", name))
    teams.root.call(config.apply(f"/namespaces/{name}/", {"a": "1"}))
    teams.root.call(quotas.set_quota(user=name, rate=0))
    client = teams.client(name)
    client.call(users.token_revoke(f"{name}-leaked"))
    client.call(config.delete_history(f"/namespaces/{name}/"))
    assert (f"{name}-leaked", name) not in teams.root.call(users.token_list())


def test_former_secret_works_but_cannot_take_the_token_back(teams):
    name = teams.add()
    old = teams.client(name)
    old.call(users.token_rotate())
    old.put(f"/namespaces/{name}/a", "")
    with pytest.raises(clients.PermissionDeniedError, match="has been replaced"):
        old.call(users.token_rotate())


def test_grants_quotas_and_owners_survive_a_backup(teams, tmp_path):
    name = teams.add(ttl=3_600)
    client = teams.client(name)
    client.put(f"/namespaces/{name}/a", "value", lease=client.lease_grant(600).id)
    teams.root.call(quotas.set_quota(namespace=name, role=name, keys=1, leases=7))
    teams.root.snapshot(tmp_path / "backup.db")
    restored = make_cluster(tmp_path)
    (server,) = restored.servers
    kvstore(
        *("snapshot", "restore", str(tmp_path / "backup.db"), f"--data-dir={server.data_dir}"),
        *(f"--name={server.name}", f"--initial-cluster={server.cluster}"),
        f"--initial-advertise-peer-urls={server.peer_url}",
    )
    with restored, Client(server.endpoint, token=teams.tokens[name], timeout=30) as client:
        with pytest.raises(clients.QuotaExceededError):
            client.put(f"/kvstore/mesh/sidecar/{name}/a")
        assert [each.limits for each in client.call(quotas.quotas())] == [
            {"keys": 1},
            {"leases": 7},
        ]
        assert [each.owner for each in client.call(quotas.leases())] == [name]
