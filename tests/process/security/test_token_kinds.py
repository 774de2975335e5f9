"""Runs the authentication tests with the kinds of token that the regular run does not use."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import token_kinds

TESTS = Path(__file__).parents[2]
MODULES = {
    "unit/frontends": "cached_responses denied_writes etcd_json new_credentials stalled_renewals",
    "unit/extensions/consul": "txn_objects",
    "unit/extensions/consul/acl": "tokens",
    "unit/extensions/consul/http": "fast_path",
    "unit/extensions/consul/kv": "users",
    "unit/extensions/consul/sessions": "checks",
    "unit/extensions/consul/snapshot": "snapshot",
    "unit/extensions/eureka": "logins",
    "unit/extensions/mesh/ext_authz": "limits",
    "unit/frontends/grpc": "auth authorization endpoint_slices registry_users",
    "unit/extensions/mesh/services": "identity mesh",
    "unit/extensions/ui": "permissions",
    "unit/extensions/mesh/xds": "service",
    "process/client": "security",
    "process/security": "logins secrets",
    "process/zookeeper": "port",
}


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("directory", MODULES)
@pytest.mark.parametrize("kind", token_kinds.KINDS[1:])
def test_authentication(kind: str, directory: str) -> None:
    files = [TESTS / directory / f"test_{name}.py" for name in MODULES[directory].split()]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-m", "not slow and not nightly", *files],
        env={**os.environ, token_kinds.VARIABLE: kind},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout[-10_000:]
