"""Golden tests of the xDS resources that Istio configuration produces for sidecars.

Each file has a manifest, the line `# expected`, and the resources of two sidecars: `order`, which
calls `payment`, `database` and others, and `payment`. The file with an empty manifest shows a
sidecar's complete configuration for one service. KVSTORE_GOLDEN=rewrite regenerates the expected
part; review the diff before committing it.
"""

from __future__ import annotations

import os
from difflib import unified_diff
from pathlib import Path

import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from kvstore.extensions.mesh.manifests.parser import read
from kvstore.extensions.mesh.names import Scope
from tests.golden.mesh_runner import render
from tests.support.mesh.samples import SHOP, sidecar

FILES = sorted((Path(__file__).parent / "mesh").glob("*.yaml"))
SEPARATOR = "\n# expected\n"
CLIENTS = {
    "order": sidecar(
        "order",
        calls={
            "payment": "127.1.0.1:8080",
            "database": "127.1.0.2:5432",
            "api.example.com": "127.1.0.3:80",
        },
    ),
    "payment": sidecar(
        "payment",
        inbound={"8080": {"listen": "10.0.0.5:8080", "to": "127.0.0.1:8080"}},
        reads_reports=True,
    ),
}
ONE_CALL = sidecar("order", calls={"payment": "127.1.0.1:8080"})


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_sidecar_resources(path: Path) -> None:
    before = path.read_text()
    documents, _, _ = before.partition(SEPARATOR)
    found = read(documents, path.name, Scope("shop"))
    assert not found.errors, "\n".join(map(str, found.errors))
    clients = CLIENTS if found.resources else {"order": ONE_CALL}
    after = documents + SEPARATOR + render(found.resources, SHOP, clients)
    if os.environ.get("KVSTORE_GOLDEN") == "rewrite":
        path.write_text(after)
        return
    diff = unified_diff(before.splitlines(), after.splitlines(), "expected", "actual", lineterm="")
    assert after == before, f"{path.name}:\n" + "\n".join(diff)
