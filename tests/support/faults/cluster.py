"""A multi-process cluster behind a peer proxy, with helpers for fault injection."""

from __future__ import annotations

import errno
import os
import random
import shutil
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path

import grpc
import pytest

from kvstore.base.disk_size import required_disk_bytes
from kvstore.pb import rpc_pb2
from tests.support.builds import ROOT
from tests.support.faults.proxy import PeerProxy
from tests.support.rpc import Rpc
from tests.support.servers import KVSTORE, Server, make_cluster
from tests.support.time_limits import until

_LOCAL_LIST = rpc_pb2.MemberListRequest(linearizable=False)

__all__ = (
    "EXIT_CORRUPT",
    "FLAGS",
    "HEALTHY_S",
    "FaultCluster",
    "cli",
    "documented_disks",
    "mounted",
    "fill_disk",
    "until",
)

FLAGS = ("--snapshot-catchup-entries=100", "--snapshot-count=100")
"""Makes a member that missed slightly more than 100 writes need a snapshot."""

EXIT_CORRUPT = 5

HEALTHY_S = 30.0
"""Time limit on a two-core host for all members to serve and agree after a fault. An election takes
two seconds and a process start one or two."""


_TMPFS_BYTES_MAX = 2 * 1024**3


@contextmanager
def documented_disks(servers: Sequence[Server], quota_bytes: int) -> Iterator[None]:
    """Gives each server, before it starts, a disk with exactly the space that the quota needs.

    A large one is an ext4 image, because a tmpfs would take too much memory.
    """
    size_bytes = required_disk_bytes(quota_bytes)
    with ExitStack() as stack:
        for server in servers:
            directory = server.data_dir
            directory.mkdir(mode=0o700)
            if size_bytes <= _TMPFS_BYTES_MAX:
                stack.enter_context(mounted(directory, mib=size_bytes >> 20))
            else:
                image = directory.with_suffix(".ext4")
                stack.callback(image.unlink, missing_ok=True)
                make = ["mkfs.ext4", "-q", "-m0", str(image), f"{size_bytes * 9 // 8 >> 20}m"]
                subprocess.run(make, check=True, capture_output=True)
                stack.enter_context(_mounted(directory, "-o", "loop,discard", str(image)))
                fill_disk(directory, size_bytes)
            directory.chmod(0o700)
        yield


def mounted(directory: Path, *, mib: int) -> AbstractContextManager[None]:
    """Mounts a tmpfs of the given size at `directory`. Requires root."""
    return _mounted(directory, "-t", "tmpfs", "-o", f"size={mib}m", "tmpfs")


@contextmanager
def _mounted(directory: Path, *arguments: str) -> Iterator[None]:
    command = ["mount", *arguments, str(directory)]
    if os.geteuid() != 0 or shutil.which("mount") is None:
        pytest.skip("mounting a file system requires root")
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        pytest.skip(f"cannot mount a file system here: {done.stderr.strip()}")
    try:
        yield
    finally:
        # The subprocesses of a killed member take a moment to notice.
        until(lambda: not subprocess.run(["umount", str(directory)]).returncode, "the unmount", 2)


def fill_disk(directory: Path, leave_bytes: int = 0) -> Path:
    """Fills the disk until `leave_bytes` remain and returns the ballast file."""
    ballast = directory / "ballast"

    def try_allocate() -> bool:
        """Returns False if a concurrent write, such as a snapshot, used up the space."""
        with ballast.open("wb") as file:
            size_bytes = shutil.disk_usage(directory).free - leave_bytes
            try:
                os.posix_fallocate(file.fileno(), 0, size_bytes)
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise
                return False
        return True

    until(try_allocate, "allocating the ballast file", 15.0)
    return ballast


