"""`kvstore agent run --listen-consul`, as applications see it and compared with Consul."""

import fcntl
import json
import os
import signal
import socket
import subprocess
import threading
import time
from base64 import b64decode
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from urllib.parse import quote

import dns.message
import dns.query
import dns.rcode
import pytest

from kvstore.client import Client, users
from tests.support.agents import Agent
from tests.support.builds import environment
from tests.support.consul.real import NODE, real_consul
from tests.support.ports import free_ports
from tests.support.servers import KVSTORE, make_cluster
from tests.support.time_limits import until
from tests.support.tools import require

pytestmark = [pytest.mark.integration, pytest.mark.process]

APP = {"Name": "app", "Port": 80, "Check": {"TTL": "1h"}}
REGISTER = "agent/service/register"


class Api:
    """A Consul client."""

    def __init__(self, port, token=""):
        self.port, self.token = port, token

    def send(self, method, path, body=None, **headers):
        data = body if isinstance(body, bytes | None) else json.dumps(body)
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=60)) as connection:
            try:
                connection.request(
                    method, f"/v1/{path}", data, {"X-Consul-Token": self.token, **headers}
                )
            except ConnectionRefusedError:
                return 0, b""
            response = connection.getresponse()
            self.headers = response.headers
            return response.status, response.read()

    def get(self, path, method="GET", body=None):
        status, text = self.send(method, path, body)
        assert status == 200, text
        return json.loads(text or "null")

    def put(self, path, body=None):
        return self.get(path, "PUT", body)

    def wait(self):
        until(lambda: self.send("GET", "status/leader")[0] == 200, "the API is open", 30)

    def checks(self, node="host"):
        return {each["CheckID"]: each["Status"] for each in self.get(f"health/node/{node}")}

    def cli(self, *words):
        variables = {"CONSUL_HTTP_ADDR": f"127.0.0.1:{self.port}", "CHECKPOINT_DISABLE": "1"}
        command = [require("consul"), *words]
        return subprocess.check_output(
            command, env={**os.environ, **variables}, text=True, timeout=60
        )


class Site(ExitStack):
    """A cluster, and a host with definition files."""

    def __init__(self, directory, size=1, flags=(), old=None):
        super().__init__()
        self.directory, self.files = directory, directory / "consul.d"
        self.files.mkdir()
        port, self.dns_port, *ports = free_ports(2 + 2 * size)
        self.local, self.member = Api(port), Api(ports[0])
        self.cluster = make_cluster(directory, size=size)
        addresses = [f"127.0.0.1:{each}" for each in ports]
        for server, http, udp in zip(
            self.cluster.servers, addresses, addresses[size:], strict=False
        ):
            server.extra = (
                f"--listen-consul={http}",
                f"--listen-dns={udp}",
                *(each.format(http) for each in flags),
            )
        self.flags = (
            f"--listen-consul={port}",
            f"--consul-endpoints={','.join(addresses[:size])}",
            f"--listen-dns={self.dns_port}",
            f"--dns-endpoints={','.join(addresses[size:])}",
            f"--consul-config={self.files}",
            f"--data-dir={directory / 'state'}",
            "--node=host",
        )
        if old:
            self.cluster.servers[0].variables["PYTHONPATH"] = str(old)
        self.enter_context(self.cluster)
        self.member.wait()

    def write(self, name, **document):
        (self.files / f"{name}.json").write_text(json.dumps(document))

    def start(self, *flags, wait=True):
        agent = Agent(self.directory / "agent", self.cluster.endpoints, *self.flags, *flags)
        self.callback(agent.close)
        if wait:
            self.local.wait()
        return agent

    def resolve(self, service, transport=dns.query.udp):
        query = dns.message.make_query(f"{service}.service.consul", "A")
        response = transport(query, "127.0.0.1", 10, self.dns_port)
        return [each.address for records in response.answer for each in records]

    def secure(self):
        with Client(self.cluster.endpoints) as client:
            client.call(users.user_add("root", "root"))
            client.call(users.user_grant_role("root", "root"))
            self.member.token = client.call(users.token_create("root", "root"))
            client.call(users.auth_enable())

    def token(self, name, rules):
        self.member.put("acl/policy", {"Name": name, "Rules": rules})
        return self.member.put("acl/token", {"Policies": [{"Name": name}]})["SecretID"]


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path) as started:
        yield started


