"""Compares the status, relevant headers and body of JSON API responses from etcd and kvstore.

IDs, terms, sizes and versions are replaced first. Parser errors are worded differently, even
between etcd versions, so only their status and code are compared.
"""

from __future__ import annotations

import base64
import http.client
import json
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.support.servers import KVSTORE, Server, make_cluster
from tests.support.third_party import cached_go_build

pytestmark = [pytest.mark.compat, pytest.mark.timeout(120)]

ORIGIN = "http://app.example:8080"
HEADERS = (
    "Content-Type",
    "Grpc-Metadata-Content-Type",
    "Www-Authenticate",
    "Access-Control-Allow-Origin",
    "Access-Control-Allow-Methods",
    "Access-Control-Allow-Headers",
    "Location",
)
VARYING_FIELDS = {
    "cluster_id", "member_id", "raft_term", "leader", "raftTerm", "raftIndex", "raftAppliedIndex",
    "dbSize", "dbSizeInUse", "dbSizeQuota", "version", "storageVersion", "downgradeInfo", "hash",
    "hash_revision", "compact_revision", "peerURLs", "clientURLs",
}  # fmt: skip
"""Fields whose values differ between clusters or versions."""


class JsonRequest(NamedTuple):
    """A request. For a streaming call, `lines` is the number of responses to read."""

    path: str
    body: str = ""
    method: str = "POST"
    headers: dict[str, str] = {}
    lines: int = 0
    is_parser_error: bool = False
    """Whether the expected error message comes from the JSON parser."""


def b64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


A, B = b64("a"), b64("b")
WHEN_A_IS_1 = f'"compare":[{{"key":"{A}","target":"VALUE","value":"{b64("1")}","result":"EQUAL"}}]'
SCRIPT = (
    # Keys
    JsonRequest("/v3/kv/put", f'{{"key": "{A}", "value": "{b64("1")}"}}'),
    JsonRequest("/v3/kv/put", f'{{"key":"{A}","value":"{b64("1")}","prev_kv":true}}'),
    JsonRequest("/v3/kv/range", f'{{"key":"{A}"}}'),
    JsonRequest("/v3beta/kv/range", f'{{"key":"{A}","countOnly":true}}'),
    JsonRequest("/v3/kv/range", f'{{"key":"{B}"}}'),
    JsonRequest(
        "/v3/kv/range", '{"key":"AA==","range_end":"AA==","sort_order":"DESCEND","limit":"1"}'
    ),
    JsonRequest("/v3/kv/range"),
    JsonRequest("/v3/kv/txn", f'{{{WHEN_A_IS_1},"success":[{{"request_range":{{"key":"{A}"}}}}]}}'),
    JsonRequest("/v3/kv/txn", f'{{"failure":[],"success":[{{"requestPut":{{"key":"{B}"}}}}]}}'),
    JsonRequest("/v3/kv/txn", '{"success":[{}]}'),
    JsonRequest("/v3/kv/txn", '{"compare":[{"key":"YQ==","target":"VERSION","version":"9"}]}'),
    JsonRequest("/v3/kv/deleterange", f'{{"key":"{B}","prev_kv":true}}'),
    JsonRequest("/v3/kv/compaction", '{"revision":"2"}'),
    JsonRequest("/v3/kv/compaction", '{"revision":"99"}'),
    JsonRequest("/v3/kv/range", f'{{"key":"{A}","revision":1}}'),
    # Leases
    JsonRequest("/v3/lease/grant", '{"TTL":100,"ID":"7587"}'),
    JsonRequest("/v3/lease/grant", '{"TTL":100,"ID":"7587"}'),
    JsonRequest("/v3/lease/keepalive", '{"ID":"7587"}\n{"ID":"1"}'),
    JsonRequest("/v3/lease/keepalive"),
    JsonRequest("/v3/lease/leases", "{}"),
    JsonRequest("/v3/kv/lease/timetolive", '{"ID":"1"}'),
    JsonRequest("/v3/lease/revoke", '{"ID":"1"}'),
    JsonRequest("/v3/kv/lease/revoke", '{"ID":"7587"}'),
    # Streams
    JsonRequest("/v3/watch", f'{{"create_request":{{"key":"{A}","start_revision":"3"}}}}', lines=2),
    JsonRequest("/v3/watch", f'{{"create_request":{{"key":"{A}","start_revision":"1"}}}}', lines=2),
    JsonRequest("/v3/election/observe", f'{{"name":"{A}"}}', headers={"Grpc-Timeout": "100m"}),
    JsonRequest("/v3/election/observe", "[", is_parser_error=True),
    JsonRequest("/v3/lease/keepalive", '{"ID":"1"}'),
    # Other calls
    JsonRequest("/v3/cluster/member/list", "{}"),
    JsonRequest("/v3/cluster/member/remove", '{"ID":5}'),
    JsonRequest("/v3/maintenance/status", "{}"),
    JsonRequest("/v3/maintenance/alarm", "{}"),
    JsonRequest("/v3/maintenance/alarm", '{"action":"ACTIVATE","alarm":"NOSPACE","memberID":"7"}'),
    JsonRequest("/v3/maintenance/alarm", '{"action":2,"alarm":1,"memberID":"7"}'),
    JsonRequest("/v3/maintenance/transfer-leadership", '{"targetID":"7"}'),
    JsonRequest("/v3/auth/status", "{}"),
    JsonRequest("/v3/auth/authenticate", '{"name":"a","password":"b"}'),
    JsonRequest("/v3/lock/unlock", f'{{"key":"{A}"}}'),
    JsonRequest("/v3/election/leader", f'{{"name":"{B}"}}'),
    # JSON encoding
    JsonRequest("/v3/kv/range", '{"key":"YQ","limit":5}'),
    JsonRequest("/v3/kv/range", '{"key":"YQ","limit":1.5}', is_parser_error=True),
    JsonRequest("/v3/kv/range", '{"key":"YQ","limit":"1e1","new":[{}],"revision":null}'),
    JsonRequest("/v3/kv/range", '{"key":"YQ","sort_order":"SIDEWAYS"}'),
    JsonRequest("/v3/kv/range", '{"key":"YQ","sort_order":99}'),
    JsonRequest("/v3/kv/range", '{"key":"@@"}', is_parser_error=True),
    JsonRequest("/v3/kv/range", '{"key":"YQ=="} and more'),
    JsonRequest("/v3/kv/range", '{"key":"YQ==","key":"YQ=="}', is_parser_error=True),
    JsonRequest("/v3/kv/range", '{"key":', is_parser_error=True),
    JsonRequest("/v3/kv/range", "[]", is_parser_error=True),
    JsonRequest(
        "/v3/kv/txn", '{"success":[{"request_put":{},"request_range":{}}]}', is_parser_error=True
    ),
    JsonRequest("/v3/kv/put", f'{{"key":"{A}","value":"{b64("x" * 1_600_000)}"}}'),
    JsonRequest("/v3/kv/put", f'{{"key":"{A}","value":"{b64("x" * 2_400_000)}"}}'),
    # Paths, methods and headers
    JsonRequest("/v3/nope", "{}"),
    JsonRequest("/v3/kv/range/", "{}"),
    JsonRequest("/v3/kv/range", method="GET"),
    JsonRequest("/v3/kv/range", method="DELETE"),
    JsonRequest("/v3/nope", method="GET"),
    JsonRequest("/v3", "{}"),
    JsonRequest("/v3alpha/kv/range", "{}"),
    JsonRequest("/v2/keys", method="GET"),
    JsonRequest("/v3/kv/range", method="OPTIONS", headers={"Origin": ORIGIN}),
    JsonRequest("/v3/kv/range", f'{{"key":"{B}"}}', headers={"Origin": ORIGIN}),
    JsonRequest("/v3/kv/range", method="OPTIONS", headers={"Origin": "http://evil.example:80"}),
    JsonRequest("/v3/kv/range", f'{{"key":"{B}"}}', headers={"Host": "evil.example"}),
    JsonRequest("/v3/kv/range", f'{{"key":"{B}"}}', headers={"Authorization": "junk"}),
    JsonRequest("/v3/kv/range", f'{{"key":"{B}"}}', headers={"Grpc-Timeout": "5S"}),
    JsonRequest("/v3/kv/range", f'{{"key":"{B}"}}', headers={"Grpc-Timeout": "xx"}),
    JsonRequest("/v3/lock/lock", f'{{"name":"{B}"}}', headers={"Grpc-Timeout": "1n"}),
)


