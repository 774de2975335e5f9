"""Tests that Nomad registers itself and a job's service through the Consul API."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.support.consul.hashicorp import Tool, http_json
from tests.support.consul.real import ANONYMOUS
from tests.support.consul.registries import enable_authentication, registries
from tests.support.ports import free_ports
from tests.support.time_limits import until

pytestmark = [pytest.mark.compat, pytest.mark.slow, pytest.mark.timeout(600)]

AGENT = """
data_dir = "{data}"
bind_addr = "127.0.0.1"
disable_update_check = true
log_level = "debug"
ports {{
  http = {http}
  rpc = {rpc}
  serf = {serf}
}}
advertise {{
  http = "127.0.0.1"
  rpc = "127.0.0.1"
  serf = "127.0.0.1"
}}
server {{
  enabled = true
  bootstrap_expect = 1
}}
client {{
  enabled = true
  servers = ["127.0.0.1:{rpc}"]
  network_interface = "lo"
  preferred_address_family = "ipv4"
  cpu_total_compute = 1000
  options = {{
    "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean,vault"
    "driver.allowlist" = "raw_exec"
  }}
}}
plugin "raw_exec" {{
  config {{
    enabled = true
  }}
}}
consul {{
  address = "{consul}"
  token = "{token}"
  checks_use_advertise = true
  server_auto_join = false
  client_auto_join = false
}}
"""
RULES = """
agent_prefix "" { policy = "read" }
node_prefix "" { policy = "read" }
service_prefix "nomad" { policy = "write" }
service "web" { policy = "write" }
"""


def job(port: int) -> dict[str, Any]:
    """Returns a job whose deployment succeeds only if its Consul check passes."""
    second = 10**9
    check = {"Type": "http", "Path": "/local/", "Interval": second, "Timeout": 5 * second}
    server = ["-m", "http.server", "--bind", "127.0.0.1", str(port)]
    task = {
        "Name": "web",
        "Driver": "raw_exec",
        "Config": {"command": sys.executable, "args": server},
        "Resources": {"CPU": 50, "MemoryMB": 128},
        "Templates": [{"EmbeddedTmpl": '{{ key "greeting" }}', "DestPath": "local/greeting"}],
    }
    group = {
        "Name": "web",
        "Networks": [{"ReservedPorts": [{"Label": "http", "Value": port}]}],
        "Services": [{"Name": "web", "PortLabel": "http", "Tags": ["v1"], "Checks": [check]}],
        "Update": {"HealthCheck": "checks", "MinHealthyTime": second},
        "Tasks": [task],
    }
    return {"Job": {"ID": "web", "Type": "service", "TaskGroups": [group]}}


@pytest.mark.parametrize("acls", [False, True], ids=("open", "restricted token"))
def test_job_registers_and_deregisters(acls: bool, tmp_path: Path) -> None:
    http, rpc, serf, port = free_ports(4)
    address, log = f"127.0.0.1:{http}", tmp_path / "nomad.log"
    nomad = Tool("nomad", tmp_path, NOMAD_ADDR=f"http://{address}")

    def ports(service: str, query: str = "?passing") -> list[int]:
        _, rows = http_json(consul, f"health/service/{service}{query}", headers=root)
        return [x["Service"]["Port"] for x in rows]

    def deployment() -> str:
        return (http_json(address, "job/web/deployment")[1] or {}).get("Status", "")

    with registries(tmp_path / "members") as members:
        consul = next(iter(members.consul.values()))
        until(lambda: http_json(consul, "kv/greeting", "hello") == (200, True))
        root, token = {}, ""
        if acls:
            root = {"X-Consul-Token": enable_authentication(members.cluster)}
            _, policy = http_json(consul, "acl/policy", {"Name": "nomad", "Rules": RULES}, root)
            links = {"Policies": [{"ID": policy["ID"]}]}
            token = http_json(consul, "acl/token", links, root)[1]["SecretID"]
            # Without a workload identity, Nomad renders templates with no token.
            public = {"Name": "public", "Rules": 'key "greeting" { policy = "read" }'}
            http_json(consul, "acl/policy", public, root)
            http_json(consul, f"acl/token/{ANONYMOUS}", {"Policies": [{"Name": "public"}]}, root)
        config = AGENT.format(
            data=tmp_path / "data", http=http, rpc=rpc, serf=serf, consul=consul, token=token
        )
        (tmp_path / "agent.hcl").write_text(config)
        (tmp_path / "job.json").write_text(json.dumps(job(port)))
        with nomad.started(log, "agent", "-config=agent.hcl"):
            until(lambda: ports("nomad-client") == [http], "the client is healthy", 120)
            until(lambda: sorted(ports("nomad")) == sorted((http, rpc, serf)), "the server is", 60)
            nomad("job", "run", "-detach", "-json", "job.json")
            try:
                until(lambda: ports("web", "?passing&tag=v1") == [port], "the job is healthy", 90)
                until(lambda: deployment() == "successful", "Nomad sees that it is healthy", 60)
                (rendered,) = tmp_path.glob("data/alloc/*/web/local/greeting")
                assert rendered.read_text() == '"hello"'
            finally:
                # Tasks and their mounts outlive the agent.
                nomad("job", "stop", "-detach", "-purge", "web")
                until(
                    lambda: nomad.run("system", "gc") and not [*tmp_path.glob("data/alloc/*")],
                    "the allocation is removed",
                    90,
                )
            until(lambda: not ports("web", ""), "the service is deregistered", 60)
        assert not ports("nomad", "") + ports("nomad-client", "")
    lines = log.read_text().splitlines()
    problems = [x for x in lines if "consul" in x.lower() and ("[WARN]" in x or "[ERROR]" in x)]
    assert not problems