def test_an_index_from_consul_hides_no_change(site):
    """Consul's index may lie between the last change and the store's revision."""
    site.member.put("kv/mode", b"new")
    site.member.put("kv/other", b"")
    index = site.member.get("kv/other")[0]["ModifyIndex"]
    site.start()
    assert site.local.send("GET", f"kv/mode?raw&index={index}&wait=10m") == (200, b"new")
    index = site.local.get("kv/mode")[0]["ModifyIndex"]
    started = time.monotonic()
    site.local.get(f"kv/mode?index={index}&wait=1500ms")
    assert time.monotonic() - started >= 1.5


def test_the_catalog_follows_the_host_through_restores_reloads_and_restarts(site):
    local, member = site.local, site.member
    empty = member.send("GET", "snapshot")[1]
    check = {"tcp": f"localhost:{member.port}", "interval": "1s"}
    site.write("web", service={"name": "web", "enable_tag_override": True, "check": check})
    agent = site.start()
    local.put(REGISTER, APP)
    local.put("agent/check/pass/service:app")
    healthy = dict.fromkeys(("serfHealth", "service:app", "service:web"), "passing")
    until(lambda: member.checks() == healthy, "all are registered")
    assert site.resolve("app") == site.resolve("app", dns.query.tcp) == ["127.0.0.1"]
    local.put("snapshot", empty)
    until(lambda: member.checks() == healthy, "all are registered again")
    local.put("kv/large", value := os.urandom(512 * 1024))
    assert local.send("GET", "kv/large?raw") == (200, value)
    assert local.headers["X-Content-Type-Options"] == "nosniff"
    assert local.headers["Content-Security-Policy"] == "sandbox"

    def tags():
        return member.get("catalog/services")

    with Client(site.cluster.endpoints) as client:
        record = {"address": "host", "ports": {"main": 1}}
        client.put("/kvstore/services/default/native/1", json.dumps(record))
    for name in ("web", "app", "unknown"):
        service = {"Service": name, "Tags": ["x"]}
        member.put("catalog/register", {"Node": "host", "SkipNodeUpdate": True, "Service": service})
    until(lambda: tags() == {"web": ["x"], "app": [], "native": []}, "only the override remains")

    site.write("new", service={"name": "new"})
    site.write("bad", service={"port": 1})
    assert b"bad.json" in local.send("PUT", "agent/reload")[1]
    assert set(local.get("agent/services")) == {"app", "web"}
    site.write("bad")
    agent.send(signal.SIGHUP)
    until(lambda: tags() == {"web": ["x"], "app": [], "native": [], "new": []}, "the reload")

    local.put("agent/service/maintenance/web?enable=true")
    local.put("agent/maintenance?enable=true")
    until(lambda: "_node_maintenance" in member.checks(), "maintenance mode")
    before = member.checks()
    assert agent.stop() == 0
    assert tags() == {"native": []}
    site.start()
    until(lambda: member.checks() == before, "the state is restored")
    assert "Traceback" not in agent.log()


