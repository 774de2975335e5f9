"""Follows "Getting started" in containers that have dist/release but no checkout.

Requires `make release`, Docker and root. The release check runs this file with pytest.
"""

from __future__ import annotations

import re
import subprocess
from contextlib import ExitStack
from dataclasses import replace

import pytest

from kvstore.client import Client
from tests.process.examples.test_tour import SERVICES, follow_getting_started
from tests.support.builds import ROOT
from tests.support.documentation.pages import Page
from tests.support.documentation.terminals import Terminals
from tests.support.time_limits import until

_CLIENT = "pip install -q ./kvstore_client-*.whl"
_PATH = "PATH=/opt/venv/bin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
INSTALL = {
    "compiled-wheel": "pip install -q ./kvstore-*-cp314-*.whl",
    "pure-wheel": "pip install -q ./kvstore-*-none-any.whl",
    "debian": f"apt-get install -y -q ./kvstore_*.deb; {_CLIENT}",
    "archive": "tar -C /opt -xf kvstore-*-linux-*.tar.gz; "
    f"ln -s /opt/kvstore-*/bin/kvstore /usr/local/bin; {_CLIENT}",
}


def docker(*arguments: str) -> str:
    return subprocess.check_output(["docker", *arguments], text=True).strip()


def test_the_release_has_every_artifact():
    result = ROOT / "dist/release"
    subprocess.run(["sha256sum", "-c", "--quiet", "SHA256SUMS"], cwd=result, check=True)
    kinds = {re.sub(r"^kvstore[-_]\d+\.\d+\.\d+", "", path.name) for path in result.iterdir()}
    assert {".tar.gz", "-py3-none-any.whl", ".cdx.json", ".changelog", "SHA256SUMS"} <= kinds
    assert {"-image.tar.gz", "-chart.tgz"} <= kinds
    assert len(list(result.glob("kvstore_client-*"))) == 2
    assert sum("manylinux" in kind for kind in kinds) == 4
    assert any(re.fullmatch(r"-linux-\w+\.tar\.gz", kind) for kind in kinds)


@pytest.mark.parametrize("artifact", INSTALL)
def test_getting_started(artifact, tmp_path):
    options = "-d", "--network=host", "--pid=host", f"--env={_PATH}", "--workdir=/release"
    volumes = f"--volume={ROOT}/dist/release:/release:ro", f"--volume={tmp_path}:{tmp_path}"
    with ExitStack() as stack:
        container = docker("run", *options, *volumes, "python:3.14-slim", "sleep", "1h")
        stack.callback(docker, "rm", "-f", container)
        docker("exec", container, "bash", "-ec", f"python3 -m venv /opt/venv; {INSTALL[artifact]}")
        # Unlike `docker exec`, nsenter lets signals reach the command.
        pid = docker("inspect", "--format={{.State.Pid}}", container)
        inside = f"nsenter --mount --target={pid} /usr/bin/env -C {tmp_path} {_PATH}"
        assert subprocess.call([*inside.split(), "test", "!", "-e", ROOT]) == 0

        terminals = Terminals(tmp_path, program=f"{inside} kvstore")
        stack.callback(terminals.close)
        start = f"{inside} kvstore local --base-port={terminals.members[0].client}"
        cluster = terminals.begin(replace(Page(SERVICES).take("kvstore local"), text=start))
        until(lambda: "3 members are ready" in cluster.text(), "the cluster is ready")
        with Client(terminals.endpoints) as client:
            follow_getting_started(terminals, client, f"{inside} python")
