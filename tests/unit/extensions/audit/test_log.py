"""The audit log's rules, filters and file, and its behavior on a slow or full disk."""

from __future__ import annotations

import asyncio
import errno
import json
import os
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from google.protobuf.message import Message

from kvstore.base.audit_events import error_text, result_of
from kvstore.errors import STOPPED, Code, EtcdError
from kvstore.extensions.audit import file, log
from kvstore.extensions.audit.component import configure_audit
from kvstore.extensions.audit.file import AuditFile
from kvstore.extensions.audit.flags import AuditSettings
from kvstore.extensions.audit.http_requests import describe
from kvstore.extensions.audit.log import DENIALS_PER_SECOND, AuditLog, PrefixFilter, encode_fields
from kvstore.extensions.audit.rpc_rules import AUDIT_RULES
from kvstore.extensions.audit.rpcs import install_auditing, keys_and_leases, revisions
from kvstore.frontends.grpc.authorization import RULES
from kvstore.frontends.grpc.call import MethodTable, UnaryMethod
from kvstore.frontends.grpc.delayed_calls import AwaitableCall
from kvstore.frontends.grpc.service import message_types
from kvstore.pb import (  # noqa: F401 - for message_types
    config_pb2,
    consul_pb2,
    diagnostics_pb2,
    gateway_pb2,
    identity_pb2,
    mesh_pb2,
    quotas_pb2,
    registry_pb2,
    roles_pb2,
    secrets_pb2,
    tokens_pb2,
    v3election_pb2,
    v3lock_pb2,
    zookeeper_pb2,
)
from kvstore.pb.rpc_pb2 import PutRequest, PutResponse
from kvstore.server.settings import UsageError, read_settings
from kvstore.store.member.users import AuthMethod, Principal
from tests.support.time_limits import until

ACTOR = ("grpc", "ipv4:10.0.0.1:5", "alice", "token")
READ_NAMES = (
    *("Get", "List", "Range", "Watch", "Check", "Hash", "Explain", "History", "Lint", "Follow"),
    *("Leader", "Observe", "Authorities", "Status", "AuthStatus", "ServerReflectionInfo"),
    *("UserGet", "UserList", "RoleGet", "RoleList", "MemberList", "LeaseLeases", "LeaseTimeToLive"),
    *("StreamAggregatedResources", "DeltaAggregatedResources", "Report", "Export"),
    *("Heartbeat", "LeaseKeepAlive", "Ack"),
)
"""The start of the name of each RPC that stores nothing."""
CONFIDENTIAL = {
    "record",
    "value",
    "password",
    "hashedPassword",
    "token",
    "secret",
    "text",
    "content",
}
CONFIDENTIAL |= {"sha256", "certificates", "extra", "reason", "output", "before", "after"}


