"""The identity and liveness of a local agent's node, with real processes of two versions."""

import json
import signal

import pytest

from kvstore.client import Client
from tests.process.consul.test_local_agent import APP, REGISTER, Api, Site
from tests.support import commits
from tests.support.agents import Agent
from tests.support.ports import free_ports
from tests.support.servers import make_cluster
from tests.support.time_limits import until

pytestmark = [pytest.mark.integration, pytest.mark.process]


def node_id(site):
    return site.member.get("catalog/node/host")["Node"]["ID"]


def test_the_id_is_saved_a_clone_is_rejected_and_heartbeats_are_not_audited(tmp_path):
    audit = tmp_path / "audit.log"
    with Site(tmp_path, flags=[f"--audit-log={audit}"]) as site:
        agent = site.start("--ttl=30s")
        first = node_id(site)
        agent.stop(signal.SIGKILL)
        site.start("--ttl=30s")
        assert node_id(site) == first == site.local.get("agent/self")["Config"]["NodeID"]
        secret = json.loads((tmp_path / "state/kvstore-agent.json").read_text())["node_secret"]
        body, header = {"Node": "host", "Address": "127.0.0.1"}, {"X-Kvstore-Node-Secret": secret}
        assert site.member.send("PUT", "catalog/register", body, **header)[0] == 200

        clone = Api(*free_ports(1))
        flags = (
            f"--listen-consul={clone.port}",
            "--listen-dns=0",
            f"--data-dir={tmp_path / 'clone'}",
        )
        other = site.start(*flags, wait=False)
        status, text = until(
            lambda: (r := clone.send("GET", "status/leader"))[0] and r, "it is open", 30
        )
        assert (status, b"reserved by another agent" in text) == (500, True)
        assert other.stop() == 0
        assert node_id(site) == first
        with Client(site.cluster.endpoints) as client:
            assert secret not in repr(client.get_prefix("/"))
    events = audit.read_text()
    assert secret not in events
    assert 1 <= events.count("catalog/register") <= 2  # each start, but no heartbeat


@pytest.mark.nightly
def test_heartbeats_of_a_node_with_large_metadata_are_accepted(tmp_path):
    with Site(tmp_path) as site:
        site.secure()
        node = site.token("node", 'node "host" { policy = "write" }')
        site.write("a", node_meta={f"k{each}": "é" * 250 for each in range(60)})
        agent = site.start(f"--token={node}")
        until(site.member.checks, "the node is registered")
        site.member.get(f"acl/policy/{site.member.get('acl/policy/name/node')['ID']}", "DELETE")
        agent.stop(signal.SIGKILL)
        site.start(f"--token={node}")
        assert Api(site.local.port, site.member.token).put("session/create")


def test_members_without_the_api_expire_checks_and_sessions(tmp_path):
    member, cluster = Api(*free_ports(1)), make_cluster(tmp_path, size=3)
    cluster.servers[0].extra = (f"--listen-consul=127.0.0.1:{member.port}",)
    with cluster, Client([each.endpoint for each in cluster.servers[1:]]) as client:
        member.wait()
        checks = [{"TTL": ttl, "Status": "passing"} for ttl in ("1h", "3s")]
        member.put(REGISTER, {"Name": "other", "Port": 80, "Checks": [checks[0]] * 2})
        member.put(REGISTER, {"Name": "app", "Port": 80, "Checks": checks})
        member.send("PUT", "session/create", {"NodeChecks": ["service:app:2"]})
        host = {"Node": "host", "Address": "10.0.0.1", "AgentTTL": "2s"}
        member.put("catalog/register", {**host, "Service": {"Service": "hosted", "Port": 80}})
        cluster.servers[0].kill()

        def status(service):
            (kv,) = client.get_prefix(f"/kvstore/services/default/{service}/")
            return json.loads(kv.value)["status"]

        until(lambda: status("app") == "DOWN", "the second check expires", 30)
        until(lambda: not client.get_prefix("/kvstore/consul/sessions/"), "the session ends")
        assert status("other") == status("hosted") == "UP"  # no agent can send heartbeats
        cluster.servers[0].start()
        until(lambda: status("hosted") == "DOWN", "a member with the API fails the node", 30)


@pytest.mark.slow
@pytest.mark.parametrize("has_old_member", [False, True])
def test_an_agent_is_upgraded_without_losing_its_sessions(tmp_path, has_old_member):
    old = commits.require(commits.PREVIOUS_RELEASE, tmp_path / "old")
    with Site(tmp_path, old=old if has_old_member else None) as site:
        site.write("agent", leave_on_terminate=False)

        class OldAgent(Agent):
            variables = {"PYTHONPATH": str(old)}

        agent = OldAgent(tmp_path / "agent", site.cluster.endpoints, *site.flags)
        site.callback(agent.close)
        site.local.wait()
        site.local.put(REGISTER, APP)
        session, before = site.local.put("session/create")["ID"], node_id(site)
        assert agent.stop() == 0
        agent = site.start("--ttl=5s")
        assert node_id(site) == before
        other = site.start(
            f"--listen-consul={free_ports(1)[0]}", "--listen-dns=0", f"--data-dir={tmp_path / 'b'}"
        )
        until(lambda: "reserved by another agent" in other.log(), "a clone is rejected", 30)
        assert site.local.get(f"session/info/{session}")
        taken = node_id(site)
        agent.send(signal.SIGSTOP)
        until(lambda: node_id(site) != taken, "the clone takes over", 30)
        # Until its first heartbeat is stored, either agent may get the node.
        until(lambda: site.member.checks()["serfHealth"] == "passing", "the clone is alive", 30)
        taken = node_id(site)
        agent.send(signal.SIGCONT)
        until(lambda: site.local.send("GET", "status/leader")[0] == 500, "one is rejected", 30)
        assert agent.stop() == 0
        assert node_id(site) == taken
