"""Compares the status, relevant headers and body of JSON API responses from etcd and kvstore.

IDs, terms, sizes and versions are replaced first. Parser errors are worded differently, even
between etcd versions, so only their status and code are compared.
"""

from __future__ import annotations

import base64
import http.client
import json
import re
import subprocess
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from tests.support.servers import KVSTORE, Server, make_cluster
from tests.support.tools import require

pytestmark = [pytest.mark.compat, pytest.mark.timeout(120)]

PAGE = "http://app.example:8080"
HEADERS = (
    "Content-Type",
    "Grpc-Metadata-Content-Type",
    "Www-Authenticate",
    "Access-Control-Allow-Origin",
    "Access-Control-Allow-Methods",
    "Access-Control-Allow-Headers",
    "Location",
)
UNLIKE = {
    "cluster_id", "member_id", "raft_term", "leader", "raftTerm", "raftIndex", "raftAppliedIndex",
    "dbSize", "dbSizeInUse", "dbSizeQuota", "version", "storageVersion", "downgradeInfo", "hash",
    "hash_revision", "compact_revision", "peerURLs", "clientURLs",
}  # fmt: skip
"""Fields whose values differ between clusters or versions."""


class Ask(NamedTuple):
    """A request. For a streaming call, `lines` is the number of responses to read."""

    path: str
    body: str = ""
    method: str = "POST"
    headers: dict[str, str] = {}
    lines: int = 0
    parsers: bool = False
    """Whether the expected error message comes from the JSON parser."""


def b64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


A, B = b64("a"), b64("b")
WHEN_A_IS_1 = f'"compare":[{{"key":"{A}","target":"VALUE","value":"{b64("1")}","result":"EQUAL"}}]'
SCRIPT = (
    # Keys
    Ask("/v3/kv/put", f'{{"key": "{A}", "value": "{b64("1")}"}}'),
    Ask("/v3/kv/put", f'{{"key":"{A}","value":"{b64("1")}","prev_kv":true}}'),
    Ask("/v3/kv/range", f'{{"key":"{A}"}}'),
    Ask("/v3beta/kv/range", f'{{"key":"{A}","countOnly":true}}'),
    Ask("/v3/kv/range", f'{{"key":"{B}"}}'),
    Ask("/v3/kv/range", '{"key":"AA==","range_end":"AA==","sort_order":"DESCEND","limit":"1"}'),
    Ask("/v3/kv/range"),
    Ask("/v3/kv/txn", f'{{{WHEN_A_IS_1},"success":[{{"request_range":{{"key":"{A}"}}}}]}}'),
    Ask("/v3/kv/txn", f'{{"failure":[],"success":[{{"requestPut":{{"key":"{B}"}}}}]}}'),
    Ask("/v3/kv/txn", '{"success":[{}]}'),
    Ask("/v3/kv/txn", '{"compare":[{"key":"YQ==","target":"VERSION","version":"9"}]}'),
    Ask("/v3/kv/deleterange", f'{{"key":"{B}","prev_kv":true}}'),
    Ask("/v3/kv/compaction", '{"revision":"2"}'),
    Ask("/v3/kv/compaction", '{"revision":"99"}'),
    Ask("/v3/kv/range", f'{{"key":"{A}","revision":1}}'),
    # Leases
    Ask("/v3/lease/grant", '{"TTL":100,"ID":"7587"}'),
    Ask("/v3/lease/grant", '{"TTL":100,"ID":"7587"}'),
    Ask("/v3/lease/keepalive", '{"ID":"7587"}\n{"ID":"1"}'),
    Ask("/v3/lease/keepalive"),
    Ask("/v3/lease/leases", "{}"),
    Ask("/v3/kv/lease/timetolive", '{"ID":"1"}'),
    Ask("/v3/lease/revoke", '{"ID":"1"}'),
    Ask("/v3/kv/lease/revoke", '{"ID":"7587"}'),
    # Streams
    Ask("/v3/watch", f'{{"create_request":{{"key":"{A}","start_revision":"3"}}}}', lines=2),
    Ask("/v3/watch", f'{{"create_request":{{"key":"{A}","start_revision":"1"}}}}', lines=2),
    Ask("/v3/election/observe", f'{{"name":"{A}"}}', headers={"Grpc-Timeout": "100m"}),
    Ask("/v3/election/observe", "[", parsers=True),
    Ask("/v3/lease/keepalive", '{"ID":"1"}'),
    # Other calls
    Ask("/v3/cluster/member/list", "{}"),
    Ask("/v3/cluster/member/remove", '{"ID":5}'),
    Ask("/v3/maintenance/status", "{}"),
    Ask("/v3/maintenance/alarm", "{}"),
    Ask("/v3/maintenance/alarm", '{"action":"ACTIVATE","alarm":"NOSPACE","memberID":"7"}'),
    Ask("/v3/maintenance/alarm", '{"action":2,"alarm":1,"memberID":"7"}'),
    Ask("/v3/maintenance/transfer-leadership", '{"targetID":"7"}'),
    Ask("/v3/auth/status", "{}"),
    Ask("/v3/auth/authenticate", '{"name":"a","password":"b"}'),
    Ask("/v3/lock/unlock", f'{{"key":"{A}"}}'),
    Ask("/v3/election/leader", f'{{"name":"{B}"}}'),
    # JSON encoding
    Ask("/v3/kv/range", '{"key":"YQ","limit":5}'),
    Ask("/v3/kv/range", '{"key":"YQ","limit":1.5}', parsers=True),
    Ask("/v3/kv/range", '{"key":"YQ","limit":"1e1","new":[{}],"revision":null}'),
    Ask("/v3/kv/range", '{"key":"YQ","sort_order":"SIDEWAYS"}'),
    Ask("/v3/kv/range", '{"key":"YQ","sort_order":99}'),
    Ask("/v3/kv/range", '{"key":"@@"}', parsers=True),
    Ask("/v3/kv/range", '{"key":"YQ=="} and more'),
    Ask("/v3/kv/range", '{"key":"YQ==","key":"YQ=="}', parsers=True),
    Ask("/v3/kv/range", '{"key":', parsers=True),
    Ask("/v3/kv/range", "[]", parsers=True),
    Ask("/v3/kv/txn", '{"success":[{"request_put":{},"request_range":{}}]}', parsers=True),
    Ask("/v3/kv/put", f'{{"key":"{A}","value":"{b64("x" * 1_600_000)}"}}'),
    Ask("/v3/kv/put", f'{{"key":"{A}","value":"{b64("x" * 2_400_000)}"}}'),
    # Paths, methods and headers
    Ask("/v3/nope", "{}"),
    Ask("/v3/kv/range/", "{}"),
    Ask("/v3/kv/range", method="GET"),
    Ask("/v3/kv/range", method="DELETE"),
    Ask("/v3/nope", method="GET"),
    Ask("/v3", "{}"),
    Ask("/v3alpha/kv/range", "{}"),
    Ask("/v2/keys", method="GET"),
    Ask("/v3/kv/range", method="OPTIONS", headers={"Origin": PAGE}),
    Ask("/v3/kv/range", f'{{"key":"{B}"}}', headers={"Origin": PAGE}),
    Ask("/v3/kv/range", f'{{"key":"{B}"}}', headers={"Origin": "http://evil.example:80"}),
    Ask("/v3/kv/range", f'{{"key":"{B}"}}', headers={"Host": "evil.example"}),
    Ask("/v3/kv/range", f'{{"key":"{B}"}}', headers={"Authorization": "junk"}),
    Ask("/v3/kv/range", f'{{"key":"{B}"}}', headers={"Grpc-Timeout": "5S"}),
    Ask("/v3/kv/range", f'{{"key":"{B}"}}', headers={"Grpc-Timeout": "xx"}),
    Ask("/v3/lock/lock", f'{{"name":"{B}"}}', headers={"Grpc-Timeout": "1n"}),
)


