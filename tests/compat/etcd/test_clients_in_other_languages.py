"""Tests etcd clients in other languages against a three-member cluster with a leader failover."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.servers import make_cluster
from tests.support.third_party import build, build_go, run, sources
from tests.support.tools import require

pytestmark = [pytest.mark.compat, pytest.mark.slow, pytest.mark.timeout(1_800)]


def go(directory: Path) -> list[str]:
    return [build_go("go", directory)]


def valkeyrie(directory: Path) -> list[str]:
    """Builds a client of valkeyrie, the library that Traefik uses to read its configuration."""
    return [build_go("valkeyrie", directory)]


def node(directory: Path) -> list[str]:
    source_dir = sources("node", directory)
    build(source_dir, "npm", "install", "--no-audit", "--no-fund", "--ignore-scripts")
    return [require("node"), str(source_dir / "use_etcd3.js")]


def java(directory: Path) -> list[str]:
    source_dir = sources("java", directory)
    build(source_dir, "mvn", "-q", "-B", "package", "dependency:copy-dependencies")
    return [
        require("java"),
        "-cp",
        f"{source_dir}/target/classes:{source_dir}/target/dependency/*",
        "UseJetcd",
    ]


def rust(directory: Path) -> list[str]:
    source_dir = sources("rust", directory)
    protoc = directory / "protoc"  # the client's build runs protoc; use the one in grpc_tools
    protoc.write_text(f'#!/bin/sh\nexec "{sys.executable}" -m grpc_tools.protoc "$@"\n')
    protoc.chmod(0o755)
    build(source_dir, "cargo", "build", "-q", "--target-dir", "target", PROTOC=str(protoc))
    return [str(source_dir / "target" / "debug" / "unchanged")]


@pytest.mark.parametrize("program", [go, java, node, rust, valkeyrie])
def test_client_works_unchanged(program: Callable[[Path], list[str]], tmp_path: Path) -> None:
    command = program(tmp_path)
    secret = tmp_path / "secret"
    secret.write_bytes(b"s" * 64)
    signed = f"--auth-token=jwt,sign-method=HS256,priv-key={secret}"
    with make_cluster(tmp_path, size=3, extra=[signed]) as cluster:
        output = run(command, cluster)
    assert output.endswith(f"{program.__name__}: all passed\n"), output
