"""Tests grants of namespaces, quotas and lease owners during a rolling upgrade from 1.1.0."""

from __future__ import annotations

import pytest

from kvstore.client import Client, PreconditionError, QuotaExceededError, quotas, users
from kvstore.client.call import Effect, Unary
from kvstore.pb.rpc_pb2 import HashRequest
from tests.support import commits
from tests.support.servers import make_cluster
from tests.support.time_limits import until

pytestmark = [pytest.mark.nightly, pytest.mark.process, pytest.mark.timeout(240)]


def test_teams_become_available_once_the_last_member_is_upgraded(tmp_path):
    cluster = make_cluster(tmp_path, size=3)
    new, _, old = cluster.servers
    old.variables = {"PYTHONPATH": str(commits.require(commits.PREVIOUS_RELEASE, tmp_path / "old"))}

    def state_hashes():
        found = set()
        for server in cluster.servers:
            with Client(server.endpoint, token=token, timeout=30) as client:
                client.get("barrier")
                found.add(client.call(Unary.of(HashRequest(), Effect.READ, lambda it: it.hash)))
        return found

    with cluster:
        with Client(new.endpoint, timeout=30) as client:
            client.call(users.user_add("root", None))
            client.call(users.role_add("root"))
            client.call(users.user_grant_role("root", "root"))
            token = client.call(users.token_create("root"))
            client.call(users.auth_enable())
        with Client(new.endpoint, token=token, timeout=30) as root:
            root.lease_grant(600)
            for call in (
                users.role_grant_namespace("pay", "pay"),
                users.token_create("brief", "root", ttl=60),
                users.token_rotate(),
                quotas.set_quota(prefix="/a/", keys=0),
            ):
                with pytest.raises(PreconditionError, match=r"'teams' requires support .* n3"):
                    root.call(call)
            assert root.call(quotas.usage(user="root"))[0].missing_members == ("n3",)
            until(lambda: len(state_hashes()) == 1, "equal states")

            assert old.stop() == 0
            old.variables = {}
            old.start()
            until(lambda: any("enabled teams" in it.log() for it in cluster.servers), "the feature")
            root.lease_grant(600)
            assert sorted(each.owner for each in root.call(quotas.leases())) == ["", "root"]
            root.call(quotas.set_quota(prefix="/a/", keys=0))
            with pytest.raises(QuotaExceededError):
                root.put("/a/1")
            until(lambda: len(state_hashes()) == 1, "equal states")
