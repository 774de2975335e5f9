"""An annotated attribute is all that a new field of a resource needs."""

from dataclasses import dataclass
from typing import Annotated, NamedTuple

import pytest

from kvstore.base.parsing.strict_yaml import node_from_json
from kvstore.extensions.mesh.documentation import tables
from kvstore.extensions.mesh.names import Scope
from kvstore.extensions.mesh.schema.fields import Field, InvalidFieldsError, Message, Reader
from kvstore.extensions.mesh.schema.scalars import DURATION, FLAG, TEXT


@dataclass(frozen=True, slots=True)
class Probe:
    host_name: Annotated[str, TEXT, "target"]
    read_timeout_ms: Annotated[int, DURATION, "default 1s"] = 1_000
    is_secure: Annotated[bool, Field("tls", FLAG, "encrypt", before="readTimeout")] = False
    derived: str = ""


PROBE = Message("Probe", "", Probe)


def test_declared_fields_are_parsed_and_stored():
    written = {"host_name": "a", "readTimeout": "2s", "tls": True}
    value, stored = Reader(Scope()).read(PROBE, node_from_json(written, ""))
    assert value == Probe("a", 2_000, True)
    assert stored == {"hostName": "a", "readTimeout": "2s", "tls": True}


@pytest.mark.parametrize(
    ("written", "error"),
    [
        ({"tls": True}, "hostName is required"),
        ({"derived": "x"}, "unknown field; valid fields: hostName, tls, readTimeout"),
    ],
)
def test_declared_fields_are_validated(written, error):
    reader = Reader(Scope())
    with pytest.raises(InvalidFieldsError):
        reader.read(PROBE, node_from_json(written, ""))
    assert [each.text for each in reader.problems] == [error]


def test_declared_fields_are_documented():
    assert [line for line in tables([PROBE]) if line.startswith("| `")] == [
        "| `hostName` | string | target (required) |",
        "| `tls` | boolean | encrypt |",
        "| `readTimeout` | duration | default 1s |",
    ]


def test_unevaluated_annotation_is_rejected_instead_of_dropping_the_field():
    class Late(NamedTuple):
        name: "Annotated[str, TEXT, 'name']"  # noqa: UP037

    with pytest.raises(TypeError, match=r"Late\.name must not be a string"):
        Message("Late", "", Late)