def plain(value: Any) -> Any:
    """Returns the value with the cluster-specific fields replaced by a placeholder."""
    if isinstance(value, dict):
        unlike = UNLIKE | {"ID"} if "peerURLs" in value else UNLIKE
        return {
            name: "…" if name in unlike and not isinstance(inner, dict) else plain(inner)
            for name, inner in value.items()
        }
    return [plain(each) for each in value] if isinstance(value, list) else value


def answer(server: Server, ask: Ask) -> dict[str, Any]:
    """Sends a request and returns the parts of the response that are compared."""
    connection = http.client.HTTPConnection("127.0.0.1", server.client_port, timeout=10)
    connection.request(ask.method, ask.path, ask.body.encode() or None, ask.headers)
    said = connection.getresponse()
    lines = [said.readline() for _ in range(ask.lines)] if ask.lines else said.read().splitlines()
    connection.close()
    found: dict[str, Any] = {name: said.getheader(name) for name in HEADERS}
    if said.getheader("Content-Type") == "application/json":
        objects = [json.loads(line) for line in lines]
        found["objects"] = [plain(each) for each in objects]
        if ask.parsers:
            found["objects"] = [each["code"] for each in objects]
    elif said.status in (404, 307):
        found["text"] = lines
    return found | {"status": said.status}


def answers(argv: tuple[str, ...], directory: Path) -> list[dict[str, Any]]:
    extra = [f"--cors={PAGE}", "--host-whitelist=127.0.0.1"]
    with make_cluster(directory, argv=argv, extra=extra) as cluster:
        return [answer(cluster.servers[0], ask) for ask in SCRIPT]


def version_of(etcd: str) -> tuple[int, ...]:
    said = subprocess.run([etcd, "--version"], capture_output=True, text=True, check=True).stdout
    found = re.search(r"etcd Version: (\d+)\.(\d+)", said)
    assert found, said
    return int(found[1]), int(found[2])


def test_json_responses_match_etcd(tmp_path: Path) -> None:
    etcd = require("etcd")
    if version_of(etcd) < (3, 6):
        pytest.skip("etcd before 3.6 uses a different error format")
    theirs = answers((etcd,), tmp_path / "etcd")
    ours = answers(KVSTORE, tmp_path / "ours")
    unlike = [
        f"{ask.method} {ask.path} {ask.body[:200]} {ask.headers}\n  etcd: {one}\n  ours: {other}"
        for ask, one, other in zip(SCRIPT, theirs, ours, strict=True)
        if one != other
    ]
    assert not unlike, "\n".join(unlike)