def test_clients_have_only_their_own_token_or_the_default_token(site):
    site.secure()
    local, member = site.local, site.member
    identity = {"NodeIdentities": [{"NodeName": "host", "Datacenter": "dc1"}]}
    tokens = {
        "agent": member.put("acl/token", identity)["SecretID"],
        "default": site.token("default", 'key "open" { policy = "write" }'),
    }
    app, web = (
        site.token(each, f'service "{each}" {{ policy = "write" }}') for each in ("app", "web")
    )
    site.write(
        "a", acl={"tokens": tokens}, service={"name": "web", "token": web, "check": {"ttl": "1h"}}
    )
    agent, client = site.start(f"--token={member.token}"), Api(local.port, app)
    client.put(REGISTER, APP)
    client.put("agent/check/pass/service:app")
    expected = {"serfHealth": "passing", "service:app": "passing", "service:web": "critical"}
    until(lambda: member.checks() == expected, "each token registers its service")
    query = dns.message.make_query("app.service.consul", "A")
    assert dns.query.udp(query, "127.0.0.1", 10, site.dns_port).rcode() == dns.rcode.REFUSED
    assert local.put("kv/open")
    assert (local.get("agent/checks"), list(client.get("agent/services"))) == ({}, ["app"])
    assert Api(local.port, "unknown").send("GET", "agent/services") == (403, b"ACL not found")
    for path, body in (
        ("kv/closed", None),
        ("session/create", None),
        ("agent/reload", None),
        ("agent/maintenance?enable=true", None),
        ("agent/check/pass/service:web", None),
        ("agent/check/register", {"Name": "of the node", "TTL": "1s"}),
        ("agent/service/deregister/web", None),
        (REGISTER, {**APP, "ID": "web"}),
        (REGISTER, {**APP, "Check": {"CheckID": "service:web", "TTL": "1s"}}),
    ):
        assert [each.send("PUT", path, body)[0] for each in (local, client)] == [403, 403], path
    assert local.send("PUT", "kv/open", Origin="http://other.example")[0] == 403
    for method in ("GET", "PUT"):
        page = {"Host": "other.example", "Origin": "http://other.example"}
        assert local.send(method, "kv/open", **page)[0] == 421
    assert local.send("GET", "kv/open", Host="other.example")[0] == 421
    script = {**APP, "Check": {"Args": ["true"], "Interval": "1s"}}
    assert b"Scripts are disabled" in client.send("PUT", REGISTER, script)[1]
    assert (site.directory / "state/kvstore-agent.json").stat().st_mode & 0o777 == 0o600
    Api(local.port, member.token).put("agent/maintenance?enable=true")
    until(lambda: "_node_maintenance" in member.checks(), "maintenance mode")
    assert agent.stop() == 0
    assert member.get("catalog/nodes") == []
    assert not any(each in agent.log() for each in (app, web, member.token, *tokens.values()))
    assert "cannot" not in agent.log()


@pytest.mark.slow
def test_a_deleted_token_hides_no_failure(site):
    site.secure()
    member, operator = site.member, Api(site.local.port, site.member.token)
    node = {"NodeIdentities": [{"NodeName": "host", "Datacenter": "dc1"}]}
    site.start(f"--token={member.put('acl/token', node)['SecretID']}")
    token = member.put("acl/token", {**node, "ServiceIdentities": [{"ServiceName": "app"}]})
    client, check = Api(site.local.port, token["SecretID"]), {"TTL": "1h", "Status": "passing"}
    client.put(REGISTER, {**APP, "Check": check})
    client.put("agent/check/register", {"Name": "disk", **check})
    until(lambda: [*member.checks().values()] == ["passing"] * 3, "all are registered")
    member.get(f"acl/token/{token['AccessorID']}", "DELETE")
    operator.put("agent/check/fail/service:app")
    until(lambda: not member.get("health/service/app?passing"), "the service gets no traffic")
    operator.put("agent/check/fail/disk")
    until(lambda: member.checks()["disk"] == "critical", "the node's check fails")
    operator.put(REGISTER, APP)
    until(lambda: member.checks().get("service:app") == "critical", "a new token restores it")


def save_as_consul(directory, token="", **services):
    """Replaces the services in Consul's data directory with these IDs and names."""
    (folder := directory / "services").mkdir(parents=True, exist_ok=True)
    for each in folder.iterdir():
        each.unlink()
    for id_, name in services.items():
        saved = {"Token": token, "Service": {"ID": id_, "Service": name, "Port": 80}}
        (folder / id_).write_text(json.dumps(saved))


def files_in(directory):
    return {each: each.is_file() and each.read_bytes() for each in directory.rglob("*")}


