"""Tests how the CLI connects to kvstore and etcd processes: endpoints, TLS and failures."""

from __future__ import annotations

import os
import signal
import socket
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.support.certificates import CertificateAuthority
from tests.support.cli_output import run
from tests.support.ports import free_ports
from tests.support.servers import KVSTORE, make_cluster
from tests.support.time_limits import until
from tests.support.tools import require

pytestmark = [pytest.mark.compat, pytest.mark.slow, pytest.mark.timeout(240)]


@pytest.fixture(params=["kvstore", "etcd"])
def program(request: pytest.FixtureRequest) -> tuple[str, ...]:
    if request.param == "kvstore":
        return KVSTORE
    return (os.environ.get("KVSTORE_ETCD") or require("etcd"),)


@pytest.fixture
def short_directory() -> Iterator[Path]:
    """A directory whose path fits in a Unix socket address."""
    with tempfile.TemporaryDirectory() as name:
        yield Path(name)


def test_endpoint_forms_and_sizes(program: tuple[str, ...], short_directory: Path) -> None:
    cluster = make_cluster(short_directory, argv=program)
    port = cluster.servers[0].client_port
    urls = [f"http://127.0.0.1:{port}", f"unix://localhost:{port}"]
    forms = [f"localhost:{port}", f"http://127.0.0.1:{port}/", f"[::ffff:127.0.0.1]:{port}"]
    forms.append(f"unix://{short_directory}/localhost:{port}")
    cluster.servers[0].extra = (f"--listen-client-urls={','.join(urls)}",)
    with cluster:
        for form in forms:
            assert run(f"--endpoints={form}", "put", "k", "v").stdout == b"OK\n"
        at = f"--endpoints={cluster.endpoints}", "--command-timeout=30s"
        for number in range(8):
            assert run(*at, "put", f"big{number}", stdin=os.urandom(1_400_000)).code == 0
        assert len(run(*at, "get", "big", "--prefix").stdout) > 8 * 1_400_000
        for size in (1_700_000, 20_000_000):
            assert run(*at, "put", "k", stdin=bytes(size)).code == 1
        assert run(*at, "put", "", "v").code == 1
        assert run(*at, "service", "get", "none").code == (0 if program == KVSTORE else 4)
        assert run(*at, "--user=a:b", "get", "k").stdout == b"k\nv\n"
        assert run(*at, "--token=a\nb", "get", "k").code != 0
        assert "may or may not" in run(*at, "--command-timeout=0", "put", "k", "v").stderr
        wrong = f"--endpoints=https://{cluster.endpoints}", "--insecure-skip-tls-verify"
        output = run(*wrong, "--command-timeout=2s", "get", "k")
        assert output.code == 2
        assert "does not use TLS" in output.stderr


