"""Tests that a real Envoy starts although its first token is outdated."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path

import pytest

from kvstore.client import Client, users
from kvstore.extensions.mesh.agent.envoy.binary import find_envoy
from tests.support import token_kinds
from tests.support.agents import CALLING_SERVICE, Agent
from tests.support.ports import free_ports
from tests.support.servers import make_cluster
from tests.support.time_limits import until

pytestmark = [pytest.mark.compat, pytest.mark.process, pytest.mark.slow]
pytest.importorskip("envoy.config", reason="xds-protos is not installed")


def test_user_is_added_between_login_and_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with make_cluster(tmp_path, extra=["--bcrypt-cost=4", *token_kinds.flags("jwt")]) as cluster:
        with Client(cluster.endpoints) as client:
            client.call(users.user_add("root", "root"))
            client.call(users.user_grant_role("root", "root"))
            client.call(users.auth_enable())
        monkeypatch.setenv("KVSTORE_USER", "root")
        monkeypatch.setenv("KVSTORE_PASSWORD", "root")
        add_user = (
            *(sys.executable, "-m", "kvstore.cli.main", f"--endpoints={cluster.endpoints}"),
            *("--user=root", "--password=root", "user", "add", "colleague:secret"),
        )
        envoy = tmp_path / "envoy"
        envoy.write_text(
            f'#!/bin/sh\n[ "$1" = --version ] || {shlex.join(add_user)} >&2\n'
            f'exec {shlex.quote(find_envoy())} "$@"\n'
        )
        envoy.chmod(0o755)
        (port,) = free_ports(1)
        flags = ("--service=order", "--id=order-0", f"--port={port}", "--mesh", f"--envoy={envoy}")
        flags += ("--allow-plaintext",)
        command = (sys.executable, "-c", CALLING_SERVICE, "order")
        agent = Agent(tmp_path / "order", cluster.endpoints, *flags, "--", *command)
        try:
            until(lambda: "order-0 is UP" in agent.log(), "order is UP", timeout_s=60.0)
        finally:
            agent.stop()
        assert "revision of auth store is old" in agent.log()
