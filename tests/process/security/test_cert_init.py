"""The commands that `kvstore cert init` prints start a cluster with TLS."""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.builds import environment
from tests.support.ports import free_ports
from tests.support.servers import READY
from tests.support.time_limits import until, within_s

pytestmark = [pytest.mark.integration, pytest.mark.process]

HOSTS = ("127.0.0.1", "127.0.0.2", "127.0.0.3")
KVSTORE = (sys.executable, "-m", "kvstore.cli.main")


def run(directory: Path, *arguments: str) -> str:
    done = subprocess.run(
        [*KVSTORE, *arguments],
        cwd=directory,
        env=environment(),
        capture_output=True,
        text=True,
        timeout=within_s(60),
    )
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


def test_printed_commands_start_a_cluster(tmp_path: Path) -> None:
    output = run(tmp_path, "cert", "init", "certs", *(f"--host={host}" for host in HOSTS))
    for default, port in zip((2379, 2380), free_ports(2), strict=True):
        output = re.sub(rf":{default}\b", f":{port}", output)
    lines = output.replace("\\\n", " ").splitlines()
    *servers, client = (shlex.split(line)[1:] for line in lines if line.startswith("  "))
    logs = [tmp_path / f"{host}.log" for host in HOSTS]
    with ExitStack() as stack:
        for host, arguments, log in zip(HOSTS, servers, logs, strict=True):
            without_ca_keys = shutil.ignore_patterns("*ca.key")
            shutil.copytree(tmp_path / "certs", tmp_path / host / "certs", ignore=without_ca_keys)
            member = subprocess.Popen(
                [*KVSTORE, *arguments],
                cwd=tmp_path / host,
                env=environment(),
                stderr=stack.enter_context(log.open("wb")),
            )
            stack.enter_context(member)
            stack.callback(member.kill)
        until(lambda: all(READY in log.read_text() for log in logs), "the members are ready", 60)
        assert run(tmp_path, *client).count("is healthy") == len(HOSTS)
        members = run(tmp_path, *client[:-2], "member", "list")
        assert sorted(re.findall(r"started, (\w+), https://", members)) == ["n1", "n2", "n3"]