def test_a_dry_run_and_failed_starts_leave_the_host_to_consul(site):
    site.secure()
    local, member, consul = site.local, site.member, site.directory / "consul"
    node = site.token("node", 'node "host" { policy = "write" } service "web" { policy = "read" }')
    web, reader = (
        site.token(name, f'{kind} "web" {{ policy = "write" }}')
        for name, kind in (("web", "service"), ("reader", "key"))
    )
    member.put("kv/web")
    ran = site.directory / "ran"
    script = {"name": "script", "args": ["touch", str(ran)], "interval": "1s"}
    acl = {"enable_token_persistence": True, "tokens": {"agent": reader}}
    site.write("a", data_dir=str(consul), acl=acl, check=script)
    save_as_consul(consul, "revoked", old="web")
    before = files_in(consul)

    dry_run = site.start("--dry-run", wait=False)
    assert dry_run.wait() == 125
    assert "the agent token lacks node:write on 'host'" in dry_run.log()
    assert "cannot use the token of service 'old': ACL not found" in dry_run.log()
    assert not ran.exists()
    assert site.start(wait=False).wait() == 125
    assert (files_in(consul), (site.directory / "state").exists()) == (before, False)
    assert member.get("catalog/nodes") == []

    (consul / "acl-tokens.json").write_text(json.dumps({"agent": node, "default": reader}))
    save_as_consul(consul, web, old="web")
    with socket.create_server(("127.0.0.1", local.port)):
        assert site.start("--dry-run", wait=False).wait() == 0
        agent = site.start("--wait-for-port", wait=False)
        until(lambda: "ready to take over" in agent.log(), "the agent waits", 30)
        save_as_consul(consul, web, new="web")
        site.write("c", service={"id": "deployed", "name": "web", "token": web})
        agent.send(signal.SIGHUP)
    local.wait()
    assert list(Api(local.port, web).get("agent/services")) == ["deployed", "new"]
    until(lambda: member.get("catalog/service/web"), "the service is registered")
    assert local.get("kv/web")
    site.write("b", acl={"tokens": {"default": web}})
    agent.send(signal.SIGHUP)
    until(lambda: local.send("GET", "kv/web")[0] == 403, "a new token in a file applies")


def test_files_that_become_invalid_do_not_prevent_the_takeover(site):
    site.write("a", service={"name": "web"})
    with socket.create_server(("127.0.0.1", site.local.port)):
        agent = site.start("--wait-for-port", wait=False)
        until(lambda: "ready to take over" in agent.log(), "the agent waits", 30)
        site.write("a", service={"port": 80})
    site.local.wait()
    assert list(site.local.get("agent/services")) == ["web"]
    assert "using the earlier ones" in agent.log()


