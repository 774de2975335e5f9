"""Tests how an older version's own code handles checks with TLS settings."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from kvstore.model.checks.spec import Check, GrpcProbe, HttpProbe, Probe, TcpProbe
from kvstore.model.instances import Instance, Status, decode, encode
from tests.support import commits

OLDER = """
import sys
from kvstore.registry.lifecycle import after_override
from kvstore.registry.model import Status, decode, encode
from kvstore.registry.names import InstanceName

for line in sys.stdin.buffer:
    before = decode(line.rstrip(), InstanceName("default", "web", "w"))
    after = after_override(before, Status.DRAINING, "by an older member", 5)
    print(len(before.checks), encode(after).decode())
"""
"""Prints how many checks the older version would run, and the instance after it modifies it."""
PROBES: tuple[tuple[Probe, int], ...] = (
    (TcpProbe(), 1),
    (HttpProbe("http://h/", follow=True, tls_skip_verify=True), 1),
    (HttpProbe("https://h/", tls_skip_verify=True), 0),
    (HttpProbe("https://h/", tls_server_name="a.example"), 0),
    (TcpProbe(use_tls=True), 0),
    (GrpcProbe(use_tls=True, tls_skip_verify=True), 0),
)
"""Each probe, with the number of checks that the older version runs."""


def test_older_member_preserves_but_does_not_run_tls_checks(tmp_path: Path) -> None:
    old = commits.require(commits.BEFORE_BOOTSTRAP_CHECK, tmp_path / "old")
    plain = Instance("default", "web", "w", "10.0.0.1", {"main": 80}, ttl_s=9, lease=7)
    written = [plain._replace(checks=(Check(probe, "c"),)) for probe, _ in PROBES]
    answers = subprocess.run(
        [sys.executable, "-c", OLDER],
        env={**os.environ, "PYTHONPATH": str(old)},
        cwd=old,
        input=b"\n".join(map(encode, written)),
        stdout=subprocess.PIPE,
        check=True,
    ).stdout.splitlines()
    for (probe, runs), before, line in zip(PROBES, written, answers, strict=True):
        number, _, value = line.partition(b" ")
        assert int(number) == runs, probe
        after = decode(value, before.name)
        assert after.status is Status.DRAINING
        assert runs or after.checks == before.checks
