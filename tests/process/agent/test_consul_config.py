"""`kvstore agent run --consul-config`, as Consul clients see it and compared with Consul."""

import json
import signal
import socket
import urllib.error
import urllib.request
from contextlib import closing

import pytest

from kvstore.client import Client
from tests.support.agents import Agent
from tests.support.consul.real import real_consul
from tests.support.ports import free_ports
from tests.support.servers import make_cluster
from tests.support.time_limits import until
from tests.support.tools import require

pytestmark = [pytest.mark.integration, pytest.mark.process]

WEB = r"""
// A service with most fields.
service {
  name = "Web_App", id = "web 1"
  port = 8080
  address = "10.0.0.7"
  tags = ["v1", "caf\u00e9", "a\tb\\", "${x}",]
  enable_tag_override = true
  meta { "team-name" = "pay"
    text = <<-EOF
      two
        lines
      EOF
  }
  weights = { passing = 5, warning = 2 }
  tagged_addresses { wan { address = "192.0.2.1" port = 80 } }
  checks = [
    { name = "port", tcp = "localhost:PORT", interval = "1s", notes = "n" },
    { args = ["sh", "-c", "exit 1"], interval = "1s" },
  ]
}
"""
WORKER = '{"services": [{"name": "worker", "check": {"ttl": "3s"}}, {"name": "plain", "port": 1}]}'
EXTRA = 'check { id = "extra" name = "Extra" service_id = "plain" args = ["true"] interval = "1s" }'


def call(port, path, method="GET", body=None):
    data = body and json.dumps(body).encode()
    request = urllib.request.Request(f"http://127.0.0.1:{port}/v1/{path}", data, method=method)
    with urllib.request.urlopen(request, timeout=10) as response:
        return json.loads(response.read() or "null")


def is_listening(port):
    with socket.socket() as connection:
        return connection.connect_ex(("127.0.0.1", port)) == 0


def statuses(port):
    return {id_: check["Status"] for id_, check in call(port, "agent/checks").items()}


EXPECTED = {
    "service:web 1:1": "passing",
    "service:web 1:2": "warning",
    "service:worker": "critical",
    "extra": "passing",
}


@pytest.fixture
def site(tmp_path):
    """Yields a member's Consul port, and a function that starts an agent with the definitions."""
    (port,) = free_ports(1)
    directory = tmp_path / "consul.d"
    directory.mkdir()
    (directory / "web.hcl").write_text(WEB.replace("PORT", str(port)))
    (directory / "worker.json").write_text(WORKER)
    (directory / "a.hcl").write_text(EXTRA)
    with make_cluster(tmp_path, extra=[f"--listen-consul=127.0.0.1:{port}"]) as cluster:
        until(lambda: is_listening(port), "the Consul API is open")
        flags = (f"--consul-config={directory}", "--drain=0s")
        yield port, lambda: closing(Agent(tmp_path / "agent", cluster.endpoints, *flags))


def test_the_agent_runs_checks_and_the_application_updates_ttl_checks(site):
    port, start_agent = site

    def is_worker_healthy():
        return bool(call(port, "health/service/worker?passing"))

    with start_agent() as agent:
        until(lambda: statuses(port) == EXPECTED, "the checks have run", 30)
        assert call(port, "agent/services")["web 1"]["Tags"] == ["v1", "café", "a\tb\\", "${x}"]
        assert not is_worker_healthy()
        call(port, "agent/check/pass/service:worker", "PUT")
        until(is_worker_healthy, "the TTL check passes")
        until(lambda: not is_worker_healthy(), "the TTL expires despite the agent's heartbeats")
        with pytest.raises(urllib.error.HTTPError, match="400"):
            call(port, "agent/check/deregister/extra", "PUT")
        agent.stop(signal.SIGKILL)
    with start_agent() as agent:
        until(lambda: agent.log().count("registered default/") == 6, "all are registered again", 30)
        until(lambda: statuses(port) == EXPECTED, "the checks have run again")
        call(port, "agent/check/pass/service:worker", "PUT")
        until(is_worker_healthy, "the TTL check passes again")
        assert agent.stop() == 0
    assert call(port, "agent/services") == {}


