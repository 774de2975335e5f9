"""Fuzz targets for the Consul API's filter expressions and structured request bodies."""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Any

from kvstore.extensions.consul.catalog.nodes import ConsulNode
from kvstore.extensions.consul.catalog.operations import ObjectOperation, PendingCatalog
from kvstore.extensions.consul.checks.definitions import parse_service_checks
from kvstore.extensions.consul.checks.states import after_check_update, checks_of, with_checks
from kvstore.extensions.consul.http.body_fields import AGENT_SERVICE, read
from kvstore.extensions.consul.http.filtering import HEALTH_SERVICE, read_filter
from kvstore.extensions.consul.http.request import json_of
from kvstore.extensions.consul.kv.operations import (
    TREES,
    VERBS,
    KvOperation,
    PendingKeys,
    PreconditionError,
)
from kvstore.extensions.consul.kv.store import transaction
from kvstore.extensions.consul.model.keys import ConsulEntry, StoredEntry, new_id
from kvstore.extensions.consul.model.services import instance_of, service_of
from kvstore.extensions.consul.prepared_queries import find_query, read_query, stored_query
from kvstore.extensions.consul.sessions.endpoints import read_session
from kvstore.extensions.consul.txn import read_operations
from kvstore.frontends.http.api_base import ApiError
from kvstore.model.instances import Status, check, decode, encode
from kvstore.model.names import ValidationError
from kvstore.store.statemachine import run
from kvstore.store.statemachine.consul.records import Session
from tests.fuzz.registry import Target, stateless

__all__ = ("TARGETS",)

_ROW = {
    "Node": {"Node": "n1", "Meta": {"rack": "r1"}},
    "Service": {
        "ID": "web-1",
        "Service": "web",
        "Tags": ["v1", "blue"],
        "Port": 8080,
        "Meta": {"zone": "a" * 500},
        "EnableTagOverride": False,
        "TaggedAddresses": {"lan": {"Address": "10.0.0.1", "Port": 80}},
    },
    "Checks": [{"Status": "passing", "Output": "x" * 2000}, {"Status": "warning"}],
}


def _filter(data: bytes) -> None:
    """Checks that a valid filter and its negation give opposite results."""
    text = data.decode("utf-8", "replace")
    test = read_filter(text, HEALTH_SERVICE)
    if test is None:
        return
    matches = test(_ROW)
    opposite = read_filter(f"not ({text})", HEALTH_SERVICE)
    assert opposite is not None
    assert opposite(_ROW) is not matches


def _register(data: bytes) -> None:
    """Checks that an accepted registration round-trips through storage and accepts a health
    update."""
    body = read(AGENT_SERVICE, json_of(data))
    name = body.get("Name", "")
    id_ = body.get("ID") or name
    definitions = parse_service_checks(body, id_, name)
    requested = instance_of({**body, "Service": name, "ID": id_}, "10.0.0.9")
    instance = with_checks(requested, definitions, None, 1_000)
    check(instance)
    stored = decode(encode(instance), instance.name)
    assert stored == instance
    service = service_of(stored)
    assert (service["ID"], service["Service"]) == (id_, name)
    assert service["Tags"] == body.get("Tags", [])
    assert service["Meta"] == body.get("Meta", {})
    again = with_checks(requested, definitions, stored, 2_000)
    assert again == stored
    for each in checks_of(stored):
        stored = after_check_update(stored, each.definition.id, "passing", "", 3_000)
    assert stored.status is Status.UP, stored


_HOLDER = new_id(5, 7)


def _object(data: bytes) -> dict[str, Any]:
    fields = json_of(data)
    if not isinstance(fields, dict):
        raise ApiError(400, "no object")
    return fields


