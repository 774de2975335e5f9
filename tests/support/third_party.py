"""Builds third-party client applications and runs them while the leader is killed."""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
import threading
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.builds import ROOT
from tests.support.servers import Cluster, Server
from tests.support.time_limits import until
from tests.support.tools import require

SOURCES = ROOT / "tests" / "compat" / "clients"
BUILD_CACHE = ROOT / "build" / "clients"


def sources(name: str, directory: Path) -> Path:
    """Copies an application's sources, because its build tools write into the directory."""
    return Path(shutil.copytree(SOURCES / name, directory / name))


def build(directory: Path, tool: str, *arguments: str, **variables: str) -> None:
    """Runs a package manager or compiler. On failure, the error includes its last output."""
    done = subprocess.run(
        [require(tool), *arguments],
        cwd=directory,
        env={**os.environ, **variables},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    assert done.returncode == 0, f"{tool} {' '.join(arguments)}:\n{done.stdout[-4_000:]}"


def install(package: str) -> None:
    """Installs a Debian package, or skips the test if that is not possible."""
    if os.geteuid() or not shutil.which("apt-get"):
        pytest.skip(f"{package} is not installed")
    command = ("apt-get", "install", "-y", "-q", "--no-install-recommends", package)
    build(Path("/"), *command, DEBIAN_FRONTEND="noninteractive")


def build_go(name: str, directory: Path) -> str:
    """Builds the Go main package in the named subdirectory of SOURCES and returns the binary."""
    build_dir = sources(name, directory)
    build(build_dir, "go", "build", "-o", "program", ".", GOFLAGS="-mod=mod")
    return str(build_dir / "program")


def cached_build(name: str, make: Callable[[Path], None]) -> Path:
    """Returns a cached build directory, rebuilding it when the sources change."""
    build_dir, digest = BUILD_CACHE / name, hashlib.sha256()
    for path in sorted((SOURCES / name).rglob("*")):
        if path.is_file():
            digest.update(f"{path.relative_to(SOURCES)}\n".encode() + path.read_bytes())
    mark = build_dir / ".made"
    BUILD_CACHE.mkdir(parents=True, exist_ok=True)
    with (BUILD_CACHE / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # parallel test processes share the cache
        if not mark.exists() or mark.read_text() != digest.hexdigest():
            shutil.rmtree(build_dir, ignore_errors=True)
            make(sources(name, BUILD_CACHE))
            mark.write_text(digest.hexdigest())
    return build_dir


def cached_go_build(name: str, package: str = ".") -> str:
    """Like `build_go`, but cached. `package` may be a dependency of the sources."""

    def make(build_dir: Path) -> None:
        build(build_dir, "go", "build", "-o", "program", package, GOFLAGS="-mod=mod")

    return str(cached_build(name, make) / "program")


def libraries(name: str, *packages: str) -> Path:
    """Returns a cached directory with the given third-party Python packages installed."""
    directory = BUILD_CACHE / name
    mark = directory / ".installed"
    requirements = "\n".join(packages)
    if not mark.exists() or mark.read_text() != requirements:
        # uv takes a fraction of pip's CPU time, but may not be installed.
        for installer in (
            ("uv", "pip", "install", "--python", sys.executable),
            ("pip", "install", "--disable-pip-version-check", "--no-compile"),
        ):
            command = [sys.executable, "-m", *installer, "-q", "--upgrade", f"--target={directory}"]
            installed = subprocess.run([*command, *packages], capture_output=True, text=True)
            if installed.returncode == 0:
                break
        if installed.returncode != 0:
            text = f"{name} could not be installed: {installed.stderr[-500:]}"
            if os.environ.get("KVSTORE_REQUIRE_ALL") == "1":
                pytest.fail(text)
            pytest.skip(text)
        mark.write_text(requirements)
    return directory


@contextmanager
def started(command: Sequence[str], log: Path, **variables: str) -> Iterator[subprocess.Popen[str]]:
    """Runs a process for the duration of the block, with its output in a file."""
    with (
        log.open("w") as out,
        subprocess.Popen(
            command,
            stdout=out,
            stderr=subprocess.STDOUT,
            text=True,
            env={**os.environ, **variables},
        ) as process,
    ):
        try:
            yield process
        finally:
            process.kill()


def leads(server: Server) -> bool:
    """Returns whether the member leads, using its metrics, which need no credentials."""
    with urllib.request.urlopen(f"{server.http}/metrics", timeout=5) as page:
        return b"\netcd_server_is_leader 1" in page.read()


def leader_of(cluster: Cluster) -> Server:
    """Waits for a leader and returns it."""
    found: list[Server] = []

    def is_found() -> bool:
        found.extend(server for server in cluster.servers if leads(server))
        return bool(found)

    until(is_found, "there is a leader")
    return found[0]


def kill_the_leader(cluster: Cluster) -> None:
    """Kills and restarts the leader."""
    leader = leader_of(cluster)
    leader.kill()
    leader.start()


def kill_each(cluster: Cluster) -> None:
    """Restarts each member in turn, so that every client loses its connection."""
    for server in cluster.servers:
        server.kill()
        server.start()


def run(
    command: Sequence[str | Path],
    cluster: Cluster,
    address: str = "",
    timeout_s: float = 180.0,
    kill: Callable[[Cluster], None] = kill_the_leader,
    **variables: str,
) -> str:
    """Runs a client application and returns its output, killing the leader when it requests that.

    The last argument is `address`, or by default the cluster's client endpoints.
    """
    output = ""
    with subprocess.Popen(
        [*command, address or cluster.endpoints],
        env={**os.environ, **variables},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        assert process.stdin is not None and process.stdout is not None
        watchdog = threading.Timer(timeout_s, process.kill)
        watchdog.start()
        try:
            for line in process.stdout:
                output += line
                if line == "kill the leader\n":
                    kill(cluster)
                    process.stdin.write("it is killed\n")
                    process.stdin.flush()
        finally:
            watchdog.cancel()
            process.kill()
    assert process.returncode == 0, output
    return output