def test_node_maintenance_outlasts_agents_and_checks_fail_with_their_agent(tmp_path):
    (port,) = free_ports(1)
    path = tmp_path / "web.hcl"
    path.write_text(
        """services { name = "plain" port = 1 }
        services { name = "web" port = 2 checks = [
          { id = "warns", args = ["sh", "-c", "echo slow; exit 1"], interval = "1m" },
          { id = "fails", args = ["sh", "-c", "exit 2"], interval = "1m" },
        ] }"""
    )
    with make_cluster(tmp_path, extra=[f"--listen-consul=127.0.0.1:{port}"]) as cluster:
        until(lambda: is_listening(port), "the Consul API is open")
        flags = (f"--consul-config={path}", "--drain=0s", "--ttl=3s", "--grace=1m")

        def plain_is(status):
            with Client(cluster.endpoints) as client:
                stored = client.get("/kvstore/services/default/plain/127.0.0.1:plain")
            return stored is not None and json.loads(stored.value)["status"] == status

        call(port, "agent/maintenance?enable=true", "PUT")
        with closing(Agent(tmp_path / "first", cluster.endpoints, *flags)) as agent:
            until(lambda: plain_is("OUT_OF_SERVICE"), "the node's maintenance applies", 30)
            until(lambda: statuses(port).get("warns") == "warning", "each check has its status")
            assert call(port, "agent/checks")["warns"]["Output"] == "slow"
            agent.stop(signal.SIGKILL)
        until(lambda: statuses(port)["warns"] == "critical", "no agent runs the check", 30)
        with closing(Agent(tmp_path / "second", cluster.endpoints, *flags)) as agent:
            until(lambda: agent.log().count("registered default/") >= 2, "both are registered", 30)
            call(port, "agent/maintenance?enable=false", "PUT")
            until(lambda: plain_is("UP"), "the maintenance ends")


def test_a_reload_keeps_results_and_tags_and_a_restart_keeps_maintenance(site, tmp_path):
    port, start_agent = site
    directory = tmp_path / "consul.d"
    worker = WORKER.replace('"3s"', '"1h"')
    (directory / "worker.json").write_text(worker)
    expected = {**EXPECTED, "service:worker": "passing"}
    with start_agent() as agent:
        until(lambda: statuses(port) == EXPECTED, "the checks have run", 30)
        call(port, "agent/check/pass/service:worker", "PUT")
        for id_, name in (("web 1", "Web_App"), ("plain", "plain")):
            service = {"ID": id_, "Service": name, "Tags": ["primary"]}
            call(
                port,
                "catalog/register",
                "PUT",
                {"Node": "127.0.0.1", "SkipNodeUpdate": True, "Service": service},
            )
        assert call(port, "agent/services")["plain"]["Tags"] == []
        session = call(port, "session/create", "PUT", {"Checks": list(expected)})["ID"]
        (directory / "worker.json").write_text(worker.replace('"check"', '"port": 7, "check"'))
        (directory / "web.hcl").write_text(WEB.replace("PORT", str(port)).replace("8080", "7"))
        (directory / "new.hcl").write_text("service {")
        agent.send(signal.SIGHUP)
        until(lambda: "new.hcl: invalid HCL" in agent.log(), "the error is reported")
        assert call(port, "agent/services")["worker"]["Port"] == 0
        (directory / "new.hcl").write_text('service { name = "new" port = 7 }')
        agent.send(signal.SIGHUP)
        until(lambda: len(call(port, "agent/services?filter=Port==7")) == 3, "the files apply")
        (directory / "new.hcl").unlink()
        agent.send(signal.SIGHUP)
        until(lambda: "new" not in call(port, "agent/services"), "the service is removed")
        assert statuses(port) == expected
        assert call(port, f"session/info/{session}")
        assert call(port, "agent/services")["web 1"]["Tags"] == ["primary"]
        call(port, "agent/service/maintenance/plain?enable=true", "PUT")
        assert agent.stop() == 0
    with start_agent():
        expected = {**EXPECTED, "_service_maintenance:plain": "critical"}
        until(lambda: statuses(port) == expected, "maintenance mode remains", 30)


@pytest.mark.slow
def test_consul_registers_the_same_services_and_checks_from_the_same_files(site, tmp_path):
    port, start_agent = site
    directory = tmp_path / "consul.d"
    wrapper = tmp_path / "consul"
    wrapper.write_text(f'#!/bin/sh\nexec {require("consul")} "$@" -config-dir={directory}\n')
    wrapper.chmod(0o755)
    settings = {"enable_local_script_checks": True}

    def seen(port):
        until(lambda: statuses(port) == EXPECTED, "the checks have run", 30)
        services = call(port, "agent/services")
        for each in services.values():
            each.pop("Datacenter", None)
        fields = ("Name", "Notes", "ServiceID", "ServiceName", "Type")
        checks = {k: [v[f] for f in fields] for k, v in call(port, "agent/checks").items()}
        checks["extra"].pop()  # Consul 1.7.3 reports no type for a top-level check
        return {k: {f: x for f, x in v.items() if x} for k, v in services.items()}, checks

    with real_consul(str(wrapper), tmp_path / "real", settings) as consul, start_agent():
        assert seen(port) == seen(consul.http_port)
