"""Manages the two compared clusters, which use the same flags and disk and run one at a time.

Both stay up for all runs of a scenario. The inactive one is suspended with SIGSTOP, so that it uses
no CPU. With `fresh`, it is stopped and later restarted on its data instead.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from benchmarks.calls import load, load_batch
from benchmarks.generator.caller import Caller, CallError
from benchmarks.generator.jobs import Job, Outcome
from benchmarks.generator.requests import key_of
from benchmarks.generator.transport import ConnectionSettings
from benchmarks.security import Security
from kvstore.pb import rpc_pb2
from tests.support.builds import ROOT
from tests.support.ports import free_ports
from tests.support.servers import Cluster, Server, make_cluster

__all__ = (
    "FLAGS", "Kind", "Leader", "Side", "StoreError", "environment", "generate", "kinds",
    "memory_mb", "version_of",
)  # fmt: skip

FLAGS = ("--quota-backend-bytes=8589934592",)
"""The flags for both servers, apart from names and addresses. All else is left at its default."""

SETTLE_S = 60.0
FILL_S = 900.0
_HTTP_URLS = "--listen-client-http-urls"
_OURS = (sys.executable, "-m", "kvstore.cli.main", "serve")


class StoreError(Exception):
    """A cluster could not be brought into the state that a run requires."""


class Leader(NamedTuple):
    """One of the leader's ports, and its term, which also changes if it is re-elected."""

    port: int
    term: int


@dataclass(frozen=True, slots=True)
class Kind:
    """A server implementation and its command line."""

    name: str
    argv: tuple[str, ...]

    def version(self) -> str:
        """Returns the first line of the server's `--version` output."""
        program = self.argv if self.name == "etcd" else self.argv[:-1]
        command = [*program, "--version"]
        done = subprocess.run(
            command, capture_output=True, text=True, cwd=ROOT, env=environment(), check=False
        )
        return (done.stdout or done.stderr).strip().splitlines()[0]

    def separate_http(self, cluster: Cluster) -> None:
        """Moves etcd's HTTP API to its own TLS port, as etcd recommends for production.

        On a shared TLS port, etcd serves gRPC through Go's HTTP server, which is much slower.
        """
        if self.name != "etcd":
            return
        usage = subprocess.run([*self.argv, "--help"], capture_output=True, text=True, check=False)
        if _HTTP_URLS in usage.stdout + usage.stderr:  # old patch releases lack the flag
            for server in cluster.servers:
                server.extra += (f"{_HTTP_URLS}=https://127.0.0.1:{free_ports(1)[0]}",)


def kinds() -> tuple[Kind, Kind]:
    """Returns kvstore and etcd: KVSTORE_ETCD, or the newest one found. Raises StoreError."""
    if chosen := os.environ.get("KVSTORE_ETCD"):
        found = [etcd] if (etcd := shutil.which(chosen)) else []
    else:
        directories = [*os.get_exec_path(), "/usr/local/bin", str(Path.home() / "go/bin")]
        found = [
            etcd for directory in directories if (etcd := shutil.which("etcd", path=directory))
        ]
        found += filter(os.path.exists, [str(ROOT / "build/clients/etcd/program")])
    if not found:
        raise StoreError(
            "etcd not found; run apt-get install etcd-server, or set KVSTORE_ETCD=/path/to/etcd"
        )
    return Kind("kvstore", _OURS), max(
        (Kind("etcd", (etcd,)) for etcd in found), key=lambda each: version_of(each.version())
    )


def version_of(output: str) -> tuple[int, ...]:
    """Parses the first version number in `output`, so that 3.10 sorts after 3.9."""
    found = re.search(r"\d+(\.\d+)+", output)
    return tuple(map(int, found[0].split("."))) if found else ()


def environment() -> dict[str, str]:
    """Returns the generator's environment. It always runs from source, so the load is identical."""
    return {**os.environ, "PYTHONPATH": str(ROOT)}


