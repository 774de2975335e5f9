"""Checks the HTTP API against its OpenAPI document with schemathesis."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.servers import make_cluster
from tests.support.third_party import libraries

PROGRAM = """
from schemathesis import cli, hook

@hook
def before_load_schema(context, document):
    put = document["paths"]["/keys/{key}"]["put"]
    (omitted,) = (each for each in put["parameters"] if each["name"] == %r)
    put["parameters"].remove(omitted)
    for operation in document["paths"]["/keys/{key}"].values():
        operation["parameters"] = [
            it for it in operation["parameters"] if (it["name"], it["in"]) != ("key", "query")
        ]

cli.schemathesis()
"""
"""Omits one of two mutually exclusive parameters, and the one that needs the path `/keys/-`.
OpenAPI cannot express these constraints."""
REQUESTS = 50
"""The number of requests of each kind per operation."""
SETTINGS = """
[checks.positive_data_acceptance]
expected-statuses = ["2xx", 401, 403, 404, 409, 410, 412, 413, 429, "5xx"]

# A schema cannot express constraints between fields, such as an address and its ports.
[[operations]]
include-operation-id = ["register", "history"]
checks.positive_data_acceptance.enabled = false
"""


@pytest.mark.nightly
@pytest.mark.timeout(1_200)
@pytest.mark.parametrize(
    ("omitted", "selection"),
    [
        ("preserve", "--exclude-operation-id=events"),  # an endless stream
        ("lease", "--include-operation-id=put_key"),
    ],
)
def test_server_conforms_to_openapi_document(tmp_path: Path, omitted: str, selection: str) -> None:
    variables = {k: v for k, v in os.environ.items() if not k.startswith("PYTHON")}
    variables["PYTHONPATH"] = str(libraries("schemathesis", "schemathesis==4.32.5"))
    (tmp_path / "schemathesis.toml").write_text(SETTINGS)
    with make_cluster(tmp_path, size=1) as cluster:
        url = f"http://{cluster.servers[0].endpoint}/api/v1/openapi.json"
        options = [
            "--seed=1",
            f"--max-examples={REQUESTS}",
            selection,
            # Schemathesis discards many generated headers as invalid, which is not a server
            # problem.
            "--suppress-health-check=filter_too_much",
            "--no-color",
        ]
        done = subprocess.run(
            [sys.executable, "-c", PROGRAM % omitted, "run", *options, url],
            capture_output=True,
            text=True,
            cwd=tmp_path,
            env=variables,
        )
        assert done.returncode == 0, done.stdout[-8_000:] + done.stderr