def cli(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Runs a client or offline command in a subprocess."""
    return subprocess.run(
        [*KVSTORE[:-1], *arguments],
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
        cwd=ROOT,
    )


class FaultCluster:
    """The cluster that faults are injected into. A context manager that starts and stops it."""

    def __init__(self, directory: Path, *, size: int, seed: int, flags: Sequence[str] = ()) -> None:
        self.rng = random.Random(seed)
        self.fired: Counter[str] = Counter()
        """Injected faults by kind, excluding those of the proxy."""
        self.checked = 0
        """Number of offline data directory checks that passed."""
        self.cluster = make_cluster(directory, size=size, extra=(*FLAGS, *flags))
        self.proxy = PeerProxy(random.Random(seed))
        self._exit_stack = ExitStack()

    def __enter__(self) -> FaultCluster:
        with ExitStack() as stack:
            stack.enter_context(self.proxy)
            for server in self.servers:
                server.advertised_peer_port = self.proxy.add(server.name, server.peer_port)
            members = ",".join(f"{server.name}={server.peer_url}" for server in self.servers)
            for server in self.servers:
                server.cluster = members
            stack.enter_context(self.cluster)
            self._exit_stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._exit_stack.close()

    # ---- member roles ----

    @property
    def servers(self) -> list[Server]:
        return self.cluster.servers

    @property
    def size(self) -> int:
        return len(self.servers)

    def leader(self) -> Server:
        """Waits for a member that a majority, including itself, reports as leader."""
        found: list[Server] = []

        def find_leader() -> bool:
            views = {server.name: self.view(server) for server in self.servers}
            for server in self.servers:
                votes = list(views.values()).count(server.name)
                if views[server.name] == server.name and votes > self.size // 2:
                    found.append(server)
            return found

        until(find_leader, "no leader", HEALTHY_S)
        return found[0]

    def view(self, server: Server) -> str | None:
        """Returns the name of the leader according to this member."""
        if not server.running:
            return None
        try:
            with Rpc(server.endpoint, timeout_s=1.0) as rpc:
                leader = rpc.status().leader
                members = rpc.call("Cluster", "MemberList", _LOCAL_LIST).members
        except grpc.RpcError:
            return None
        return next((member.name for member in members if leader == member.ID), None)

    def shuffled(self, servers: Sequence[Server] | None = None) -> list[Server]:
        chosen = list(self.servers if servers is None else servers)
        self.rng.shuffle(chosen)
        return chosen

    def followers(self) -> list[Server]:
        """Returns all members except the leader, in random order."""
        return self.by_rank()[1:]

    def by_rank(self) -> list[Server]:
        """Returns the leader, followed by the other members in random order."""
        leader = self.leader()
        others = [server for server in self.servers if server is not leader]
        return [leader, *self.shuffled(others)]

    def id_of(self, name: str) -> int:
        """Returns the member ID, looked up on any member that responds."""
        for server in self.servers:
            if not server.running:
                continue
            try:
                with Rpc(server.endpoint, timeout_s=2.0) as rpc:
                    members = rpc.call("Cluster", "MemberList", _LOCAL_LIST).members
            except grpc.RpcError:
                continue
            for member in members:
                if member.name == name:
                    return int(member.ID)
        raise AssertionError(f"member {name} not found")

    # ---- recovery ----

    def check_offline(self, server: Server) -> None:
        """Asserts that `kvstore check` passes on a stopped member."""
        assert not server.running
        # Use a subprocess, because the check forks and this process has gRPC threads.
        command = [
            sys.executable,
            "-m",
            "kvstore.cli.main",
            "check",
            f"--data-dir={server.data_dir}",
        ]
        done = subprocess.run(command, capture_output=True, text=True, check=False, cwd=ROOT)
        assert done.returncode == 0, f"{server.name}: {done.stdout}{done.stderr}"
        self.checked += 1

    def start_all(self) -> None:
        """Starts all stopped members without waiting."""
        for server in self.servers:
            if not server.running:
                server.start(wait=False)

    def wait_healthy(self) -> float:
        """Waits until every member serves linearizable reads without alarms; returns the
        seconds."""
        start = time.monotonic()
        for server in self.servers:
            left_s = HEALTHY_S - (time.monotonic() - start)
            server.wait_ready(max(left_s, 0.1))
        self.leader()
        return time.monotonic() - start
