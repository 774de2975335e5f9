"""Two users concurrently apply a directory of policies through different members."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.servers import STABLE_LEADER, make_cluster

pytestmark = pytest.mark.process

DOCUMENTS = 20


def folder(path: Path, location: str) -> Path:
    """Writes a set of resources that differs between users in one field each."""
    path.mkdir()
    for half in range(2):
        documents = [
            "apiVersion: networking.istio.io/v1\nkind: ServiceEntry\n"
            f"metadata: {{name: e{number}}}\n"
            f"spec: {{hosts: [h{number}.example.com], location: {location}}}\n"
            for number in range(half, DOCUMENTS, 2)
        ]
        (path / f"{half}.yaml").write_text("---\n".join(documents))
    return path


def begin(endpoint: str, *argv: str) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "kvstore.cli.main", f"--endpoints={endpoint}", "mesh", *argv]
    return subprocess.Popen(command, text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE)


def test_concurrent_applies_are_atomic(tmp_path: Path) -> None:
    locations = ("MESH_INTERNAL", "MESH_EXTERNAL")
    folders = [folder(tmp_path / location, location) for location in locations]
    with make_cluster(tmp_path / "data", size=3, extra=STABLE_LEADER) as cluster:
        first, _, third = cluster.servers
        both = [
            begin(server.endpoint, "apply", "-f", str(path))
            for server, path in zip((first, third), folders, strict=True)
        ]
        ended = [(*each.communicate(timeout=60), each.returncode) for each in both]
        done = [
            location for location, (_, _, code) in zip(locations, ended, strict=True) if not code
        ]
        for printed, stderr, code in ended:
            if code == 0:
                lines = printed.split("\n")
                assert sum(each.startswith("ServiceEntry ") for each in lines) == DOCUMENTS
            else:
                assert code == 1
                assert "ServiceEntry default/e0" in stderr
                assert "modified concurrently" in stderr
        printed, _ = begin(third.endpoint, "get", "se", "-w", "json").communicate(timeout=60)
        found = [each["spec"]["location"] for each in json.loads(printed)["items"]]
        assert len(found) == DOCUMENTS
        assert len(set(found)) == 1, "the two applies were mixed"
        assert found[0] in done
        # Applying again changes nothing, through any member.
        again = begin(first.endpoint, "apply", "-f", str(tmp_path / found[0]))
        printed, _ = again.communicate(timeout=60)
        assert printed.count(" unchanged\n") == DOCUMENTS
