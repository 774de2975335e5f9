"""Tests how an older version's own code handles checks with newer settings."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from kvstore.model.checks.spec import Check, GrpcProbe, HttpProbe, TcpProbe
from kvstore.model.instances import Instance, Status, decode, encode
from tests.support import commits

pytestmark = pytest.mark.integration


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
BEFORE_TLS, BEFORE_EXTENDED = commits.BEFORE_BOOTSTRAP_CHECK, "96ce8cac"
BOTH = (BEFORE_TLS, BEFORE_EXTENDED)
CHECKS: tuple[tuple[Check, tuple[str, ...]], ...] = (
    (Check(TcpProbe()), BOTH),
    (Check(TcpProbe(), interval_s=1.0, timeout_s=8.0), BOTH),
    (Check(HttpProbe("http://h/", follow=True, tls_skip_verify=True)), BOTH),
    (Check(HttpProbe("https://h/", tls_skip_verify=True)), (BEFORE_EXTENDED,)),
    (Check(HttpProbe("https://h/", tls_server_name="a.example")), (BEFORE_EXTENDED,)),
    (Check(TcpProbe(use_tls=True), timeout_s=11.0), (BEFORE_EXTENDED,)),
    (Check(GrpcProbe(use_tls=True, tls_skip_verify=True)), (BEFORE_EXTENDED,)),
    (Check(HttpProbe("/", body="{}"), timeout_s=11.0), ()),
    (Check(HttpProbe("http://:80/")), ()),
    (Check(TcpProbe(":80")), ()),
    (Check(TcpProbe(), degraded_after=1), ()),
    (Check(TcpProbe(), interval_s=7200.0), ()),
)
"""Each check, with the older versions that run it."""


@pytest.mark.parametrize(
    "version", [BEFORE_TLS, pytest.param(BEFORE_EXTENDED, marks=pytest.mark.slow)]
)
def test_older_member_preserves_checks_that_it_cannot_run(tmp_path: Path, version: str) -> None:
    old = commits.require(version, tmp_path / "old", to_run=False)
    plain = Instance("default", "web", "w", "10.0.0.1", {"main": 80}, ttl_s=9, lease=7)
    written = [plain._replace(checks=(check,)) for check, _ in CHECKS]
    answers = subprocess.run(
        [sys.executable, "-c", OLDER],
        env={**os.environ, "PYTHONPATH": str(old)},
        cwd=old,
        input=b"\n".join(map(encode, written)),
        stdout=subprocess.PIPE,
        check=True,
    ).stdout.splitlines()
    for (check, versions), before, line in zip(CHECKS, written, answers, strict=True):
        number, _, value = line.partition(b" ")
        assert int(number) == (version in versions), check
        after = decode(value, before.name)
        assert after.status is Status.DRAINING
        # The first version drops TLS settings that apply only after a redirect.
        drops = version == BEFORE_TLS and getattr(check.probe, "follow", False)
        assert drops or after.checks == before.checks
