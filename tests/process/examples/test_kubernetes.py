"""Tests examples/kubernetes without Kubernetes: runs the members and parses the agent command."""

from __future__ import annotations

import os
import subprocess
import sys
import urllib.request
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import click
import pytest
import yaml

from kvstore.cli.main import cli
from tests.support.builds import ROOT, environment
from tests.support.certificates import CertificateAuthority
from tests.support.command import kvstore
from tests.support.ports import free_ports
from tests.support.time_limits import until

pytestmark = [pytest.mark.integration, pytest.mark.process]

PEERS = "kvstore-members.kvstore.svc"


def load_manifest(name: str) -> dict[str, Any]:
    """Returns the resources of an example manifest, by kind."""
    text = (ROOT / "examples" / "kubernetes" / name).read_text()
    return {each["kind"]: each for each in yaml.safe_load_all(text)}


def test_the_members_start_and_pass_their_probes(tmp_path: Path) -> None:
    resource = load_manifest("members.yaml")["StatefulSet"]
    (container,) = resource["spec"]["template"]["spec"]["containers"]
    (tmp_path / "tls").mkdir()
    for kind in ("client", "peer"):
        directory = tmp_path / "tls" / kind
        authority = CertificateAuthority(directory, kind)
        authority.file.rename(directory / "ca.crt")
        pair = authority.issue("kvstore", hosts=("localhost",))
        pair.cert.rename(directory / "tls.crt")
        pair.key.rename(directory / "tls.key")
    pods = [f"kvstore-{number}" for number in range(resource["spec"]["replicas"])]
    ports = dict(
        zip(
            ((pod, port) for pod in pods for port in (2379, 2380, 2381)), free_ports(9), strict=True
        )
    )

    def here(word: str, pod: str) -> str:
        """Adapts a pod's argument to the local host."""
        word = word.replace("$(POD)", pod).replace("/var/lib/kvstore", str(tmp_path / pod))
        for (name, port), free in ports.items():
            word = word.replace(f"{name}.{PEERS}:{port}", f"localhost:{free}")
            if name == pod:
                word = word.replace(f"0.0.0.0:{port}", f"127.0.0.1:{free}")
        return word.replace("=/tls", f"={tmp_path}/tls")

    def passes(pod: str, probe: str) -> bool:
        path = container[probe]["httpGet"]["path"]
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{ports[pod, 2381]}{path}") as response:
                return response.status == 200
        except OSError:
            return False

    variables = environment(SSL_CERT_FILE=os.devnull)  # the system's CAs are slow to load
    with ExitStack() as stack:
        for pod in pods:
            command = [sys.executable, "-m", "kvstore.cli.main"]
            command += [here(word, pod) for word in container["args"]]
            log = stack.enter_context((tmp_path / f"{pod}.log").open("wb"))
            member = stack.enter_context(subprocess.Popen(command, stderr=log, env=variables))
            stack.callback(member.kill)
        for pod in pods:
            for probe in ("livenessProbe", "readinessProbe"):
                what = f"{pod}: {probe}"
                until(lambda pod=pod, probe=probe: passes(pod, probe), what, timeout_s=60)
        where = f"--endpoints=https://localhost:{ports[pods[0], 2379]}"
        assert kvstore(where, f"--cacert={tmp_path}/tls/client/ca.crt", "put", "k", "v") == "OK\n"


def test_agent_command_line_is_valid() -> None:
    resource = load_manifest("agent.yaml")["Deployment"]
    (container,) = resource["spec"]["template"]["spec"]["containers"]
    context = click.Context(cli, **cli.context_settings)
    agent = cli.get_command(context, container["args"][0])
    assert isinstance(agent, click.Group)
    command = agent.get_command(click.Context(agent), container["args"][1])
    assert command is not None
    params = command.make_context("kubernetes", container["args"][2:], parent=context).params
    assert (params["register"], params["publish"]) == (("*",), ("default",))
