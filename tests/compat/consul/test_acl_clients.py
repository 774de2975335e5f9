"""Tests that the `consul` CLI, Vault and Terraform manage ACLs on three members."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.support.consul.hashicorp import Tool, http_json
from tests.support.consul.real import ANONYMOUS
from tests.support.consul.registries import enable_authentication, registries
from tests.support.ports import free_ports
from tests.support.third_party import BUILD_CACHE, build
from tests.support.time_limits import until

pytestmark = [pytest.mark.compat, pytest.mark.slow, pytest.mark.timeout(600)]


class Secured(NamedTuple):
    """The members' Consul addresses and a management token."""

    addresses: list[str]
    root: str

    def tool(self, name: str, directory: Path) -> Tool:
        return Tool(
            name, directory, CONSUL_HTTP_ADDR=self.addresses[0], CONSUL_HTTP_TOKEN=self.root
        )

    def manage(self, path: str, body: Any = None) -> Any:
        status, data = http_json(self.addresses[0], path, body, {"X-Consul-Token": self.root})
        assert status == 200, data
        return data

    def allows(self, token: str, path: str, body: Any = "value") -> bool:
        """Sends a write to every member. They must agree without any delay."""
        statuses = {
            http_json(at, path, body, {"X-Consul-Token": token})[0] for at in self.addresses
        }
        assert statuses in ({200}, {403})
        return statuses == {200}


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    with registries(tmp_path_factory.mktemp("members")) as members:
        for address in members.consul.values():
            until(lambda at=address: http_json(at, "operator/autopilot/health")[0] == 200)
        yield Secured(list(members.consul.values()), enable_authentication(members.cluster))


def writes(prefix: str) -> str:
    return f'key_prefix "{prefix}" {{ policy = "write" }}'


def test_consul_cli(secured: Secured, tmp_path: Path) -> None:
    consul = secured.tool("consul", tmp_path)

    def acl(command: str, *more: str) -> dict[str, str]:
        return dict(re.findall(r"^(\w+): +(.*)", consul("acl", *command.split(), *more), re.M))

    policy = acl("policy create -name=cli", f"-rules={writes('cli/')}")
    assert acl("policy read -name=cli") == acl(f"policy read -id={policy['ID'][:8]}") == policy
    role = acl("role create -name=cli -policy-name=cli -service-identity=web:dc1")
    assert acl("role read -name=cli") == role
    token = acl("token create -role-name=cli -expires-ttl=1h -description=first")
    accessor, secret = token["AccessorID"], token["SecretID"]
    assert acl(f"token read -self -token={secret}") == token
    for kind, id_ in (("policy", policy["ID"]), ("role", role["ID"]), ("token", accessor)):
        assert id_ in consul("acl", kind, "list")
        assert "403" in consul.run("acl", kind, "list", f"-token={secret}").stderr
    consul("services", "register", f"-token={secret}", "-name=web")
    assert not secured.allows(secret, "agent/service/register", {"Name": "db"})
    assert secured.allows(secret, "kv/cli/a") and not secured.allows(secret, "kv/moved/a")

    acl(f"policy update -id={policy['ID']}", f"-rules={writes('moved/')}")
    acl(f"role update -id={role['ID']} -description=changed")
    acl(f"token update -id={accessor} -description=changed -merge-roles")
    assert secured.allows(secret, "kv/moved/a") and not secured.allows(secret, "kv/cli/a")
    clone = acl(f"token clone -id={accessor}")["SecretID"]
    acl(f"token delete -id={accessor}")
    assert secured.allows(clone, "kv/moved/a") and not secured.allows(secret, "kv/moved/a")
    acl("role delete -name=cli")
    assert not secured.allows(clone, "kv/moved/a")

    acl(f"token update -id={ANONYMOUS} -policy-name=cli")
    assert secured.allows("", "kv/moved/a")
    acl("policy delete -name=cli")
    assert not secured.allows("", "kv/moved/a")


