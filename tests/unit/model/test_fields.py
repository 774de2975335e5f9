"""Tests that the field table matches the JSON, the protobuf messages and the client's
`Instance`."""

from __future__ import annotations

import dataclasses
import re
import subprocess
import sys
from pathlib import Path

from kvstore.client.registry.values import Instance
from kvstore.model import fields
from kvstore.model import instances as model
from kvstore.model.checks.spec import Check, HttpProbe
from kvstore.pb import registry_pb2 as pb

PLAIN = model.Instance("default", "payment", "p", "10.0.0.1", {"main": 1})
FULL = PLAIN._replace(drain_s=0, lease=1, check={}, checks=(Check(HttpProbe("/")),))


def test_json_has_the_fields_of_the_table_in_its_order() -> None:
    assert list(model.to_json(FULL)) == [each.name for each in fields.FIELDS]
    assert list(model.to_json(PLAIN)) == [each.name for each in fields.FIELDS if not each.is_rare]


def test_settable_fields_exist_in_messages_and_clients() -> None:
    of_message = {
        *pb.Instance.DESCRIPTOR.fields_by_name,
        *pb.InstanceName.DESCRIPTOR.fields_by_name,
    }
    of_client = {each.name for each in dataclasses.fields(Instance)}
    for each in fields.FIELDS:
        if each.flag:
            assert each.name in of_message, each
            assert each.name in of_client, each
            assert each.help, each


def test_probe_types_match_protobuf() -> None:
    kinds = pb.Check.DESCRIPTOR.oneofs_by_name["kind"].fields
    assert tuple(each.name for each in kinds) == fields.PROBES


def test_clients_load_no_compiled_module() -> None:
    """All compiled modules share one library, so importing any of them loads it."""
    code = "import sys, kvstore.client.registry.convert; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    setup = (Path(__file__).parents[3] / "setup.py").read_text()
    listed = re.search(r'"kvstore/model": "([^"]+)"', setup)
    assert listed is not None
    compiled = {f"kvstore.model.{name}" for name in listed[1].split()}
    assert not compiled & set(done.stdout.split())