def generate(job: Job) -> Outcome:
    """Runs a job in a separate process."""
    # Flush the previous run's dirty pages, so that they do not affect this one.
    os.sync()
    done = subprocess.run(
        [sys.executable, "-m", "benchmarks.generator"],
        input=job.dumps(),
        capture_output=True,
        text=True,
        cwd=ROOT,
        env=environment(),
        check=False,
        timeout=job.warmup_s + job.seconds + 300,
    )
    if done.returncode != 0:
        raise StoreError(f"the generator failed:\n{done.stderr[-2000:]}")
    return Outcome.loads(done.stdout)


def memory_mb(server: Server) -> dict[str, float]:
    """Returns the process's anonymous and total resident memory in MB."""
    assert server.process is not None
    status = Path(f"/proc/{server.process.pid}/status").read_text()
    fields = dict(line.split(":", 1) for line in status.splitlines())
    return {
        "anonymous": int(fields["RssAnon"].split()[0]) / 1024,
        "resident": int(fields["VmRSS"].split()[0]) / 1024,
    }


@dataclass
class Side:
    """One of the compared clusters."""

    kind: Kind
    cluster: Cluster
    fresh: bool = False
    loaded: tuple[int, int] = (0, 0)
    """The number of keys that have been loaded, and their value size."""
    protection: Security | None = None
    token: str = ""
    """The authentication token for the current run, if authentication is enabled."""
    callers: dict[int, Caller] = field(default_factory=dict, repr=False)
    leader: Server = field(init=False)
    others: contextlib.ExitStack = field(default_factory=contextlib.ExitStack, repr=False)
    """Resources that are closed with this cluster."""
    small: Side | None = None
    """The baseline cluster; see `baseline`."""

    def __post_init__(self) -> None:
        self.leader = self.cluster.servers[0]

    @classmethod
    @contextlib.contextmanager
    def running(
        cls, kind: Kind, directory: Path, nodes: int, *, fresh: bool = False
    ) -> Iterator[Side]:
        """Starts the cluster and suspends it until its first run."""
        home = directory / kind.name
        cluster = make_cluster(home, size=nodes, argv=kind.argv, extra=FLAGS)
        with cluster:
            side = cls(kind, cluster, fresh)
            try:
                side.settle()
                side.suspend()
                yield side
            finally:
                side.disconnect()
                side.others.close()
                shutil.rmtree(home, ignore_errors=True)

    def baseline(self) -> Side:
        """Returns a second, initially empty cluster with the same settings and lifetime."""
        if self.small is None:
            home = self.cluster.servers[0].directory / "baseline"
            self.small = self.others.enter_context(
                Side.running(self.kind, home, len(self.cluster.servers), fresh=self.fresh)
            )
        return self.small

    @contextlib.contextmanager
    def active(self) -> Iterator[Side]:
        """Resumes the cluster for the duration of the block."""
        self.resume()
        try:
            yield self
        finally:
            self.suspend()

    def resume(self) -> None:
        """Resumes the cluster and waits until it is ready."""
        for server in self.cluster.servers:
            if self.fresh and not server.running:
                server.start(wait=False)
            else:
                server.signal(signal.SIGCONT)
        self.settle()

    def suspend(self) -> None:
        self.disconnect()
        for server in self.cluster.servers:
            if self.fresh:
                server.stop()
            elif server.running:
                server.signal(signal.SIGSTOP)

    def disconnect(self) -> None:
        for caller in self.callers.values():
            caller.close()
        self.callers.clear()
        self.token = ""

    def protect(self, protection: Security | None) -> None:
        """Applies the security settings to a new cluster. Raises CallError."""
        self.protection = protection
        if protection is not None and protection.users:
            protection.add_users(self.leader.client_port)

    def connection_settings(self, server: Server | None = None) -> ConnectionSettings:
        """Returns the connection settings, logging in once per run. Raises CallError."""
        if self.protection is None:
            return ConnectionSettings()
        if not self.token:
            self.token = self.protection.log_in((server or self.leader).client_port)
        return self.protection.settings(self.token)

    def call(self, server: Server, path: str, message: bytes, timeout_s: float = 30.0) -> bytes:
        """Sends one call to one member. Raises CallError."""
        try:
            caller = self.callers.get(server.client_port)
            if caller is None:
                settings = self.connection_settings(server)
                caller = self.callers[server.client_port] = Caller(server.client_port, settings)
            return caller(path, message, timeout_s)
        except (CallError, OSError) as error:
            lost = self.callers.pop(server.client_port, None)
            if lost is not None:
                lost.close()
            raise CallError(str(error)) from error

    def settle(self) -> int:
        """Waits until all members agree on a stable leader and serve reads, and returns its term.

        Raises StoreError on timeout.
        """
        deadline = time.monotonic() + SETTLE_S
        before, reason = None, ""
        while time.monotonic() < deadline:
            try:
                now = self._agreed()
                if now is not None and now == before:
                    return now[1]
                before, reason = now, "the members report different leaders"
            except (CallError, OSError) as error:
                before, reason = None, str(error)
            # Require the same result twice, with a delay between the checks.
            time.sleep(0.05 if before is None else 0.3)
        raise StoreError(f"{self.kind.name} did not stabilize within {SETTLE_S:.0f} s: {reason}")

    def find_leader(self) -> Leader:
        """Updates `leader`, and returns its client port and term. Raises StoreError."""
        try:
            term = self.settle()
        finally:
            self.disconnect()
        return Leader(self.leader.client_port, term)

    def _agreed(self) -> tuple[int, int] | None:
        """Returns (leader, term) if all members agree on them and each serves a read."""
        leaders = set()
        for server in self.cluster.servers:
            status = rpc_pb2.StatusResponse.FromString(
                self.call(server, "/etcdserverpb.Maintenance/Status", b"", 3)
            )
            leaders.add((status.leader, status.raftTerm))
            if status.leader == status.header.member_id:
                self.leader = server
            self.revision(server)
        return (
            leaders.pop()
            if len(leaders) == 1 and not any(leader == 0 for leader, _ in leaders)
            else None
        )

    def followers(self) -> list[Server]:
        return [server for server in self.cluster.servers if server is not self.leader]

    def revision(self, server: Server | None = None) -> int:
        """Returns the store's current revision, using a linearizable read."""
        request = rpc_pb2.RangeRequest(key=b"?").SerializeToString()
        response = self.call(server or self.leader, "/etcdserverpb.KV/Range", request, 10)
        return int(rpc_pb2.RangeResponse.FromString(response).header.revision)

    def count(self, expected: int = 1) -> int:
        """Returns the number of the generator's keys in the store.

        Counts a million at a time, because new keys are scanned and a read may take only 30 s.
        """
        total = 0
        for start, end in pairwise([*map(key_of, range(0, expected, 1_000_000)), b"bench0"]):
            request = rpc_pb2.RangeRequest(key=start, range_end=end, count_only=True)
            response = self.call(self.leader, "/etcdserverpb.KV/Range", request.SerializeToString())
            total += rpc_pb2.RangeResponse.FromString(response).count
        return total

    def pids(self) -> list[int]:
        """Returns the members' process IDs, starting with the leader's."""
        processes = [server.process for server in (self.leader, *self.followers())]
        return [process.pid for process in processes if process is not None]

    def fill(self, keys: int, value_bytes: int) -> None:
        """Ensures that keys 0 to `keys` - 1 exist with this value size. Raises StoreError."""
        have, size = self.loaded
        if have >= keys and size == value_bytes:
            return
        self.loaded = (0, 0)
        batch = load(value_bytes)
        settings = self.connection_settings()
        done = generate(
            Job(
                kind="unary",
                ports=[self.leader.client_port],
                connections=4,
                inflight=16,
                seconds=FILL_S,
                warmup_s=0,
                methods=[batch.to_json()],
                keys=keys,
                step=load_batch(value_bytes),
                authority=settings.authority,
                token=settings.token,
            )
        )
        if (count := self.count(keys)) < keys or done.failures:
            timeout = f"loading stops after {FILL_S:g} s; use an idle host, or fewer keys"
            raise StoreError(
                f"{self.kind.name} has only {count:,} of {keys:,} keys: {done.failures or timeout}"
            )
        self.loaded = (max(keys, have if size == value_bytes else 0), value_bytes)