def _transaction(data: bytes) -> None:
    """Checks that accepted operations produce either a store transaction or a list of errors."""
    everything = read_operations(json_of(data))
    _objects([each for each in everything if isinstance(each, ObjectOperation)])
    operations = [each for each in everything if isinstance(each, KvOperation)]
    entry = ConsulEntry(b"a", b"x", 1, 1, _HOLDER, True, 3, 4)
    found = {each.key: StoredEntry() for each in operations if each.verb not in TREES}
    found[b"a"] = StoredEntry(entry, 5, 4, 4, 4)
    draft = PendingKeys(found, {_HOLDER: Session(_HOLDER)}, lambda key: key == b"late")
    outcome = run(draft.steps(operations))
    json.dumps([each.to_json() for _, each, _ in outcome.results])
    request = None if outcome.errors else transaction(draft, b"/consul/kv/", 9)
    if request is not None:
        request.SerializeToString()


def _objects(operations: list[ObjectOperation]) -> None:
    nodes = {each.node: None for each in operations} | {
        "a": ConsulNode("a", "10.0.0.1", revision=3)
    }
    draft = PendingCatalog(nodes, (), "dc1", 0, lambda _key, _writing: None)
    results = []
    for each in operations:
        with suppress(PreconditionError):
            results.append(draft.run(each))
    json.dumps([each(9) for each in results if each is not None])
    draft.request().SerializeToString()
    draft.removed_ttl_checks()


def _session(data: bytes) -> None:
    """Checks that an accepted session round-trips through storage."""
    fields = {name.lower(): value for name, value in _object(data).items()}
    session = read_session(fields, "n1")
    assert Session.read(session.stored()) == session


def _query(data: bytes) -> None:
    """Checks that an accepted query round-trips through storage and can be found by name."""
    query = {"ID": "1", **read_query(_object(data))}
    assert stored_query(json.dumps(query).encode()) == query
    assert find_query([query], query["Name"]) is not None


_OPERATIONS = (
    [
        {"KV": {"Verb": "set", "Key": "b", "Value": "eA==", "Flags": 7}},
        {"KV": {"Verb": "cas", "Key": "a", "Index": 4}},
        {"KV": {"Verb": "get-tree", "Key": ""}},
    ],
    [
        {"KV": {"Verb": "lock", "Key": "c", "Session": _HOLDER}},
        {"KV": {"Verb": "unlock", "Key": "a", "Session": _HOLDER}},
        {"kv": {"verb": "delete-tree", "key": "a"}},
        {"KV": {"Verb": "set", "Key": "a"}},
    ],
    [{}, {"Node": None, "KV": None}],
    [
        {"Node": {"Verb": "set", "Node": {"Node": "a", "Address": "10.0.0.2"}}},
        {"Service": {"Verb": "set", "Node": "a", "Service": {"ID": "s", "Service": "s"}}},
        {"Check": {"Verb": "set", "Check": {"Node": "a", "CheckID": "c", "ServiceID": "s"}}},
        {"Check": {"Verb": "cas", "Check": {"Node": "a", "Name": "c", "ModifyIndex": 1}}},
        {"Service": {"Verb": "delete-cas", "Node": "a", "Service": {"ID": "s", "Port": 9}}},
        {"Node": {"Verb": "delete", "Node": {"Node": "a"}}},
    ],
)
_SESSIONS = (
    {"Name": "s", "TTL": "10s", "LockDelay": "15s", "Behavior": "delete", "Checks": []},
    {"lockdelay": 15, "node": "n2", "NodeChecks": ["serfHealth"], "Colour": "red"},
)
_QUERIES = (
    {"Name": "q", "Service": {"Service": "web", "Tags": ["a", "!b"], "NodeMeta": {"a": "b"}}},
    {
        "name": "geo-",
        "template": {"type": "name_prefix_match", "regexp": "^geo-(.*)$"},
        "service": {"service": "${match(1)}", "failover": {"nearestn": 1}},
        "dns": {"ttl": "10s"},
    },
)