def test_tls_and_authentication(program: tuple[str, ...], tmp_path: Path) -> None:
    authority, other = (CertificateAuthority(tmp_path / name, name) for name in ("ca", "other"))
    own, root, foreign = authority.issue("m", ["127.0.0.1"]), authority.issue("root"), other.issue()
    nameless = authority.issue()
    cluster = make_cluster(tmp_path, argv=program)
    address = cluster.endpoints
    cluster.servers[0].extra = (
        *(f"--{each}-client-urls=https://{address}" for each in ("listen", "advertise")),
        *(f"--cert-file={own.cert}", f"--key-file={own.key}"),
        *(f"--trusted-ca-file={authority.file}", "--client-cert-auth"),
    )
    at, ca = f"--endpoints={address}", f"--cacert={authority.file}"
    as_root = f"--cert={root.cert}", f"--key={root.key}"
    anonymous = at, ca, f"--cert={nameless.cert}", f"--key={nameless.key}"
    with cluster:
        value = os.urandom(1_400_000)
        assert run(at, ca, *as_root, "put", "k", stdin=value).code == 0
        assert run(at, ca, *as_root, "get", "k").stdout == b"k\n" + value + b"\n"
        assert run(at, ca, *as_root, "put", "k", stdin=bytes(20_000_000)).code == 1
        assert run(at, "--insecure-skip-tls-verify", *as_root, "put", "k", "v").code == 0
        for flags, problem in (
            ((at, f"--cacert={other.file}", *as_root), "was not signed by a CA in"),
            ((at, *as_root), "that the system trusts"),
            ((at.replace("127.0.0.1", "localhost"), ca, *as_root), "not localhost"),
            ((at, ca), "certificate"),
            ((at, ca, f"--cert={foreign.cert}", f"--key={foreign.key}"), "certificate"),
            ((at,), "requires TLS"),
        ):
            output = run(*flags, "--command-timeout=2s", "put", "k", "v")
            assert (output.code, problem in output.stderr) == (2, True), output
        for setup in (
            "user add root:r",
            "user grant-role root root",
            "user add a:b",
            "auth enable",
        ):
            assert run(at, ca, *as_root, *setup.split()).code == 0
        assert run(at, ca, *as_root, "get", "k").stdout == b"k\nv\n"
        assert run(*anonymous, "--user=root:r", "put", "k", "v").stdout == b"OK\n"
        assert "authentication failed" in run(*anonymous, "--user=root:x", "del", "k").stderr
        assert "permission denied" in run(*anonymous, "--user=a:b", "del", "k").stderr
        assert "invalid auth token" in run(*anonymous, "--token=x.1", "get", "k").stderr
        assert run(*anonymous, "get", "k").code == 1


def test_failures_of_members(program: tuple[str, ...], tmp_path: Path) -> None:
    with make_cluster(tmp_path, size=3, argv=program) as cluster:
        first, second, third = cluster.servers
        at = f"--endpoints={cluster.endpoints}", "--dial-timeout=500ms"
        for fail in (partial(first.signal, signal.SIGSTOP), first.kill):
            fail()
            until(lambda: run(f"--endpoints={second.endpoint}", "put", "k", "v").code == 0)
            assert run(*at, "put", "k", "v").stdout == b"OK\n"
            assert run(*at, "get", "k").stdout == b"k\nv\n"
        second.kill()
        until(lambda: not third.healthy())
        assert run(*at, "get", "k", "--consistency=s").stdout == b"k\nv\n"
        for command in (("get", "k"), ("put", "k", "v")):
            argv = f"--endpoints={third.endpoint}", "--command-timeout=1s", *command
            if program == KVSTORE:
                assert run(*argv).code == 1
            else:  # etcd waits for the deadline, and its error then races with grpcio's timer
                output = run(*argv)
                assert (output.code, "context deadline exceeded" in output.stderr) == (1, True)


@pytest.mark.parametrize("command", ["get k", "put k v"])
def test_unreachable_endpoints(command: str, tmp_path: Path) -> None:
    argv = "--dial-timeout=200ms", "--command-timeout=1s", *command.split()
    with (
        socket.create_server(("127.0.0.1", 0)) as hung,
        socket.create_server(("127.0.0.1", 0), backlog=0) as full,
        socket.create_connection(full.getsockname()),
    ):
        for port in (*free_ports(1), hung.getsockname()[1], full.getsockname()[1]):
            assert run(f"--endpoints=127.0.0.1:{port}", *argv).code == 2
        secure = f"--endpoints=https://127.0.0.1:{hung.getsockname()[1]}"
        assert run(secure, f"--cacert={CertificateAuthority(tmp_path).file}", *argv).code == 2
        slow = f"--endpoints=127.0.0.1:{hung.getsockname()[1]}", *argv, "--dial-timeout=9s"
        assert run(*slow).code == 1
    assert run(f"--endpoints=localhost:{free_ports(1)[0]}", *argv).code == 2
    assert run(f"--endpoints=unix://{tmp_path}/none", *argv).code == 2