def test_takeover_waits_until_another_local_agent_has_saved_its_state(site):
    site.write("a", service={"name": "web"})
    (site.directory / "state").mkdir()
    with (site.directory / "state" / "kvstore-agent.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        agent = site.start("--wait-for-port", wait=False)
        until(lambda: "ready to take over" in agent.log(), "the agent waits", 30)
        time.sleep(2)  # an agent that does not wait exits meanwhile
    site.local.wait()
    assert list(site.local.get("agent/services")) == ["web"]


def test_removals_use_the_clients_token(site):
    site.secure()
    member = site.member
    node = site.token("node", 'node "host" { policy = "write" } service "app" { policy = "read" }')
    app = site.token("app", 'service "app" { policy = "write" }')
    admin = Api(site.local.port, member.token)
    site.start(f"--token={node}")
    Api(site.local.port, app).put(REGISTER, APP)
    admin.put("agent/check/register", {"Name": "deploy", "TTL": "1h"})
    admin.put("agent/maintenance?enable=true")
    until(lambda: len(member.checks()) == 4, "the checks are registered")
    for token in (node, app):
        accessor = Api(member.port, token).get("acl/token/self")["AccessorID"]
        member.get(f"acl/token/{accessor}", "DELETE")
    for path in ("check/deregister/deploy", "maintenance?enable=false", "service/deregister/app"):
        admin.put(f"agent/{path}")
    until(lambda: member.checks() == {"serfHealth": "passing"}, "they are removed")
    admin.put("agent/maintenance?enable=true")
    until(lambda: "_node_maintenance" in member.checks(), "maintenance mode is registered")


def test_events_are_filtered_and_responses_are_relayed(site):
    local = site.local
    site.start()
    local.put(REGISTER, {"ID": "web-1", "Name": "shop", "Tags": ["blue"]})
    for query in ("node=^ho", "node=other", "service=web&tag=blu", "service=web&tag=red"):
        local.put(f"event/fire/deploy?{query}", query.encode())

    def payloads(query=""):
        return [b64decode(each["Payload"]).decode() for each in local.get(f"event/list{query}")]

    mine = ["node=^ho", "service=web&tag=blu"]
    assert payloads() == payloads("?name=deploy") == mine
    index = local.headers["X-Consul-Index"]
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(payloads, f"?index={index}")
        site.member.put("event/fire/deploy?service=db", b"other")
        assert payloads(f"?index={index}&wait=200ms") == mine
        local.put("agent/service/deregister/web-1")
        local.put(REGISTER, {"Name": "db"})
        site.member.put("event/fire/deploy", b"all")
        assert waiting.result() == [*mine, "all"]

    for pattern, reason in (("(?=h)", b"invalid"), ("a{0,1000}" * 5, b"optional repetitions")):
        status, text = local.send("PUT", f"event/fire/deploy?node={quote(pattern)}")
        assert (status, reason in text) == (500, True)

    assert local.send("GET", "kv?keys")[0] == 307
    assert local.headers["Location"] == "/v1/kv/?keys"
    assert local.send("GET", "catalog/services?dc=unknown")[0] == 500
    assert local.headers.get_all("Content-Type") == ["text/plain; charset=utf-8"]


def test_responses_have_the_headers_of_a_member(site):
    site.secure()
    site.write("agent", acl={"tokens": {"agent": site.member.token}})
    site.local.token = site.member.token
    site.start()
    site.local.put("kv/a", b"1")

    def headers(api, method, path, body=None):
        status, _ = api.send(method, path, body)
        transport = {"date", "content-length", "transfer-encoding"}
        return status, sorted(name.lower() for name in api.headers if name.lower() not in transport)

    sidecar = {**APP, "Connect": {"SidecarService": {}}}
    for request in [
        *(("GET", f"kv{rest}") for rest in ("?recurse", "/a", "/a?raw", "/missing")),
        *(("GET", path) for path in ("catalog/services?cached", "catalog/nodes?dc=unknown")),
        *(("GET", path) for path in ("event/list", "snapshot", "unknown")),
        ("DELETE", "catalog/services"),
        ("PUT", REGISTER, sidecar),
        *(("GET", f"agent/{path}") for path in ("services", "service/app", "checks", "self")),
        ("GET", "agent/health/service/id/app"),
    ]:
        assert headers(site.local, *request) == headers(site.member, *request), request
    policy = {"Name": "typo", "Rules": 'keys_prefix "a" { policy = "deny" }'}
    assert "warning" in headers(site.local, "PUT", "acl/policy", policy)[1]


@pytest.mark.nightly
def test_changes_during_an_outage_outlast_a_restart_without_acls(site):
    local, server = site.local, site.cluster.servers[0]
    agent = site.start()
    local.put(REGISTER, APP)
    server.kill()
    local.put("agent/service/deregister/app")
    assert local.send("PUT", "agent/reload")[0] == 500
    agent.stop(signal.SIGKILL)
    site.start(wait=False)
    until(lambda: local.send("PUT", REGISTER, {"Name": "new"})[0] == 200, "it is accepted", 30)
    server.start()
    site.member.wait()
    until(lambda: site.member.get("catalog/services") == {"new": []}, "the catalog follows", 30)


@pytest.mark.nightly
def test_changes_during_an_outage_need_a_known_token_that_is_still_valid(site):
    site.secure()
    member, server, port = site.member, site.cluster.servers[0], site.local.port
    web, app, unknown = (
        Api(port, site.token(name, f'service "{service}" {{ policy = "write" }}'))
        for name, service in (("web", "web"), ("app", "app"), ("unknown", "web"))
    )
    save_as_consul(site.directory / "state", web.token, adopted="web")
    agent = site.start(f"--token={member.token}")
    app.put(REGISTER, APP)
    assert app.send("PUT", REGISTER, {"Name": "web"})[0] == 403
    member.get(f"acl/token/{app.get('acl/token/self')['AccessorID']}", "DELETE")
    server.kill()
    web.put("agent/service/deregister/adopted")
    web.put(REGISTER, {"ID": "new", "Name": "web"})
    assert app.send("PUT", "agent/service/deregister/new")[0] == 403
    assert unknown.send("PUT", "agent/service/deregister/new")[0] == 500
    agent.stop(signal.SIGKILL)
    agent = site.start(f"--token={member.token}", wait=False)
    status = until(lambda: app.send("PUT", "agent/service/deregister/app")[0], "it is open", 30)
    assert (status, unknown.send("PUT", "agent/service/deregister/new")[0]) == (200, 500)
    app.put(REGISTER, {"ID": "second", "Name": "app"})
    agent.stop(signal.SIGKILL)
    server.start()
    member.wait()
    site.start(f"--token={member.token}")
    until(lambda: set(member.get("catalog/node/host")["Services"]) == {"app", "new"}, "sync", 30)
    assert set(Api(port, member.token).get("agent/services")) == {"app", "new"}
    assert "service:app" in member.checks()


@pytest.mark.slow
def test_clients_do_not_get_the_identity_in_the_agents_certificate(tmp_path):
    certs, (port,) = tmp_path / "certs", free_ports(1)
    for words in (("init", certs), ("user", "root", certs)):
        subprocess.run([*KVSTORE[:-1], "cert", *words], check=True, env=environment())
    flags = (
        f"--listen-consul={{}},https://127.0.0.1:{port}",
        "--client-cert-auth",
        f"--cert-file={certs}/server.pem",
        f"--key-file={certs}/server.key",
        f"--trusted-ca-file={certs}/ca.pem",
    )
    with Site(tmp_path, flags=flags) as site:
        site.secure()
        agent = site.start(wait=False)
        assert agent.wait() == 125
        assert "node:write" in agent.log()
        site.start(
            f"--consul-endpoints=127.0.0.1:{port}",
            f"--cacert={certs}/ca.pem",
            f"--cert={certs}/user-root.pem",
            f"--key={certs}/user-root.key",
        )
        until(site.member.checks, "the certificate registers the node")
        tokens = (
            "",
            "+",
            "++&token=x",
            "&token=+",
            "%09",
            "%C2%A0",
            "Bearer",
            "Bearer++",
            "+Bearer+",
        )
        values = " ", "Bearer", "Bearer  ", "Bearer Bearer", "Basic", "Basic Og=="
        cases = [(f"?token={each}", {}) for each in tokens]
        cases += [("", {name: x}) for name in ("X-Consul-Token", "Authorization") for x in values]
        for path in ("kv/a", REGISTER):
            for query, headers in (("", {}), *cases):
                status, _ = site.local.send("PUT", path + query, APP, **headers)
                assert status == 403, (path, query, headers)
        assert site.local.get("catalog/nodes") == []
        assert Api(site.local.port, site.member.token).put("kv/a")
        site.write("a", acl={"tokens": {"default": " "}})
        Api(site.local.port, site.member.token).put("agent/reload")
        assert [site.local.send("PUT", each, APP)[0] for each in ("kv/a", REGISTER)] == [403, 403]


@pytest.mark.slow
def test_a_registration_needs_the_other_spellings_of_its_name(site):
    site.secure()
    token = site.token("app", 'service "a_b" { policy = "write" }')
    client, service = Api(site.local.port, token), {**APP, "Name": "a_b"}
    site.start(f"--token={site.member.token}")
    client.put(REGISTER, service)
    other = {"Node": "other", "Address": "10.0.0.9", "Service": {"Service": "a-b"}}
    site.member.put("catalog/register", other)
    status, text = client.send("PUT", REGISTER, {**service, "Port": 81})
    assert status == 403 and b'"a-b"' in text
    assert client.get("agent/service/a_b")["Port"] == 80
    dry_run = site.start(f"--token={site.member.token}", "--dry-run", wait=False)
    assert dry_run.wait() == 125 and 'on "a-b"' in dry_run.log()
    client.put("agent/check/pass/service:a_b")
    client.put("agent/service/deregister/a_b")


@pytest.mark.slow
def test_large_definitions_are_rejected_and_large_output_hides_no_failure(site):
    site.start()
    check = {"TTL": "1h", "Status": "passing", "Notes": "n" * 62_000}
    assert site.local.send("PUT", REGISTER, {**APP, "Checks": [check, check]})[0] == 400
    site.local.put(REGISTER, {**APP, "Check": check})
    until(lambda: site.resolve("app"), "it is registered")
    site.local.put("agent/check/update/service:app", {"Status": "critical", "Output": "o" * 4000})
    until(lambda: site.member.checks()["service:app"] == "critical", "the failure is stored")


@pytest.mark.slow
def test_services_and_sessions_fail_with_the_agent_and_outlast_the_cluster(site):
    local, member = site.local, site.member
    agent = site.start("--ttl=3s")
    local.put(REGISTER, APP)
    local.put("agent/check/pass/service:app")
    assert local.put(f"kv/lock?acquire={local.put('session/create')['ID']}")
    index = member.get("catalog/nodes")[0]["ModifyIndex"]
    time.sleep(5)
    assert member.get("catalog/nodes")[0]["ModifyIndex"] == index  # heartbeats write nothing
    assert member.get("session/node/host")
    agent.stop(signal.SIGKILL)
    until(lambda: not member.get("kv/lock")[0].get("Session"), "the lock is released")
    assert not member.get("health/service/app?passing")
    agent = site.start("--ttl=3s")
    until(lambda: site.resolve("app"), "the service is back")
    agent.send(signal.SIGSTOP)
    until(lambda: member.checks()["serfHealth"] == "critical", "the node fails")
    agent.send(signal.SIGCONT)
    until(lambda: site.resolve("app"), "the node recovers")
    local.put("agent/check/pass/service:app")
    site.cluster.servers[0].kill()
    local.put("agent/check/warn/service:app")
    assert local.send("GET", "catalog/services")[0] == 500
    site.cluster.servers[0].start()
    member.wait()
    until(lambda: member.checks() == {"serfHealth": "passing", "service:app": "warning"}, "sync")


@pytest.mark.slow
@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGTERM, signal.SIGSTOP])
def test_requests_continue_while_each_member_fails(tmp_path, how):
    with Site(tmp_path, 3) as site, ThreadPoolExecutor(8) as pool:
        local, done, results = site.local, threading.Event(), Counter()
        site.start()
        local.put(REGISTER, APP)
        local.put("agent/check/pass/service:app")
        local.put("kv/watched", b"old")
        session = local.put("session/create", {"TTL": "10s"})["ID"]
        index = local.get("kv/watched")[0]["ModifyIndex"]
        requests = {
            "lookup": lambda: local.get("health/service/app?passing"),
            "blocking": lambda: local.get(f"kv/watched?index={index}&wait=3s"),
            "dns": lambda: site.resolve("app") and site.resolve("app", dns.query.tcp),
            "ttl": lambda: local.put("agent/check/pass/service:app") is None,
            "renew": lambda: local.put(f"session/renew/{session}"),
            "write": lambda: local.send("PUT", "kv/a", os.urandom(8))[0] == 200,
        }

        def run(name):
            while not done.wait(0.02):
                results[name, bool(requests[name]())] += 1

        running = [pool.submit(run, each) for each in requests]
        try:
            for server in site.cluster.servers:
                server.signal(how)
                time.sleep(6)
                server.kill()
                server.start()
                time.sleep(2)
        finally:
            done.set()
        for each in running:
            each.result()
        print(results)
        assert results.pop(("write", False), 0) <= 3  # one in flight per failure
        assert set(results) == {(each, True) for each in requests}