_FILTERS = (
    'Service.Meta.zone == "a" and (v1 in Service.Tags or not Checks.Status != passing)',
    'Node.Meta["rack"] matches "^r[0-9]{1,3}(a|b)*$" or Service.Port != 80',
    "Service.Tags is not empty and Service.EnableTagOverride == false",
    "`web` not in Service.ID or Service.TaggedAddresses.lan.Port == 80",
    'Service.Ports.Name == http or Service.Connect.Native != true and Service.Kind matches "^$"',
)
_SERVICES = (
    {"Name": "web"},
    {
        "ID": "Web 1",
        "Name": "Web_App",
        "Tags": ["a b", "é"],
        "Address": "10.0.0.1",
        "Port": 8080,
        "Meta": {"zone": "a"},
        "Weights": {"Passing": 10, "Warning": 1},
        "TaggedAddresses": {"lan": {"Address": "10.0.0.1", "Port": 80}},
        "Checks": [
            {"TTL": "30s", "Status": "passing"},
            {"HTTP": "http://10.0.0.1/", "Interval": "10s", "Header": {"A": ["b"]}},
            {"TCP": "10.0.0.1:80", "Interval": "10s", "Timeout": "1s", "CheckID": "tcp"},
        ],
    },
    {"name": "pay", "check": {"ttl": 15, "deregister_critical_service_after": "1m"}},
    {"Name": "a", "Check": None, "Checks": None, "Locality": {"Region": "eu", "Zone": "b"}},
    {
        "Name": "b",
        "Ports": [{"Name": "http_api", "Port": 80}, {"Name": "x", "Port": 81, "Default": True}],
        "Connect": {"Native": True},
        "Check": {"grpc": "10.0.0.1:80", "interval": "9s", "grpc_use_tls": False},
    },
)


TARGETS = (
    Target(
        name="Consul filter expression",
        open=stateless(_filter),
        declared=(ApiError,),
        seeds=lambda: [text.encode() for text in _FILTERS],
        words=(
            *(b" and ", b" or ", b"not ", b" == ", b" != ", b" in ", b" matches ", b" contains "),
            *(b'"', b"`", b"(", b")", b"[", b"]", b".", b"*", b"+", b"{2,}", b"\\", b"is empty"),
            *(b"Service", b"Checks", b"Node", b"Tags", b"Output", b"((", b"(a*)*"),
        ),
    ),
    Target(
        name="Consul service registration",
        open=stateless(_register),
        declared=(ApiError, ValidationError),
        seeds=lambda: [json.dumps(body).encode() for body in _SERVICES],
        words=(
            *(b"{", b"}", b"[", b"]", b",", b":", b'"', b"null", b"true", b"-1", b"9" * 30, b"1e9"),
            *(b'"Check":{', b'"TTL":"1s"', b'"Interval":"1s"', b'"CheckID":', b'"\\ud800"'),
            *(b'"ID":', b'"Name":', b'"Address":', b'"Kind":', b'"Proxy":{', b'"SocketPath":'),
            *(b'"Ports":[{', b'"Port":80,', b'"tls_server_name":"a",', b'"HTTP":"https://[a",'),
        ),
    ),
    Target(
        name="Consul transaction",
        open=stateless(_transaction),
        declared=(ApiError,),
        seeds=lambda: [json.dumps(body).encode() for body in _OPERATIONS],
        words=(
            *(f'"{verb}"'.encode() for verb in VERBS),
            *(b'"Key":"late"', b'"\\ud800"', b'"Status":"warning",', b'"Meta":{"a":"b"},'),
        ),
    ),
    Target(
        name="Consul session",
        open=stateless(_session),
        declared=(ApiError,),
        seeds=lambda: [json.dumps(body).encode() for body in _SESSIONS],
        words=(
            *(b'{"TTL":"11s",', b'{"LockDelay":-1,', b'{"LockDelay":1e999,', b'{"LockDelay":NaN,'),
            *(
                b'{"Checks":5,',
                b'{"ServiceChecks":[{}],',
                b'{"Name":"\\ud800",',
                b'"1e9s"',
                b"true",
            ),
        ),
    ),
    Target(
        name="Consul prepared query",
        open=stateless(_query),
        declared=(ApiError,),
        seeds=lambda: [json.dumps(body).encode() for body in _QUERIES],
        words=(b"${name.full}", b"${name.suffix}", b"${", b"}", b"null", b'"Regexp":"(a+)+$"'),
    ),
)
