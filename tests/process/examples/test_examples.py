"""Starts every example, so that a change to the code cannot break one unnoticed.

A new example needs no change here if it has one of these forms:

- a directory with an executable `run`, which starts its own cluster and exits;
- a Python script directly in `examples`, which takes a cluster's endpoints as its argument;
- a web application whose docstring has a line `Run: COMMAND`, and which registers under its
  file's name.

What the demos print depends on timing, so longer tests of each one check that.
"""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest

from kvstore.testing import TemporaryCluster
from tests.process.examples.test_demo import processes_in
from tests.support.builds import ROOT, environment
from tests.support.external.web_servers import WebServer
from tests.support.mesh.envoys import envoy
from tests.support.ports import free_range
from tests.support.preloading import preloaded
from tests.support.time_limits import until, within_s
from tests.support.tools import require

pytestmark = [pytest.mark.integration, pytest.mark.process, pytest.mark.timeout(300)]

EXAMPLES = ROOT / "examples"
DEMOS = sorted(EXAMPLES.glob("*/run"))
SCRIPTS = sorted(EXAMPLES.glob("*.py"))
APPLICATIONS = {
    path: re.sub(r" --(bind|port) \S+", "", found[1])
    for path in sorted(EXAMPLES.glob("*/*.py"))
    if (found := re.search(r"^Run: (.+)", path.read_text(), re.MULTILINE))
}
CONFIGURATIONS = {
    "haproxy.cfg": "compat/deployment/test_proxies.py",
    "nginx.conf": "compat/deployment/test_proxies.py",
    "on-change/haproxy.cfg.j2": "compat/test_on_change.py",
    "on-change/nginx.conf.j2": "compat/test_on_change.py",
    # CI has neither Kubernetes nor Docker. These tests run or parse the commands in the files.
    "kubernetes/agent.yaml": "process/examples/test_kubernetes.py",
    "kubernetes/members.yaml": "process/examples/test_kubernetes.py",
    "containers.yml": "unit/test_compose.py",
    "sidecars.yml": "unit/test_compose.py",
}
"""The examples that configure other software, each with its test."""
GRPC_CLIENTS = EXAMPLES / "grpc"
"""Building these takes too long for CI, so tests/compat/grpc/test_examples.py runs them."""
OUTPUTS = {
    "client_side_discovery.py": (
        r"((web|greeter)-[123]: \d+(, |\n)){6}"
        r"((web|greeter)-1 deregistered; acknowledged by 1 subscriber\(s\)\n){2}"
        r"((web|greeter)-[23]: \d+(, |\n)){4}"
    )
}
"""Patterns for the output of scripts. Any other script must print something."""
INTERPRETERS = {".js": "node", ".pl": "perl"}


def name_of(path: Path) -> str:
    return str(path.relative_to(EXAMPLES))


def run(*command: str | Path, python: str | Path = sys.executable) -> str:
    """Runs an example to its end, and returns its output."""
    with subprocess.Popen(
        command,
        env=environment(PYTHON=str(python)),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        try:
            output, _ = process.communicate(timeout=200)
        finally:
            process.terminate()  # unlike SIGKILL, this lets it stop its own processes
    assert process.returncode == 0, output
    assert "Traceback" not in output, output
    return output


@pytest.fixture(scope="module")
def cluster() -> Iterator[TemporaryCluster]:
    with TemporaryCluster() as started:
        yield started


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An interpreter whose `kvstore` commands are preloaded. The nightly tests use new ones."""
    path = tmp_path_factory.mktemp("bin") / "python"
    command = shlex.join(
        [sys.executable, "-m", "tests.support.preloading.preloaded_python", preloaded.start()]
    )
    path.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
    path.chmod(0o755)
    return path


@pytest.mark.parametrize("path", DEMOS, ids=name_of)
def test_a_demo_runs_to_its_end(path: Path, python: Path, tmp_path: Path) -> None:
    envoy()
    for suffix in INTERPRETERS.keys() & {each.suffix for each in path.parent.iterdir()}:
        require(INTERPRETERS[suffix])
    source = "".join(each.read_text() for each in path.parent.glob("*.py"))
    options = ("--quick", f"--base-port={free_range(24)}", f"--directory={tmp_path}")
    known = re.findall(r'add_argument\(\s*"(--[\w-]+)', source)
    output = run(path, *(it for it in options if it.partition("=")[0] in known), python=python)
    # A demo prints the errors of its commands and carries on.
    assert not re.search(r"^ *(Error|Usage):", output, re.MULTILINE), output
    assert processes_in(tmp_path) == []


@pytest.mark.parametrize("path", SCRIPTS, ids=name_of)
def test_a_script_runs_to_its_end(path: Path, cluster: TemporaryCluster) -> None:
    began = time.monotonic()
    output = run(sys.executable, path, cluster.endpoints)
    assert re.search(OUTPUTS.get(path.name, "."), output), output
    assert time.monotonic() - began < within_s(30)


def test_web_applications_register_and_call_each_other(
    cluster: TemporaryCluster, tmp_path: Path
) -> None:
    registry = cluster.client().registry
    with ExitStack() as stack:
        ports = {
            path.stem: stack.enter_context(WebServer(command, tmp_path, cluster.endpoints)).port
            for path, command in APPLICATIONS.items()
        }
        until(lambda: all(map(registry.get_instances, ports)), "registrations", timeout_s=60)
        assert {
            it.service: it.port for name in ports for it in registry.get_instances(name)
        } == ports
        response = httpx.get(f"http://127.0.0.1:{ports['shop']}/checkout/100", timeout=30)
        assert response.json() == {"total": 130, "payment": str(ports["payment"])}


def test_no_example_is_left_untested() -> None:
    files = [each for each in EXAMPLES.rglob("*") if each.is_file() and each.suffix != ".pyc"]
    others = {
        name_of(each)
        for each in files
        if each not in (*SCRIPTS, *APPLICATIONS)
        and not each.is_relative_to(GRPC_CLIENTS)
        and not any(each.is_relative_to(demo.parent) for demo in DEMOS)
    }
    assert others == CONFIGURATIONS.keys()
    for test in CONFIGURATIONS.values():
        marks = re.findall(r"^pytestmark = .*", (ROOT / "tests" / test).read_text(), re.MULTILINE)
        assert not re.search("slow|nightly", "".join(marks)), f"CI does not run {test}"
