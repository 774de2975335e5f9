"""Golden tests of the xDS resources of gateways. Each file has a manifest, the line `# expected`,
and the resources.

The file with an empty manifest shows a gateway's complete configuration. KVSTORE_GOLDEN=rewrite
regenerates the expected part; review the diff before committing it.
"""

from __future__ import annotations

import os
from difflib import unified_diff
from pathlib import Path
from string import Template

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from kvstore.extensions.mesh.envoy.gateway import key_in_url, keys
from kvstore.extensions.mesh.envoy.node_metadata import client_of_node
from kvstore.extensions.mesh.manifests.parser import read
from kvstore.extensions.mesh.names import Scope
from tests.golden.mesh_runner import render
from tests.support.mesh import gateways
from tests.support.mesh.samples import instance, services

FILES = sorted((Path(__file__).parent / "gateway").glob("*.yaml"))
SEPARATOR = "\n# expected\n"
SECURE = {"at": "0.0.0.0:8443", "certificate": "/etc/own/cert.pem", "key": "/etc/own/key.pem"}
SHOP = services(
    instance("payment", 1, "eu/a", "v1", metadata={}),
    instance("payment", 2, "eu/a", "v2", metadata={}),
    instance("database", 1, "eu/a", ports={"tcp": 5432}, metadata={}),
)
"""Instances without sidecars, because the gateway has no certificate."""


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_gateway_resources(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # tests/compat/gateway/test_hot_api_keys.py runs this code.
    monkeypatch.setattr(keys, "_SCRIPT", Template("(the script for busy keys)"))
    # tests/compat/gateway/test_keys.py runs this one.
    monkeypatch.setattr(key_in_url, "_SCRIPT", Template("(the script for keys in URLs)"))
    before = path.read_text()
    documents, _, _ = before.partition(SEPARATOR)
    found = read(documents, path.name, Scope("shop"))
    assert not found.problems, "\n".join(map(str, found.problems))
    node = gateways.gateway_metadata("0.0.0.0:8080", *([SECURE] if found.resources else []))
    client = client_of_node("shop/gateway/1", {"kvstore": node | {"reads_reports": True}})
    after = documents + SEPARATOR + render(found.resources, SHOP, {"gateway": client})
    if os.environ.get("KVSTORE_GOLDEN") == "rewrite":
        path.write_text(after)
        return
    diff = unified_diff(before.splitlines(), after.splitlines(), "expected", "actual", lineterm="")
    assert after == before, "\n".join(diff)
