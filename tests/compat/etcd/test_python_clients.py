"""Tests third-party Python clients, each with its own dependencies, while their member is
killed."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.support.external.haproxy import front, leader_first
from tests.support.servers import make_cluster
from tests.support.third_party import SOURCES, libraries, run

CLIENTS = {
    # Its generated code needs protobuf 3. It works with this environment's grpcio and setuptools.
    "etcd3": (
        *("--no-deps", "--no-build-isolation"),
        *("etcd3==0.12.0", "protobuf==3.20.3", "six", "tenacity==6.1.0"),
    ),
    "aetcd": (),  # installed with the test dependencies
    "etcd3gw": ("etcd3gw==2.8.0",),
}

pytestmark = [pytest.mark.integration, pytest.mark.compat, pytest.mark.timeout(300)]


@pytest.mark.parametrize(
    "name", ["etcd3", "aetcd", pytest.param("etcd3gw", marks=pytest.mark.slow)]
)
def test_client_works_unchanged(name: str, tmp_path: Path) -> None:
    path = str(libraries(name, *CLIENTS[name])) if CLIENTS[name] else ""
    command = [sys.executable, SOURCES / f"use_{name}.py", tmp_path / "snapshot.db"]
    protobuf = "python" if name == "etcd3" else "upb"
    with make_cluster(tmp_path, size=3) as cluster:
        members = {each.name: each.endpoint for each in cluster.servers}
        with front(tmp_path, *(members[each] for each in leader_first(cluster))) as address:
            output = run(
                command,
                cluster,
                address,
                PYTHONPATH=path,
                PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION=protobuf,
            )
    assert output.endswith(f"{name}: all passed\n"), output
