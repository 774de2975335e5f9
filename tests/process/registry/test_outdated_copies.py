"""A copy of an instance that is registered again undoes no later change."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from kvstore.client import Client
from kvstore.client.errors import InvalidRequestError, PreconditionError
from kvstore.client.registry import Instance
from tests.process.registry.test_service_commands import Shell
from tests.support.servers import make_cluster

pytestmark = [pytest.mark.integration, pytest.mark.process]


@pytest.fixture(scope="module")
def shell(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shell]:
    with make_cluster(tmp_path_factory.mktemp("server")) as cluster:
        yield Shell(f"--endpoints={cluster.endpoints}")


def test_python_client(shell: Shell) -> None:
    new = Instance(service="api", id="a", address="10.0.0.1", ports={"http": 80}, ttl_s=600)
    with Client(shell.endpoints) as client:
        registry = client.registry
        old = registry.register_instance(new).instance
        moved = registry.register_instance(replace(old, address="10.0.0.2")).instance
        with pytest.raises(PreconditionError, match=f"changed at revision {moved.mod_revision}"):
            registry.register_instance(replace(old, weight=2))
        assert list(registry.get_instances("api")) == [moved]

        registry.deregister("api", "a")
        with pytest.raises(PreconditionError, match="it is not registered"):
            registry.register_instance(moved)
        with pytest.raises(InvalidRequestError, match="needs its ID"):
            registry.register_instance(replace(moved, id=""))
        assert registry.register_instance(replace(moved, mod_revision=0)).created


def test_register_command(shell: Shell, tmp_path: Path) -> None:
    shell.run("register", "pay", "--id=a", "--port=8080")
    old = json.dumps(shell.json("get", "pay")[0])
    shell.run("register", "pay", "--json=-", "--weight=2", given=old)
    (tmp_path / "old.json").write_text(old)
    rejected = shell.run_process("register", "pay", f"--json={tmp_path / 'old.json'}", code=1)
    assert "read it again" in rejected.stderr
    shell.run("register", "pay", "--json=-", "--id=b", given=old)
    assert [(each["id"], each["weight"]) for each in shell.json("get", "pay")] == [
        ("a", 2),
        ("b", 1),
    ]