def lines_of(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def test_every_mutating_rpc_is_audited() -> None:
    assert set(AUDIT_RULES) == set(RULES)
    for path, rule in AUDIT_RULES.items():
        assert rule.kind or path.rpartition("/")[2].startswith(READ_NAMES), path


def test_only_known_http_handlers_opt_out() -> None:
    """Every HTTP write is recorded unless its handler opts out, so each exception is listed."""
    root = Path(file.__file__).parents[2]
    found = set()
    for path in root.rglob("*.py"):
        for function in path.read_text().split("def ")[1:]:
            if "note_kind(None)" in function:
                found.add(f"{path.parent.name}.{path.stem}.{function.partition('(')[0]}")
    assert found == {
        *("sessions.endpoints.renew", "eureka.registration.renew", "ui.registration.heartbeat"),
        "catalog.endpoints._heartbeat",  # of local agents
        "kv.store._note",  # it stores nothing
        "ui.login.logout",  # only without a session
        "acl.endpoints._authorize",  # a read that uses POST
        *("etcd_json.api._respond", "ui.login._log_in"),  # their RPCs are recorded
    }


def filled(message: Message, keys_are_secret: bool, depth: int = 0) -> Message:
    """Sets all text fields, confidential ones to SECRET."""
    for field in message.DESCRIPTOR.fields:
        secret = field.name in CONFIDENTIAL or (keys_are_secret and field.name == "key")
        text = "SECRET" if secret else "name"
        value: Any = {field.TYPE_STRING: text, field.TYPE_BYTES: text.encode()}.get(field.type)
        if field.message_type is not None:
            if depth < 3 and not field.message_type.GetOptions().map_entry:
                child = getattr(message, field.name)
                filled(child.add() if field.is_repeated else child, keys_are_secret, depth + 1)
        elif value is not None and field.is_repeated:
            getattr(message, field.name).append(value)
        elif value is not None:
            setattr(message, field.name, value)
    return message


def test_no_rule_records_a_confidential_field() -> None:
    for path, rule in AUDIT_RULES.items():
        if not path.startswith(("/envoy.", "/grpc.")):
            keys_are_secret = "Gateway" in path or "Identity" in path
            request, response = (filled(kind(), keys_are_secret) for kind in message_types(path))
            for result in (response, None):
                line = f'{{"a":1{encode_fields(rule.describe(request, result))}}}'
                assert "SECRET" not in str(json.loads(line)), path
    assert error_text(EtcdError(Code.INVALID_ARGUMENT, "bad value SECRET")) == "INVALID_ARGUMENT"


UNRECORDED = CONFIDENTIAL | {
    # Stored values and key material.
    *("data", "request", "Identity/Rotate.key", "Gateway/ImportKey.key"),
    # These affect only the response, or whether the change happens.
    *("prev_kv", "physical", "wait", "owner", "compare", "failure", "request_range", "dry_run"),
    *("leader.name", "leader.rev", "leader.lease", "request_txn"),
    # The response names the resources.
    *("Mesh/Apply.namespace", "Mesh/Delete.namespace"),
    # The response names the changed keys, and their history has the rest.
    *("Config/Apply.entries", "Config/Apply.options", "Config/Rollback.options"),
    # Descriptive attributes, and the fields that only the server sets.
    *("zone", "region", "instance.version", "tags", "metadata", "grace_s", "drain_s", "ports.name"),
    *("checks.http", "checks.tcp", "checks.grpc", "interval_ms", "timeout_ms", "healthy_after"),
    *("unhealthy_after", "degraded_after", "instance.status", "instance.override", "silent"),
    *("stale", "routable", "registered_at_ms", "changed_at_ms", "check_results", "checked_at_ms"),
    *("instance.lease", "create_revision", "mod_revision", "ctime_ms", "mtime_ms", "nodes.version"),
    *("aversion", "sequence", "container", "ttl_ms", "keep_type"),
}
"""The request fields that may differ between two changes with the same audit line."""


def leaves(descriptor: Any, name: str) -> Iterator[tuple[str, list[Any]]]:
    """Yields the name and the path of each scalar field that must be recorded."""
    for field in descriptor.fields:
        full = f"{name}.{field.name}"
        if any(f".{full}".endswith(f".{each}") for each in UNRECORDED):
            continue
        if field.message_type is None:
            yield full, [field]
        else:
            yield from ((leaf, [field, *path]) for leaf, path in leaves(field.message_type, full))


def with_leaf(request: Any, path: list[Any], variant: int) -> Any:
    message, field = request, path[-1]
    for parent in path[:-1]:
        child = getattr(message, parent.name)
        message = child.add() if parent.is_repeated else child
    text = f'"\n{variant}'
    by_type = {
        field.TYPE_STRING: text,
        field.TYPE_BYTES: text.encode(),
        field.TYPE_BOOL: variant > 1,
    }
    value = by_type.get(field.type, variant)
    if field.is_repeated:
        getattr(message, field.name).append(value)
    else:
        setattr(message, field.name, value)
    return request


def test_different_changes_have_different_lines() -> None:
    """A new request field must be recorded, or be listed as unrecorded."""
    omitted = []
    for method, rule in AUDIT_RULES.items():
        if rule.kind == "change":
            request, _ = message_types(method)
            for name, path in leaves(request.DESCRIPTOR, method.rpartition(".")[2]):
                one, other = (
                    encode_fields(rule.describe(with_leaf(request(), path, each), None))
                    for each in (1, 2)
                )
                if json.loads(f'{{"a":1{one}}}') == json.loads(f'{{"a":1{other}}}'):
                    omitted.append(name)
    assert omitted == []


@pytest.mark.parametrize("value", [None, 1.5, float("nan"), {"a": "SECRET"}, [["SECRET"]], ""])
def test_only_scalars_are_copied_from_a_body(value: object) -> None:
    assert describe("PUT /v1/session/create", {"token": "SECRET"}, {"Name": value}) == {}


def test_interrupted_call_has_an_unknown_result() -> None:
    async def run() -> list[str]:
        results: list[str] = []
        call = AwaitableCall(b"", {}, "", None)
        call.observer = lambda _call, _body, error: results.append(result_of(error))
        call.cancel()
        call.reply(b"")
        return results

    assert asyncio.run(run()) == ["unknown"]
    assert result_of(STOPPED) == "unknown"
    assert result_of(EtcdError(Code.UNAVAILABLE, "timeout", outcome_known=False)) == "unknown"


@pytest.mark.parametrize(
    ("fields", "recorded"),
    [
        ({"key": b"/app/a"}, True),
        ({"key": b"/other"}, False),
        ({"key": b"/app/tmp/a"}, False),
        ({"key": b"/app/tmp/", "range_end": b"/app/tmp0"}, False),
        ({"key": b"/app/tmp/", "range_end": b"\x00"}, True),
        ({"key": b"/", "range_end": b"0"}, True),
        ({"key": b"/", "range_end": b"/app/"}, False),
        ({"key": b"/", "prefix": True}, True),
        ({"changes": [{"key": b"/other"}, {"key": b"/app/a"}]}, True),
        ({"changes": [{"key": b"/other"}, {"node": "n"}]}, True),
        ({"service": "web", "instance": "1"}, True),
        ({"service": "db"}, False),
        ({"service": "db", "node": "n"}, True),
        ({"role": "r", "key": b"/other"}, True),
        ({"lease": "1"}, True),
    ],
)
def test_prefix_filter(fields: dict[str, Any], recorded: bool) -> None:
    include = (b"/app/", b"/kvstore/services/default/web/")
    assert PrefixFilter(include, (b"/app/tmp/",)).matches(fields) is recorded


def test_kind_filter(tmp_path: Path) -> None:
    audit = AuditLog(AuditSettings(tmp_path / "log", frozenset(("denied",))), "m")
    for kind in ("change", "login"):
        for result in ("ok", "denied"):
            audit.record(kind, ACTOR, "op", result, {})
    audit.close()
    kinds = [line["kind"] for line in lines_of(tmp_path / "log")]
    assert kinds == ["start", "denied", "login", "stop"]


def test_full_disk_loses_only_what_the_gap_reports(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    free = [150]

    class SmallDisk:
        def __getattr__(self, name: str) -> Any:
            return getattr(os, name)

        def write(self, descriptor: int, data: bytes) -> int:
            if not free[0]:
                raise OSError(errno.ENOSPC, "No space left on device")
            written = os.write(descriptor, data[: free[0]])
            free[0] -= written
            return written

    monkeypatch.setattr(file, "os", SmallDisk())
    monkeypatch.setattr(log, "_GAP_INTERVAL_S", 0.01)
    path = tmp_path / "log"

    async def run() -> float:
        audit = AuditLog(AuditSettings(path), "m", buffer_bytes=2000)
        for number in range(100):
            audit.record("change", ACTOR, "op", "ok", {"number": number})
        until(lambda: list(audit.collect())[1].samples[0].value, "a write error")
        free[0] = 1 << 20
        await asyncio.to_thread(until, lambda: '"gap"' in path.read_text(), "the gap line")
        audit.close()
        return list(audit.collect())[3].samples[0].value

    dropped = asyncio.run(run())
    _, *events, gap, _ = lines_of(path)
    assert [each["number"] for each in events] == list(range(len(events)))
    assert gap["reason"] == "buffer_full"
    assert gap["dropped"] == dropped == 100 - len(events) > 0


@pytest.mark.no_pauses("all denials must fall into one second")
@pytest.mark.parametrize("result", ["denied", "failed"])
def test_flood_of_denials_does_not_displace_changes(tmp_path: Path, result: str) -> None:
    async def run() -> None:
        audit = AuditLog(AuditSettings(tmp_path / "log"), "m")
        for _ in range(3 * DENIALS_PER_SECOND):
            audit.record("change", ACTOR, "op", result, {}, anonymous=True)
        audit.record("change", ACTOR, "op", "ok", {})
        audit.close()

    asyncio.run(run())
    _, *denials, change, gap, _ = lines_of(tmp_path / "log")
    assert change["result"] == "ok"
    assert gap["dropped"] + len(denials) == 3 * DENIALS_PER_SECOND


def test_symbolic_link_is_rotated_unless_it_names_a_descriptor(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("real")
    with (tmp_path / "stdout").open("w") as stdout:
        for path in (tmp_path / "link", Path(f"/dev/fd/{stdout.fileno()}")):
            output = AuditFile(AuditSettings(path, max_bytes=1))
            output.append(b"1\n")
            output.append(b"2\n")
            output.close()
    assert [each.read_text() for each in sorted(tmp_path.iterdir())] == [
        *("2\n", "2\n", "1\n", "1\n2\n")
    ]


def test_emptying_a_full_file_leaves_no_partial_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write(descriptor: int, data: bytes) -> int:
        if os.fstat(descriptor).st_size:
            raise OSError(errno.ENOSPC, "No space left on device")
        return os.write(descriptor, data[:9])

    monkeypatch.setattr(file, "os", SimpleNamespace(**vars(os) | {"write": write}))
    output = AuditFile(AuditSettings(tmp_path / "log"))
    with pytest.raises(OSError, match="No space"):
        output.append(b"first\nsecond\n")
    os.truncate(tmp_path / "log", 0)
    output.append(b"")
    output.close()
    assert (tmp_path / "log").read_text() == "second\n"


@pytest.mark.parametrize("suffix", [b"", b"\n\x01z", b"\x18\x07", b"\x1a\x01\x80", b"\x1a\x01\x07"])
def test_batch_of_puts_parses_like_single_puts(suffix: bytes) -> None:
    """The suffixes are a second key, a lease, and unknown fields with the lease's number."""
    requests = [b"\n\x01a\x12\x01v", b"\n\x01b" + suffix, b"\n\x01c"]
    parsed = [PutRequest.FromString(each) for each in requests]
    assert keys_and_leases(requests) == ([x.key for x in parsed], [x.lease for x in parsed])
    responses = [PutResponse(header={"revision": n}, prev_kv={"version": 1}) for n in (2, 300)]
    assert revisions([each.SerializeToString() for each in responses]) == [2, 300]


def test_rotation_and_truncated_line(tmp_path: Path) -> None:
    path = tmp_path / "audit.log"
    path.write_text("cut")
    (tmp_path / "audit-notes.log").touch()
    output = AuditFile(AuditSettings(path, max_bytes=5, max_backups=2))
    output.append(b"0\n")
    assert path.read_text() == "cut\n0\n"
    for number in range(1, 4):
        output.append(b"line %d\n" % number)
    path.rename(tmp_path / "moved")
    output.append(b"last\n")
    output.close()
    contents = [each.read_text() for each in sorted(tmp_path.iterdir())]
    assert contents == ["line 1\n", "line 2\n", "", "last\n", "line 3\n"]


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--audit-log-kinds=login", "is set without --audit-log"),
        ("--audit-log=a --audit-log-kinds=write", "one or more of change, login"),
        ("--audit-log=missing/a", "existing directory"),
        ("--audit-log=a --audit-log-max-size=-1", "must not be negative"),
    ],
)
def test_invalid_flags(flags: str, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        configure_audit(read_settings(flags.split(), {}), [])


def test_traced_call_that_waited_for_its_login_has_a_user(tmp_path: Path) -> None:
    """Tracing hands the interceptors a proxy, so the audited call never gets a principal."""
    access = Mock()
    access.identify.side_effect = [None, Principal(AuthMethod.LOGIN, "bob")]
    table, audit = MethodTable(), AuditLog(AuditSettings(tmp_path / "log"), "m")
    table.unary("/etcdserverpb.KV/Put", lambda _: b"\n\x02\x18\x02")
    install_auditing(Mock(rpc_methods=lambda: table), access, audit)
    (method,) = table
    assert isinstance(method, UnaryMethod)

    async def run() -> None:
        await AwaitableCall(b"\n\x01a", {}, "", None).result(method.handler)

    asyncio.run(run())
    audit.close()
    assert lines_of(tmp_path / "log")[1]["user"] == "bob"
