"""Runs the commands of the authentication guide on a real member."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

from kvstore.client import Client
from tests.support.builds import ROOT, environment
from tests.support.preloading.preloaded import shell_command
from tests.support.servers import make_cluster

pytestmark = [pytest.mark.process, pytest.mark.integration]


def test_token_example_lists_the_services(tmp_path: Path) -> None:
    page = (ROOT / "docs/how-to/authentication.md").read_text()
    blocks = re.findall(r"^```sh\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    # A new password is typed twice.
    command = f"kvstore() {{ {shell_command()} \"$@\" <<< $'secret\\nsecret'; }}"
    with make_cluster(tmp_path, extra=("--bcrypt-cost=4",)) as cluster:
        with Client(cluster.endpoints) as client:
            client.registry.register("orders", address="10.0.0.1", port=80, ttl=120)
        done = subprocess.run(
            ["bash", "-ec", "\n".join([command, *blocks])],
            cwd=tmp_path,
            env=environment(KVSTORE_ENDPOINTS=cluster.endpoints, KVSTORE_PASSWORD="secret"),
            capture_output=True,
            text=True,
            check=False,
        )
    assert done.returncode == 0, done.stderr
    assert "Authentication Enabled" in done.stdout
    assert "orders" in done.stdout.splitlines()[-1]