def normalize(value: Any) -> Any:
    """Returns the value with the cluster-specific fields replaced by a placeholder."""
    if isinstance(value, dict):
        unlike = VARYING_FIELDS | {"ID"} if "peerURLs" in value else VARYING_FIELDS
        return {
            name: "…" if name in unlike and not isinstance(inner, dict) else normalize(inner)
            for name, inner in value.items()
        }
    return [normalize(each) for each in value] if isinstance(value, list) else value


def send(server: Server, request: JsonRequest) -> dict[str, Any]:
    """Sends a request and returns the parts of the response that are compared."""
    connection = http.client.HTTPConnection("127.0.0.1", server.client_port, timeout=10)
    connection.request(request.method, request.path, request.body.encode() or None, request.headers)
    response = connection.getresponse()
    lines = (
        [response.readline() for _ in range(request.lines)]
        if request.lines
        else response.read().splitlines()
    )
    connection.close()
    found: dict[str, Any] = {name: response.getheader(name) for name in HEADERS}
    if response.getheader("Content-Type") == "application/json":
        objects = [json.loads(line) for line in lines]
        found["objects"] = [normalize(each) for each in objects]
        if request.is_parser_error:
            found["objects"] = [each["code"] for each in objects]
    elif response.status in (404, 307):
        found["text"] = lines
    return found | {"status": response.status}


def run_requests(argv: tuple[str, ...], directory: Path) -> list[dict[str, Any]]:
    extra = [f"--cors={ORIGIN}", "--host-whitelist=127.0.0.1"]
    with make_cluster(directory, argv=argv, extra=extra) as cluster:
        return [send(cluster.servers[0], request) for request in SCRIPT]


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_json_responses_match_etcd(tmp_path: Path) -> None:
    # Debian's etcd is older than 3.6 and uses a different error format.
    etcd = cached_go_build("etcd", "go.etcd.io/etcd/server/v3")
    theirs = run_requests((etcd,), tmp_path / "etcd")
    # etcd's gateway and its gRPC server both enforce a deadline, and either may be first.
    reset = "stream terminated by RST_STREAM with error code: CANCEL"
    for response in theirs:
        if response.get("objects") == [{"error": {"code": 4, "message": reset}}]:
            response["objects"] = [{"error": {"code": 4, "message": "context deadline exceeded"}}]
    ours = run_requests(KVSTORE, tmp_path / "ours")
    unlike = [
        (
            f"{request.method} {request.path} {request.body[:200]} {request.headers}\n  etcd: "
            f"{one}\n  ours: {other}"
        )
        for request, one, other in zip(SCRIPT, theirs, ours, strict=True)
        if one != other
    ]
    assert not unlike, "\n".join(unlike)
