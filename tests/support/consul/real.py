"""A real Consul server in development mode, on loopback and free ports."""

from __future__ import annotations

import json
import subprocess
import urllib.request
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.support.ports import free_ports
from tests.support.time_limits import until

NODE = "127.0.0.1"
"""Consul's node name. A member on loopback gives its local clients the same name."""
ANONYMOUS = "00000000-0000-0000-0000-000000000002"
"""The accessor ID of the anonymous token."""
MANAGEMENT_TOKEN = "5ec2e700-0000-4000-8000-000000000001"


def with_acls(**settings: object) -> dict[str, object]:
    """Returns a configuration that enables ACLs. `settings` adds fields to the `acl` block."""
    tokens = {"master": MANAGEMENT_TOKEN, "agent": MANAGEMENT_TOKEN}
    acl = {"enabled": True, "default_policy": "deny", "tokens": tokens, **settings}
    return {"primary_datacenter": "dc1", "acl": acl}


@dataclass(frozen=True)
class RealConsul:
    """The ports of a running Consul on 127.0.0.1."""

    http_port: int
    dns_port: int
    serf_port: int


@contextmanager
def real_consul(
    binary: str, directory: Path, config: Mapping[str, object] | None = None
) -> Iterator[RealConsul]:
    """Runs Consul until the block ends. `config` adds top-level configuration fields."""
    http, dns, server, serf = free_ports(4)
    settings = {
        "node_name": NODE,
        "datacenter": "dc1",
        "bind_addr": "127.0.0.1",
        "client_addr": "127.0.0.1",
        "disable_update_check": True,
        "log_level": "warn",
        "connect": {"enabled": False},
        "ports": {
            "http": http,
            "dns": dns,
            "server": server,
            "serf_lan": serf,
            "serf_wan": -1,
            "grpc": -1,
        },
        **(config or {}),
    }
    directory.mkdir(parents=True, exist_ok=True)
    config_path, log_path = directory / "consul.json", directory / "consul.log"
    config_path.write_text(json.dumps(settings))
    with log_path.open("wb") as log:
        process = subprocess.Popen(
            [binary, "agent", "-dev", f"-config-file={config_path}"],
            stdout=log,
            stderr=subprocess.STDOUT,
            cwd=directory,
        )

    def registered_itself() -> bool:
        if process.poll() is not None:
            raise RuntimeError(f"Consul exited during startup:\n{log_path.read_text()[-4000:]}")
        url = f"http://127.0.0.1:{http}/v1/health/service/consul?passing&token={MANAGEMENT_TOKEN}"
        try:
            with urllib.request.urlopen(url, timeout=2) as response:
                return bool(json.load(response))
        except OSError:
            return False

    try:
        until(registered_itself, "Consul's startup", 60)
        yield RealConsul(http, dns, serf)
    finally:
        process.kill()
        process.wait()