def test_vault_issues_and_revokes_tokens(secured: Secured, tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    vault = Tool(
        "vault",
        tmp_path,
        VAULT_ADDR=f"http://{address}",
        VAULT_TOKEN="root",
        AWS_EC2_METADATA_DISABLED="true",
    )
    secured.manage("acl/policy", {"Name": "issuer", "Rules": 'acl = "write"'})
    secured.manage("acl/policy", {"Name": "issued", "Rules": writes("issued/")})
    issuer = secured.manage("acl/token", {"Policies": [{"Name": "issuer"}]})["SecretID"]
    server = ("server", "-dev", "-dev-root-token-id=root", f"-dev-listen-address={address}")
    with vault.started(tmp_path / "vault.log", *server):
        until(lambda: vault.run("secrets", "enable", "consul").returncode == 0, "Vault starts", 120)
        vault("write", "consul/config/access", f"address={secured.addresses[1]}", f"token={issuer}")
        identities = ("service_identities=api:dc1", "node_identities=edge:dc1")
        vault("write", "consul/roles/app", "consul_policies=issued", *identities)
        first, second = (
            json.loads(vault("read", "-format=json", "consul/creds/app")) for _ in range(2)
        )
        token = first["data"]["token"]
        assert secured.allows(token, "kv/issued/a") and not secured.allows(token, "kv/other")
        node = {"Node": "edge", "Address": "10.0.0.1", "Service": {"Service": "api"}}
        assert secured.allows(token, "catalog/register", node)
        assert not secured.allows(token, "catalog/register", {**node, "Node": "other"})

        vault("lease", "revoke", "-sync", first["lease_id"])
        assert not secured.allows(token, "kv/issued/a")
        assert secured.allows(second["data"]["token"], "kv/issued/a")
        # Vault must be able to revoke the lease of a token that an operator has deleted.
        secured.tool("consul", tmp_path)(
            "acl", "token", "delete", "-id", second["data"]["accessor"]
        )
        vault("lease", "revoke", "-sync", second["lease_id"])


TERRAFORM = """
variable "prefix" { default = "first/" }
resource "consul_acl_policy" "app" {
  name        = "terraform"
  datacenters = ["dc1"]
  rules       = jsonencode({ key_prefix = { (var.prefix) = { policy = "write" } } })
}
resource "consul_acl_role" "app" {
  name     = "terraform"
  policies = [consul_acl_policy.app.id]
  service_identities { service_name = "web" }
}
resource "consul_acl_token" "app" {
  description = var.prefix
  roles       = [consul_acl_role.app.name]
  local       = true
  node_identities {
    node_name  = "edge"
    datacenter = "dc1"
  }
}
resource "consul_acl_token_policy_attachment" "anonymous" {
  token_id = "00000000-0000-0000-0000-000000000002"
  policy   = consul_acl_policy.app.name
}
output "accessor" { value = consul_acl_token.app.id }
"""


def test_terraform(secured: Secured, tmp_path: Path) -> None:
    prefix = BUILD_CACHE / "terraform"
    if not (prefix / "plugins").exists():
        install = ("create", "-y", "-c", "conda-forge", "terraform", "terraform-provider-consul")
        build(tmp_path, "micromamba", *install, "-p", str(prefix))
    terraform, consul = (
        secured.tool(name, tmp_path) for name in (f"{prefix}/bin/terraform", "consul")
    )
    (tmp_path / "main.tf").write_text(TERRAFORM)
    terraform("init", f"-plugin-dir={prefix / 'plugins'}")
    terraform("apply", "-auto-approve")
    terraform("plan", "-detailed-exitcode")
    accessor = terraform("output", "-raw", "accessor")
    secret = secured.manage(f"acl/token/{accessor}/clone", {})["SecretID"]
    assert secured.allows(secret, "kv/first/a") and secured.allows("", "kv/first/a")

    terraform("apply", "-auto-approve", "-var=prefix=second/")
    assert secured.allows(secret, "kv/second/a") and not secured.allows(secret, "kv/first/a")

    # Terraform recognizes deleted records by the error, and creates them again.
    consul("acl", "token", "delete", f"-id={accessor}")
    consul("acl", "role", "delete", "-name=terraform")
    consul("acl", "policy", "delete", "-name=terraform")
    assert "4 added" in terraform("apply", "-auto-approve")
    assert "4 destroyed" in terraform("destroy", "-auto-approve")
    assert not secured.allows("", "kv/first/a")
