"""`service import` copies the policies, roles and tokens of a real Consul."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import Client, users
from tests.compat.consul_differential.pair import Side
from tests.support.builds import environment
from tests.support.consul.hashicorp import http_json
from tests.support.consul.real import ANONYMOUS, MANAGEMENT_TOKEN, real_consul, with_acls
from tests.support.consul.registries import enable_authentication
from tests.support.ports import free_ports
from tests.support.servers import Cluster, make_cluster
from tests.support.third_party import started
from tests.support.time_limits import until
from tests.support.tools import require

pytestmark = [pytest.mark.compat, pytest.mark.slow, pytest.mark.timeout(300)]

KEYS = ("a/1", "a/secret", "b/1")


class Api(Side):
    def put(self, path: str, **body: Any) -> Any:
        response = self.request("PUT", f"/v1/{path}", body)
        assert response.status == 200, response.body
        return response.data

    def policy(
        self, name: str, prefix: str, level: str = "write", id_: str = "", **more: Any
    ) -> str:
        rules = f'key_prefix "{prefix}" {{ policy = "{level}" }}'
        return self.put(f"acl/policy/{id_}".rstrip("/"), Name=name, Rules=rules, **more)["ID"]

    def issue(self, *policies: str, id_: str = "", **more: Any) -> tuple[str, str]:
        links = [{"Name": name} for name in policies]
        token = self.put(f"acl/token/{id_}".rstrip("/"), Policies=links, **more)
        return token["AccessorID"], token["SecretID"]

    def delete(self, kind: str, id_: str) -> None:
        assert self.request("DELETE", f"/v1/acl/{kind}/{id_}").status == 200

    def writable(self, secret: str) -> list[str]:
        return [
            key for key in KEYS if self.request("PUT", f"/v1/kv/{key}", 1, secret).status == 200
        ]


@dataclass
class Migration:
    source: Api
    target: Api
    cluster: Cluster

    def command(self, *flags: str, host: str = "127.0.0.1") -> list[str]:
        start = [sys.executable, "-m", "kvstore.cli.main", "service", "import", "--from=consul"]
        url = f"http://{host}:{self.source.http_port}"
        return [*start, url, f"--endpoints={self.cluster.endpoints}", *flags]

    @property
    def variables(self) -> dict[str, str]:
        return {"CONSUL_HTTP_TOKEN": MANAGEMENT_TOKEN, "KVSTORE_TOKEN": self.target.token}

    def run(self, *flags: str, host: str = "127.0.0.1", code: int = 0, **variables: str) -> str:
        env = environment(**self.variables | variables)
        done = subprocess.run(
            self.command(*flags, host=host), env=env, capture_output=True, text=True
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr


@contextmanager
def migration(
    directory: Path, *flags: str, secured: bool = True, config: dict | None = None, **acl: object
) -> Iterator[Migration]:
    (port,) = free_ports(1)
    flags = (f"--listen-consul=127.0.0.1:{port}", *flags)
    with (
        real_consul(
            require("consul"), directory / "consul", with_acls(**acl) | (config or {})
        ) as consul,
        make_cluster(directory / "kvstore", extra=flags) as cluster,
        closing(Api("Consul", consul.http_port, 0)) as source,
        closing(Api("kvstore", port, 0)) as target,
    ):
        until(lambda: http_json(f"127.0.0.1:{port}", "status/leader")[0] == 200)
        source.token = MANAGEMENT_TOKEN
        target.token = enable_authentication(cluster) if secured else ""
        yield Migration(source, target, cluster)


def test_tokens_keep_their_secrets_and_permissions(tmp_path: Path) -> None:
    audit = tmp_path / "audit.log"
    with migration(tmp_path, f"--audit-log={audit}") as both:
        source, target = both.source, both.target
        source.policy("a", "a/")
        source.policy("b", "b/")
        source.policy("hide", "a/secret", "deny")
        source.put("acl/role", Name="r", Policies=[{"Name": "hide"}])
        accessor, secret = source.issue("a", Roles=[{"Name": "r"}], ExpirationTTL="1h")
        source.issue("b", id_=ANONYMOUS)
        source.put("acl/create", ID="old-hcl", Rules='key "a/" { policy = "write" }')
        rules = {"key": {"": {"policy": "write"}, "a/s": {"policy": "deny"}}}
        source.put("acl/create", ID="old-json", Rules=json.dumps(rules))
        source.put("acl/create", ID="old-root", Type="management")
        until(lambda: all(x["AccessorID"] for x in source.request("GET", "/v1/acl/tokens").data))
        secrets = (secret, "old-hcl", "old-json", "old-root", MANAGEMENT_TOKEN)

        preview = both.run("--dry-run")
        assert not any(map(target.writable, ("", *secrets)))
        output = both.run()
        assert output == preview.replace("dry run, no changes made: ", "")
        assert "ACLs: 11 copied, 1 changed\n" in output
        for each in ("", *secrets):
            assert target.writable(each) == source.writable(each) != []
        there, here = (x.request("GET", f"/v1/acl/token/{accessor}").data for x in (source, target))
        assert here["ExpirationTime"][:19] == there["ExpirationTime"][:19]
        assert all(here[name] == there[name] for name in ("CreateTime", "Policies", "Roles"))
        assert both.run() == "ACLs: 12 unchanged\nnothing\n"
        both.run("--clean")
        assert target.writable(secret) == ["a/1"]
        until(lambda: accessor in audit.read_text())
        logs = output + audit.read_text() + both.cluster.servers[0].log()
        assert not [each for each in secrets if each in logs]


def test_follow_applies_changes_and_revocations(tmp_path: Path) -> None:
    with migration(tmp_path) as both:
        source, target = both.source, both.target
        _, own = target.issue("global-management")
        with started(both.command("--follow"), tmp_path / "log", **both.variables):
            until(lambda: target.writable(MANAGEMENT_TOKEN))
            policy = source.policy("p", "a/1")
            accessor, secret = source.issue("p")
            source.issue("p", id_=ANONYMOUS)
            until(lambda: target.writable(secret) == target.writable("") == ["a/1"])
            source.policy("p", "b/", id_=policy)
            until(lambda: target.writable(secret) == ["b/1"])
            both.cluster.servers[0].kill()
            source.delete("token", accessor)
            source.issue(id_=ANONYMOUS)
            both.cluster.servers[0].start()
            target.close()
            until(lambda: http_json(f"127.0.0.1:{target.http_port}", "status/leader")[0] == 200)
            until(lambda: not target.writable(secret) + target.writable(""), "the revocation", 60)
        assert target.writable(own) == list(KEYS)


def test_reused_names_and_accessors(tmp_path: Path) -> None:
    with migration(tmp_path) as both:
        source, target = both.source, both.target
        first, second, third = (source.policy(*each) for each in zip("xyz", KEYS, strict=True))
        accessor, old = source.issue("x")
        both.run()
        source.delete("policy", third)
        source.policy("z", KEYS[0], id_=first)
        source.policy("x", KEYS[1], id_=second)
        source.policy("y", KEYS[2])
        source.delete("token", accessor)
        _, new = source.issue("x", "y", AccessorID=accessor)
        assert "left out" not in both.run()
        assert (target.writable(old), target.writable(new)) == ([], list(KEYS[1:]))
        source.delete("token", accessor)
        assert f"kept      token {accessor}" in both.run(host="localhost")


def test_token_is_not_copied_without_a_policy(tmp_path: Path) -> None:
    with migration(tmp_path, "--datacenter=other") as both:
        source, target = both.source, both.target
        source.policy("a", "a/")
        accessor, secret = source.issue("a")
        source.issue("a", id_=ANONYMOUS)
        both.run()
        assert target.writable(secret) == target.writable("") != []
        target.policy("taken", "b/")
        source.policy("taken", "a/secret", "deny")
        source.policy("scoped", "a/secret", "deny", Datacenters=["dc1"])
        source.issue("a", "taken", id_=accessor)
        source.issue("a", "scoped", id_=ANONYMOUS)
        output = both.run(code=1)
        assert "has this name" in output and "--datacenter=dc1" in output
        both.run("--accept=token *", "--accept=policy taken", "--accept=policy scoped")
        assert target.writable(secret) == target.writable("") == []


def test_source_token_without_acl_write(tmp_path: Path) -> None:
    with migration(tmp_path) as both:
        source, target = both.source, both.target
        source.policy("b", "b/")
        source.put("acl/policy", Name="reader", Rules='acl = "read"')
        accessor, reader = source.issue("reader")
        both.run()
        _, later = source.issue("b")
        source.issue("reader", "b", id_=accessor)
        output = both.run(code=1, CONSUL_HTTP_TOKEN=reader)
        assert output.count("secret is hidden") == 1 and "agent:read" in output
        assert target.writable(later) == target.writable("<hidden>") == []
        assert "ACLs are not imported" in both.run(CONSUL_HTTP_TOKEN=later)
        assert target.writable(reader) == ["b/1"]


def test_differences_are_reported(tmp_path: Path) -> None:
    with migration(
        tmp_path, secured=False, default_policy="allow", enable_key_list_policy=True
    ) as both:
        both.source.put("agent/service/register", Name="web")
        output = both.run()
        assert (
            "ACLs are not imported: authentication is disabled" in output and "1 copied" in output
        )
        both.target.token = enable_authentication(both.cluster)
        with Client(both.cluster.endpoints, token=both.target.token) as client:
            client.call(users.user_add("sync", None))
            client.call(users.role_add("sync"))
            client.call(
                users.role_grant_permission("sync", "/kvstore/", read=True, write=True, prefix=True)
            )
            client.call(users.user_grant_role("sync", "sync"))
            output = both.run(KVSTORE_TOKEN=client.call(users.token_create("sync")))
        assert "root role" in output and "1 unchanged" in output
        output = both.run()
        assert "default_policy is allow" in output and "enable_key_list_policy is set" in output


def test_rules_of_consul_enterprise_need_acceptance(tmp_path: Path) -> None:
    with migration(tmp_path) as both:
        source, target = both.source, both.target
        rules = 'key_prefix "a/" { policy = "write" }\n'
        nested = rules + 'namespace "default" { key "a/secret" { policy = "deny" } }'
        source.put("acl/policy", Name="nested", Rules=nested)
        source.put("acl/policy", Name="typo", Rules=rules + 'kye "b/1" { policy = "deny" }')
        (_, secret), (accessor, other) = source.issue("nested"), source.issue("typo")
        output = both.run("--dry-run", code=1)
        assert "left out  policy nested" in output and "--accept='policy nested'" in output
        assert "of policy typo have no effect in kvstore: kye" in output
        assert "have no effect in kvstore: namespace" in both.run("--accept=policy nested")
        assert target.writable(secret) == list(KEYS[:2])
        with started(both.command("--follow"), tmp_path / "log", **both.variables) as importer:
            until(lambda: not target.writable(secret), "the acceptance is withdrawn")
            assert target.writable(other)
            source.delete("token", accessor)
            until(lambda: not target.writable(other), "the revocation")
            importer.send_signal(signal.SIGINT)
            assert importer.wait(30) == 1
        assert "migration complete" not in (tmp_path / "log").read_text()


@pytest.mark.parametrize("dns_user", [False, True])
def test_dns_exposes_no_hidden_service(tmp_path: Path, dns_user: bool) -> None:
    flags = [f"--listen-dns=127.0.0.1:{free_ports(1)[0]}", *["--dns-user=dns"] * dns_user]
    with migration(tmp_path, *flags) as both:
        source, target = both.source, both.target
        for name in ("Public_Web", "payroll"):
            source.put("catalog/register", Node="n", Address="10.0.0.1", Service={"Service": name})

        def copied() -> set[str]:
            return set(target.request("GET", "/v1/catalog/services").data)

        source.put("acl/policy", Name="web", Rules='service "Public_Web" { policy = "read" }')
        source.put("acl/policy", Name="nodes", Rules='node_prefix "" { policy = "read" }')
        source.issue("web", id_=ANONYMOUS)
        assert "service public-web  Consul hides" in both.run("--dry-run", code=int(not dns_user))
        source.issue("web", "nodes", id_=ANONYMOUS)
        output = both.run(code=int(not dns_user))
        assert "service payroll  Consul hides" in output and "service public-web" not in output
        assert copied() == {"Public_Web", *["payroll"] * dns_user}
        both.run("--accept=service payroll")
        assert copied() == {"Public_Web", "payroll"}
        source.issue(id_=ANONYMOUS)
        both.run(code=int(not dns_user))
        assert bool(copied()) == dns_user


def test_dns_exposes_no_instance_on_a_hidden_node(tmp_path: Path) -> None:
    with migration(tmp_path, f"--listen-dns=127.0.0.1:{free_ports(1)[0]}") as both:
        source, target = both.source, both.target
        nodes = {"web": ["public1"], "db": ["private1"], "api": ["public1", "private1"]}
        for service, names in nodes.items():
            for node in names:
                address = "10.0.0.1" if node == "public1" else "10.0.0.2"
                source.put(
                    "catalog/register", Node=node, Address=address, Service={"Service": service}
                )
        rules = 'service_prefix "" { policy = "read" } node_prefix "public" { policy = "read" }'
        source.put("acl/policy", Name="dns", Rules=rules)
        source.issue("dns", id_=ANONYMOUS)

        def visible(api: Api, token: str) -> dict[str, set[str]]:
            rows = {x: api.request("GET", f"/v1/catalog/service/{x}", None, token) for x in nodes}
            return {name: {each["Node"] for each in rows[name].data} for name in nodes}

        output = both.run(code=1)
        assert [x for x in nodes if f"service {x}  Consul hides" in output] == ["db", "api"]
        expected = {"web": {"public1"}, "db": set(), "api": {"public1"}}
        assert visible(target, target.token) == visible(source, "anonymous") == expected
        both.run("--accept=service db", "--accept=service api")
        assert visible(target, target.token) == visible(source, source.token)


def test_hidden_service_is_named_if_a_member_does_not_respond(tmp_path: Path) -> None:
    with migration(tmp_path) as both:
        both.source.put("catalog/register", Node="n", Address="10.0.0.1", Service={"Service": "db"})
        assert "Consul hides" not in both.run("--dry-run")
        with Client(both.cluster.endpoints, token=both.target.token) as client:
            client.member_add([f"http://127.0.0.1:{free_ports(1)[0]}"], is_learner=True)
        assert "warning   service db  Consul hides" in both.run("--dry-run")


def test_preflight_lists_what_does_not_carry_over(tmp_path: Path) -> None:
    with migration(tmp_path, config={"recursors": ["127.0.0.1:1"], "domain": "corp"}) as both:
        source = both.source
        for behavior in ("release", "delete"):
            session = source.put("session/create", Behavior=behavior)["ID"]
            source.put(f"kv/{behavior}?acquire={session}")
        source.put("kv/free")
        source.put("config", Kind="service-defaults", Name="web", Protocol="http")
        source.put("agent/service/register", Name="web", Check={"AliasService": "db"})
        proxy = {"DestinationServiceName": "web"}
        source.put("agent/service/register", Name="p", Kind="connect-proxy", Port=1, Proxy=proxy)
        query = {"Name": "q", "Service": {"Service": "web", "Connect": True}}
        assert source.request("POST", "/v1/query", query).status == 200
        until(lambda: source.request("GET", "/v1/catalog/service/p").data)
        with Client(both.cluster.endpoints, token=both.target.token) as client:
            revision = client.range("x").header.revision
            output = both.run("--dry-run", "-w", "json")
            assert client.range("x").header.revision == revision
        lines = [json.loads(each) for each in output.splitlines() if each.startswith("{")]
        warnings = {each["name"]: each["text"] for each in lines if each["what"] == "warning"}
        assert warnings.keys() == {
            *("lock release", "lock delete", "keys", "host 127.0.0.1", "service p", "query: q"),
            *("setting DNSDomain", "setting DNSRecursors", "config/service-defaults: web"),
            "health/state/any: 127.0.0.1/service:web",
        }
        assert "the key does not" in warnings["lock delete"]
        assert "service manager" in warnings["host 127.0.0.1"]
        query |= {"Name": "captured", "Token": MANAGEMENT_TOKEN}
        assert source.request("POST", "/v1/query", query).status == 200
        assert "left out  query captured" in both.run("--dry-run", code=1)
        both.run("--accept=query captured")


def test_follow_completes_a_burst_of_tokens(tmp_path: Path) -> None:
    with migration(tmp_path) as both:
        source, target = both.source, both.target
        with started(both.command("--follow"), tmp_path / "log", **both.variables) as importer:
            until(lambda: "ACLs:" in (tmp_path / "log").read_text(), "the first round", 60)
            importer.send_signal(signal.SIGSTOP)
            issued = {source.issue()[0] for _ in range(400)}
            importer.send_signal(signal.SIGCONT)

            def missing() -> set[str]:
                listed = target.request("GET", "/v1/acl/tokens").data
                return issued - {each["AccessorID"] for each in listed}

            until(lambda: not missing(), "the last slice", 60)