def listed_events(api):
    """Fires events with filters, and returns those that the agent lists."""
    queries = ("node=x", "node=0.0", "service=store", "service=^db", "service=db&tag=lu")
    for number, query in enumerate((*queries, "service=db&tag=x", "service=app&tag=blue", "")):
        api.put(f"event/fire/e{number}?{query}")
    until(lambda: api.get("event/list?name=e7"), "the last event is listed")
    return sorted(each["Name"] for each in api.get("event/list"))


def visible(api):
    """Returns the local and the catalog's services and checks."""
    fields = ("CheckID", "Name", "Notes", "ServiceID", "ServiceName", "Status")
    checks = (api.get("agent/checks").values(), api.get(f"health/node/{NODE}"))
    services = (
        api.get("agent/services"),
        (api.get(f"catalog/node/{NODE}") or {}).get("Services", {}),
    )
    names = ("ID", "Service", "Tags", "Port", "Address", "Meta", "Weights")
    return (
        [sorted([row[name] for name in fields] for row in rows) for rows in checks],
        [
            [
                [row[name] or None for name in names]
                for id_, row in sorted(rows.items())
                if id_ != "consul"
            ]
            for rows in services
        ],
    )


@pytest.mark.slow
def test_consul_behaves_alike_and_its_saved_state_is_adopted(site, tmp_path):
    tcp = {"tcp": f"localhost:{site.member.port}", "interval": "1s"}
    web = {"name": "web", "check": {"ttl": "1h"}, "checks": [tcp]}
    site.write("a", service=web, check={"name": "disk", "ttl": "1h", "status": "passing"})
    (extra := tmp_path / "extra.hcl").write_text('service { name = "extra" port = 1 }')
    # Without -dev, which is the second argument, Consul saves its state.
    (wrapper := tmp_path / "consul").write_text(
        f'#!/bin/sh\nexec {require("consul")} agent "$3" -config-dir={site.files}\n'
    )
    wrapper.chmod(0o755)
    settings = {"server": True, "bootstrap": True, "data_dir": str(tmp_path / "saved")}
    steps = (
        lambda api: api.put(REGISTER, {**APP, "Checks": [tcp], "Tags": ["a"], "Meta": {"k": "v"}}),
        lambda api: api.put("agent/check/pass/service:app:1"),
        lambda api: api.put("agent/check/update/service:web:2", {"Status": "warning"}),
        lambda api: api.put(REGISTER, APP),
        lambda api: api.put("agent/check/pass/service:app"),
        lambda api: api.put(f"{REGISTER}?replace-existing-checks=true", APP),
        lambda api: api.put("agent/check/register", {"Name": "n", **tcp}),
        lambda api: api.put("agent/check/register", {"Name": "s", "ServiceID": "web", **tcp}),
        lambda api: api.put("agent/check/deregister/n"),
        lambda api: api.cli("services", "register", extra),
        lambda api: api.cli("services", "deregister", "-id=extra"),
        lambda api: api.cli("lock", "job", "echo locked"),
        lambda api: api.cli("maint", "-enable", "-service=web", "-reason=r"),
        lambda api: api.cli("maint"),
        lambda api: site.write("b", service={"name": "new"}) or api.cli("reload"),
        lambda api: api.send("GET", "agent/health/service/name/app?format=text"),
        lambda api: api.put(REGISTER, {"ID": "db-1", "Name": "store", "Tags": ["blue"]}),
        listed_events,
        lambda api: api.cli("maint", "-enable"),
        lambda api: api.send("GET", "agent/health/service/id/app?format=text"),
    )
    agent = site.start(f"--node={NODE}")
    with real_consul(str(wrapper), tmp_path / "real", settings) as running:
        consul = Api(running.http_port)
        for number, step in enumerate(steps):
            assert step(site.local) == step(consul), number
            try:
                until(lambda: visible(site.local) == visible(consul), timeout_s=2)
            except AssertionError:
                assert visible(site.local) == visible(consul), number
        expected = visible(consul)
    assert agent.stop() == 0
    site.start(f"--node={NODE}", f"--data-dir={tmp_path / 'saved'}")
    until(lambda: visible(site.local) == expected, "Consul's state is adopted", 3)
