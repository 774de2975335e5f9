"""Tests that decisions use monotonic time, so a wall clock jump cannot expire leases or start
elections."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
WALL = {
    ("time", "time"),
    ("time", "time_ns"),
    ("time", "localtime"),
    ("time", "gmtime"),
    ("datetime", "now"),
    ("datetime", "utcnow"),
    ("datetime", "today"),
    ("date", "today"),
    ("host", "wall_s"),
}
ALLOWED = {
    # Log lines have timestamps, and rotated files are named and deleted by date.
    "kvstore/server/logging.py": 1,
    "kvstore/base/log_rotation.py": 2,
    "kvstore/extensions/audit/log.py": 1,
    # The log time in expiry entries timestamps the journal but does not expire anything.
    "kvstore/store/member/runtime.py": 1,
    # Repairs are dated for `kvstore doctor`, and to delay frequent ones across restarts.
    "kvstore/store/member/data/member_files.py": 1,
    # A forced cluster's revision jumps to the Unix time, as after a restore.
    "kvstore/store/member/data/force_new_cluster.py": 1,
    # Display only: the time of a health check and the age of files and events.
    "kvstore/agent/health.py": 1,
    "kvstore/model/checks/probes.py": 1,
    "kvstore/cli/service_output/present.py": 1,
    "kvstore/agent/confinement.py": 1,
    # Shown to users: a condition's `lastTransitionTime`, and whether a token in `mesh explain`
    # has expired.
    "kvstore/extensions/mesh/services/queries.py": 2,
    # `kvstore doctor` compares the members' clocks with this host's, and reports expiry dates.
    "kvstore/extensions/doctor/collection.py": 1,
    "kvstore/extensions/doctor/probe.py": 4,
    # grpcio takes the deadline for connecting as a time of day.
    "kvstore/client/transport/forks.py": 1,
    "kvstore/client/registry/stubs.py": 1,
    # HTTP responses have a Date header.
    "kvstore/frontends/http/response.py": 1,
    # A TTL result outlasts a restart of the agent or its host, by at most its TTL.
    "kvstore/extensions/consul/local_agent/state.py": 2,
    # Envoy reports the time of day at which a connection or stream began.
    "kvstore/extensions/mesh/agent/envoy/terminator.py": 1,
    # Spans have timestamps.
    "kvstore/extensions/tracing/requests.py": 1,
    # A saved backup records when it was taken.
    "kvstore/extensions/backups/cli.py": 1,
    # So does a scheduled one, and after a restart that gives the age of the last backup.
    "kvstore/extensions/backups/job_process.py": 2,
    # Recognizes backups that are dated in the future.
    "kvstore/extensions/backups/selection.py": 1,
    # A restored or mirrored ZooKeeper node gets a modification time, as after a client's write.
    "kvstore/extensions/zookeeper/key_copies.py": 2,
    # The source of wall time, which the simulator replaces.
    "kvstore/store/member/host.py": 1,
    # Certificates, CRLs and signed tokens have expiry dates.
    "kvstore/extensions/mesh/agent/identity.py": 1,
    "kvstore/extensions/mesh/agent/gateway/placeholder.py": 1,
    "kvstore/agent/kubernetes/exec_plugin.py": 1,
    "kvstore/frontends/grpc/authentication.py": 1,
    "kvstore/client/transport/tls_diagnostics.py": 1,
    "kvstore/security/credentials.py": 3,
    "kvstore/security/tls_acceptor.py": 1,
    "kvstore/security/certificate_info.py": 1,
    "kvstore/security/pem_files.py": 1,
    "kvstore/security/pki_directory.py": 2,
    "kvstore/security/certificates.py": 4,
    "kvstore/security/signed_tokens.py": 1,
}
MAY_READ = re.compile(r"time\.\w|date\.\w|wall_s|from time ")
IO_THROTTLE = "kvstore/store/storage/disk.py"
CLOCKLESS = ("raft", "kvstore/store/statemachine", "kvstore/store/watch", "kvstore/store/storage")
"""Packages that receive the time as an argument or need none. The I/O throttle is the exception."""


def uses(tree: ast.AST, names: set[tuple[str, str]]) -> list[int]:
    """Returns the lines that reference or import one of the (module, function) pairs in `names`."""
    lines = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name | ast.Attribute):
            owner = node.value.id if isinstance(node.value, ast.Name) else node.value.attr
            if (owner, node.attr) in names:
                lines.append(node.lineno)
        elif isinstance(node, ast.ImportFrom) and node.module == "time":
            lines += [node.lineno for alias in node.names if ("time", alias.name) in names]
    return lines


def trees(*tops: str) -> Iterator[tuple[str, ast.AST]]:
    """Yields syntax trees one at a time, because holding all of them makes garbage collection
    slow."""
    for top in tops:
        for path in sorted((ROOT / top).rglob("*.py")):
            if not path.name.endswith("_pb2.py") and MAY_READ.search(text := path.read_text()):
                yield str(path.relative_to(ROOT)), ast.parse(text)


@pytest.mark.integration
def test_wall_clock_is_read_only_where_allowed() -> None:
    found = {name: len(uses(tree, WALL)) for name, tree in trees("raft", "kvstore")}
    assert {name: count for name, count in found.items() if count} == ALLOWED


def test_core_packages_read_no_clock() -> None:
    clocks = WALL | {("time", name) for name in ("monotonic", "monotonic_ns", "perf_counter")}
    for name, tree in trees(*CLOCKLESS):
        assert bool(uses(tree, clocks)) == (name == IO_THROTTLE), f"{name} reads a clock"


def test_clock_uses_are_detected() -> None:
    source = "import time, datetime\nfrom time import time\ndatetime.datetime.now()\ntime.time()\n"
    assert sorted(uses(ast.parse(source), WALL)) == [2, 3, 4]
