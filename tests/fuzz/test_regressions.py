"""Regression tests for the bugs found by fuzzing."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import click
import google_crc32c
import msgpack
import pytest

from kvstore.base.parsing.go_values import BadValueError, format_duration, parse_duration, parse_int
from kvstore.cli.commands.txn import parse_compare, parse_operation
from kvstore.cli.exits import CliError
from kvstore.cli.options import DURATION
from kvstore.cli.printers import FORMATS, Printer
from kvstore.client import operations
from kvstore.client.errors import KvError, Outcome
from kvstore.client.recipes import claim, read_tree
from kvstore.client.values import AlarmType
from kvstore.client.watching import WatchCursor
from kvstore.errors import Code, EtcdError
from kvstore.extensions.consul.dns.remote_cache import read_instances
from kvstore.frontends.grpc import validation
from kvstore.frontends.grpc.address import ListenError, _split
from kvstore.frontends.grpc.call import Call
from kvstore.frontends.grpc.encoding import length_delimited
from kvstore.frontends.grpc.limits import TXN_INLINE_BYTES, TXN_LEVELS_MAX
from kvstore.frontends.grpc.validation import nesting_depth
from kvstore.model.names import ServiceName
from kvstore.pb import rpc_pb2
from kvstore.pb.names import alarm_name
from kvstore.server.config import build_config
from kvstore.server.local_ports import LayoutError, choose_layout
from kvstore.server.settings import UsageError, read_settings
from kvstore.store.member.leases.calls import LeaseCalls
from kvstore.store.member.peer_rpc import (
    MALFORMED_RESPONSE,
    RENEW,
    PeerRpcClient,
    decode_response,
    integer_and_flag_of,
    integers_of,
    serve_call,
)
from kvstore.store.member.timing import Timing
from kvstore.store.statemachine import command
from kvstore.store.statemachine.alarms import load_alarms
from kvstore.store.statemachine.command import CommandError, CommandKind, encode
from kvstore.store.statemachine.features import unpack_features
from kvstore.store.statemachine.jobs import run
from kvstore.store.statemachine.machine import StateMachine
from kvstore.store.storage.check import check_data_dir
from kvstore.store.storage.disk import OsDisk
from kvstore.store.storage.errors import SnapshotCorruptError, WalCorruptError
from kvstore.store.storage.layout import Layout, StoreMark, StoreTrust, boot_id
from kvstore.store.storage.lmdb.store import LmdbStore
from kvstore.store.storage.snapshot import verify
from kvstore.store.storage.store import TableSpec
from kvstore.store.storage.wal.format import HEADER_BYTES, HEADER_MAGIC, decode_header
from raft.errors import WireError
from raft.messages import from_wire
from raft.types import Entry, EntryKind
from tests.fuzz.targets import TARGETS
from tests.support.consul.fake import FakeConsul
from tests.support.event_loops import run_simulated
from tests.support.in_process.apis import build_api
from tests.support.memory_store import MemoryStore
from tests.support.time_limits import until_async
from tests.unit.frontends.grpc.local_node import LocalNode
from tests.unit.store.storage.fake_disk import FakeDisk


def file_of(data: bytes) -> tuple[FakeDisk, Path]:
    disk, path = FakeDisk(), Path("/m/file")
    disk.create(path).write_at(0, data)
    return disk, path


STATE = [1, 2, 0]


@pytest.mark.parametrize(
    "fields",
    [
        [],
        "text",
        [1],
        [1, 7, 8, 1, 4096, 0, 1, 0, 5, True],
        [1, 7, 8, 1, 4096, 0, 1, 0, ["term", 2, 0], True],
        [1, 7, 8, 1, 2**60, 0, 1, 0, STATE, True],
        [1, 7, 8, 1, 100, 0, 1, 0, STATE, True],
        [1, 7, 8, 1, 4096, 0, -1, 0, STATE, True],
        [1, 7, 8, 1, 4096, 0, 1, 0, STATE, 1],
        [[[]], 7],
    ],
)
def test_malformed_wal_header_is_reported_as_corrupt(fields: object) -> None:
    body = msgpack.packb(fields)
    start = HEADER_MAGIC + len(body).to_bytes(4, "big")
    sector = start + google_crc32c.value(start + body).to_bytes(4, "big") + body
    with pytest.raises(WalCorruptError):
        decode_header(Path("it.wal"), sector.ljust(HEADER_BYTES, b"\0"))


def snapshot(*payloads: tuple[int, bytes]) -> bytes:
    content, chain = b"KVSNAP\r\n", 0
    for kind, payload in payloads:
        start = bytes((kind,)) + len(payload).to_bytes(4, "big")
        chain = google_crc32c.extend(google_crc32c.extend(chain, start), payload)
        content += start + chain.to_bytes(4, "big") + payload
    return content


HEADER = msgpack.packb([1, 7, 2, [[1], []], 9, ["lmdb", "0.9", 4096]])
TRAILER = msgpack.packb([0, 0])


@pytest.mark.parametrize(
    "content",
    [
        snapshot((1, HEADER), (3, b"\x92\0")),
        snapshot((1, HEADER), (3, b"")),
        snapshot(
            (1, msgpack.packb([1, "7", 2, [[1], []], 9, ["lmdb", "0.9", 4096]])), (3, TRAILER)
        ),
        snapshot(
            (1, msgpack.packb([1, 7, 2, [["1"], []], 9, ["lmdb", "0.9", 4096]])), (3, TRAILER)
        ),
        snapshot((1, msgpack.packb([1, 7, 2, [[1], []], 9, [1, 2, 3]])), (3, TRAILER)),
    ],
)
def test_malformed_snapshot_is_reported_as_corrupt(content: bytes) -> None:
    disk, path = file_of(content)
    with pytest.raises(SnapshotCorruptError):
        verify(disk, path)
    disk, path = file_of(snapshot((1, HEADER), (3, TRAILER)))
    assert verify(disk, path).index == 7


@pytest.mark.parametrize("body", [b"", b"\xc0", b"\x91\x01", b"\xa5clean\0", b"\x92\xa5clean"])
def test_malformed_store_mark_is_treated_as_missing(body: bytes) -> None:
    disk, path = file_of(google_crc32c.value(body).to_bytes(4, "big") + body)
    assert StoreMark(disk, path, "boot").read() is StoreTrust.UNMARKED


def test_deeply_nested_raft_message_is_rejected() -> None:
    deep: object = []
    for _ in range(2000):
        deep = [deep]
    for message in ([13, 2, 1, 4, 6, [deep]], [2, 2, 1, 4, deep], [deep], [14, deep, 1, 4]):
        with pytest.raises(WireError, match="list"):
            from_wire(message)


@pytest.mark.parametrize("opening", [b"\x91", b"\x81\xa1a"], ids=["array", "map"])
@pytest.mark.parametrize("name", ["command", "znodes-command", "membership change"])
def test_deeply_nested_value_in_an_entry_raises_a_declared_error(name: str, opening: bytes) -> None:
    """msgpack decodes more levels than `repr` can format."""
    (target,) = (each for each in TARGETS if each.name == name)
    rejected = 0
    with target.open() as feed:
        for seed in target.seeds():
            for at in range(len(seed)):
                try:
                    feed(seed[:at] + opening * 1010 + b"\1" + after_msgpack_value(seed[at:]))
                except target.declared:
                    rejected += 1
    assert rejected


def after_msgpack_value(data: bytes) -> bytes:
    unpacker = msgpack.Unpacker()
    unpacker.feed(data)
    with suppress(ValueError, msgpack.OutOfData):
        unpacker.skip()
    return data[unpacker.tell() :]


def test_deeply_nested_features_are_rejected() -> None:
    with pytest.raises(ValueError, match="expected a map of feature names"):
        unpack_features(b"\x91" * 1010 + b"\1")


@pytest.mark.parametrize("status", [[], {}, ["passing"], None, 1])
def test_remote_instance_with_a_wrongly_typed_check_status_is_omitted(status: Any) -> None:
    body = [FakeConsul.instance("a", "10.0.0.1", 80, status), FakeConsul.instance("b")]
    *_, found = read_instances(json.dumps(body).encode(), ServiceName("default", "web"))
    assert [each.id for each in found] == ["b"]


@pytest.mark.parametrize("fields", [[1, 2], ["1", [2]], [1, ["2"]], [1, {}], [1, [[]]], {}, 7])
def test_command_with_wrong_field_types_is_rejected(fields: object) -> None:
    payload = msgpack.packb(fields)
    with pytest.raises(CommandError):
        command.read_expiry(payload)
    with pytest.raises(CommandError):
        command.read_member_attributes(msgpack.packb([1, "name", 5]))


@pytest.mark.parametrize(
    "response",
    [
        b"",
        b"\xc1",
        b"\x81\x90\x01",
        *map(msgpack.packb, ([], [True], [False, 0, "x"], [False, 99, "x"], 7)),
    ],
)
def test_malformed_peer_response_is_rejected(response: bytes) -> None:
    with pytest.raises(EtcdError) as raised:
        decode_response(response)
    assert raised.value == MALFORMED_RESPONSE


@pytest.mark.parametrize("payload", [7, [1, "x"], {}, [1, 2], None, [[1], True]])
def test_malformed_peer_request_is_rejected(payload: object) -> None:
    async def handler(arguments: Any) -> Any:
        integers_of(arguments)
        return integer_and_flag_of(arguments)

    with pytest.raises(EtcdError, match="malformed peer request"):
        decode_response(run_simulated(serve_call(handler, msgpack.packb(payload))))


@pytest.mark.parametrize("ttls", [7, [], [1, 2], None])
def test_lease_renewal_fails_on_malformed_leader_response(ttls: object) -> None:
    outcomes: list[Any] = []

    async def renew() -> None:
        async def answers(_request: bytes) -> bytes:
            return bytes(msgpack.packb([True, ttls]))

        own: Any = SimpleNamespace(member_id=1, rpc_handlers={RENEW: answers})
        transport: Any = None
        peer_rpc = PeerRpcClient(transport, own, lambda: 1, 1.0)
        node: Any = SimpleNamespace(
            stopped=False,
            fenced=False,
            peer_rpc=peer_rpc,
            cluster=SimpleNamespace(register_rpc=lambda *_: None),
        )
        core: Any = SimpleNamespace(
            is_leader=False, timing=Timing(100, 10), machine=SimpleNamespace(features={})
        )
        calls = LeaseCalls(node, core, transport, node)
        calls.keep_alive(7, lambda ttl, error: outcomes.append(error))
        await until_async(lambda: outcomes)

    run_simulated(renew())
    assert outcomes == [MALFORMED_RESPONSE]


def test_check_reports_truncated_store(tmp_path: Path) -> None:
    layout = Layout(tmp_path)
    layout.create(OsDisk(sync=False))
    store = LmdbStore(layout.store, [TableSpec("keys")], map_bytes=1 << 24)
    txn = store.write()
    for number in range(2000):
        txn.put("keys", b"%06d" % number, bytes(100))
    txn.commit()
    size_bytes = store.size_bytes()  # smaller than the file
    store.close()
    StoreMark(OsDisk(sync=False), layout.store_mark, boot_id()).set_clean()
    content = layout.store.read_bytes()
    for length in (size_bytes // 2, 4096 * 3, 4096, 100):
        layout.store.write_bytes(content[:length])
        report = check_data_dir(tmp_path)
        damage = [each.message for each in report.problems if str(layout.store) in each.location]
        assert damage, length
        assert "rebuild the store" in damage[0]
    layout.store.write_bytes(content)
    report = check_data_dir(tmp_path)
    assert [each for each in report.problems if each.location == str(layout.store)] == []
    assert "store: table keys, 2000 records" in report.notes


@pytest.mark.parametrize("number", [1, 9, 2**31 - 1, -1])
def test_unknown_alarm_type_is_stored(number: int) -> None:
    store = MemoryStore(StateMachine.TABLES)
    machine = StateMachine(store)
    machine.bootstrap([], index=1, term=1)
    request = rpc_pb2.AlarmRequest(memberID=5)
    request.action = rpc_pb2.AlarmRequest.ACTIVATE
    request.alarm = number  # type: ignore[assignment]
    data = encode(CommandKind.ALARM, 1, request.SerializeToString())
    batch = machine.begin([Entry(2, 1, EntryKind.NORMAL, data)])
    while not batch.step():
        pass
    assert set(machine.alarms) == {(5, number)}
    txn = store.read()
    assert load_alarms(txn) == {(5, number)}, "the alarm must survive a restart"
    txn.close()
    assert alarm_name(number) == {1: "NOSPACE"}.get(number, str(number))


def test_client_handles_unknown_enum_values_and_empty_results(
    capsys: pytest.CaptureFixture[str],
) -> None:
    alarms = rpc_pb2.AlarmResponse()
    alarms.alarms.add(memberID=1).alarm = 9  # type: ignore[assignment]
    (alarm,) = operations.alarms().convert(alarms).alarms
    assert alarm.type is AlarmType.UNKNOWN
    txn = rpc_pb2.TxnResponse(responses=[rpc_pb2.ResponseOp()])
    for form in FORMATS:
        if form != "table":
            Printer(form).show("alarms", alarms)
            Printer(form).show("txn", txn)
    assert "alarm:9" in capsys.readouterr().out


DIGITS = "9" * 5000


@pytest.mark.parametrize(
    "text",
    [
        "[" * 2000,
        "name: !!int ''",
        f"snapshot-count: 0x{DIGITS}",
        f"snapshot-count: {DIGITS}",
        f"0x{DIGITS}: 1",
        'data-dir: "a\\0b"',
        f"grpc-keepalive-timeout: {2**70}",
        f"initial-cluster: a=http://a:1\nname: a\ndata-dir: {'x' * 5000}",
        "enable-log-rotation: true\nlog-rotation-config-json: '" + "[" * 5000 + "'",
        'enable-log-rotation: true\nlog-rotation-config-json: \'{"maxage": 9' + DIGITS + "}'",
        "a: &a [x, x, x, x]\nlog-outputs: [*a]",
    ],
)
def test_invalid_config_file_is_a_usage_error(text: str, tmp_path: Path) -> None:
    path = tmp_path / "node.yaml"
    path.write_text(text)
    with pytest.raises(UsageError):
        build_config(read_settings([f"--config-file={path}"], {}))


@pytest.mark.parametrize("text", ["2020-13-45", "!!bool maybe", "!!timestamp soon"])
def test_yaml_dates_and_tagged_values_are_read_as_strings(text: str, tmp_path: Path) -> None:
    path = tmp_path / "node.yaml"
    path.write_text(f"name: {text}")
    settings = read_settings([f"--config-file={path}"], {})
    assert settings.text("name") == text.split()[-1]


def test_yaml_aliases_are_not_expanded(tmp_path: Path) -> None:
    lines = ["x0: &x0 [a]", *(f"x{n}: &x{n} [*x{n - 1}, *x{n - 1}]" for n in range(1, 40))]
    path = tmp_path / "node.yaml"
    # Use a valid setting, because an unknown name would be rejected before its value is read.
    path.write_text("log-outputs:\n  - " + "\n  - ".join(line.partition(": ")[2] for line in lines))
    with pytest.raises(UsageError, match="expected a single value"):
        read_settings([f"--config-file={path}"], {})


def test_out_of_range_values_are_rejected() -> None:
    for text in (DIGITS, "-" + DIGITS, str(2**63), str(-(2**63) - 1)):
        with pytest.raises(BadValueError):
            parse_int(text)
    assert parse_int(str(2**63 - 1)) == 2**63 - 1
    for text in (DIGITS + "h", "1e9s", "2562048h"):
        with pytest.raises(BadValueError):
            parse_duration(text)
    assert parse_duration("2555000h") == 2_555_000 * 3600
    with pytest.raises(ListenError):
        _split("host:" + DIGITS)


@pytest.mark.parametrize("seconds", [0.0, 0.1, 0.0015, 1.5, 60.0, 39_321_753.5, 7200.0, 86_399.999])
def test_durations_round_trip(seconds: float) -> None:
    assert parse_duration(format_duration(seconds)) == pytest.approx(seconds)


def test_duration_parsing_takes_linear_time() -> None:
    began = time.process_time()
    for text in ("9" * 100_000, "1." * 30_000, "0" * 50_000 + "x"):
        with pytest.raises(BadValueError):
            parse_duration(text)
        with pytest.raises(click.BadParameter):
            DURATION.convert(text, None, None)
    assert time.process_time() - began < 1
    with pytest.raises(click.BadParameter):
        DURATION.convert("-5s", None, None)
    assert DURATION.convert("1m30s", None, None) == 90.0


@pytest.mark.parametrize("content", [b"\xff", b"[" * 5000, b'{"members": [["a", 1e400, 2, 3]]}'])
def test_malformed_local_layout_is_rejected(content: bytes, tmp_path: Path) -> None:
    (tmp_path / "local.json").write_bytes(content)
    with pytest.raises(LayoutError):
        choose_layout(tmp_path, 1, None, free=lambda _port: True)


def test_watch_drops_events_with_earlier_revisions() -> None:
    cursor = WatchCursor(rpc_pb2.WatchCreateRequest(key=b"k", start_revision=4))
    response = rpc_pb2.WatchResponse()
    for revision in (5, 2, 7, 3):
        response.events.add().kv.mod_revision = revision
    found = cursor.feed(response)
    assert found is not None
    assert [event.kv.mod_revision for event in found.events] == [5, 7]
    assert cursor.next_revision == 8


@pytest.mark.parametrize("kind", ["created", "progress", "event"])
def test_watch_resumes_after_the_largest_revision_without_duplicates(kind: str) -> None:
    largest = 2**63 - 1
    event = rpc_pb2.WatchResponse(events=[{"kv": {"mod_revision": largest}}])
    other = rpc_pb2.WatchResponse(header={"revision": largest}, created=kind == "created")
    cursor = WatchCursor(rpc_pb2.WatchCreateRequest(key=b"k"))
    cursor.feed(event if kind == "event" else other)
    assert cursor.open_request().create_request.start_revision == largest
    assert cursor.feed(event) is None


def test_unexpected_lock_txn_response_has_unknown_outcome() -> None:
    empty = rpc_pb2.TxnResponse(succeeded=True)
    wrong = rpc_pb2.TxnResponse(responses=[rpc_pb2.ResponseOp(), rpc_pb2.ResponseOp()])
    no_key = rpc_pb2.TxnResponse()
    for _ in range(2):
        no_key.responses.add().response_range.count = 0
    for response in (empty, wrong, no_key):
        generator = claim("lock", 7)
        step = generator.send(None)
        with pytest.raises(KvError) as raised:
            generator.send(step.convert(response))  # type: ignore[union-attr]
        assert raised.value.outcome is Outcome.UNKNOWN


def test_empty_page_with_more_flag_is_an_error() -> None:
    generator = read_tree(b"t/")
    step = next(generator)
    with pytest.raises(KvError) as raised:
        generator.send(step.convert(rpc_pb2.RangeResponse(more=True)))  # type: ignore[union-attr]
    assert raised.value.code is Code.INTERNAL


def nested(depth: int, innermost: bytes = b"") -> bytes:
    for _ in range(depth):
        innermost = length_delimited(2, length_delimited(4, innermost))
    return innermost


def test_transaction_nesting_is_limited() -> None:
    put = rpc_pb2.TxnRequest()
    put.success.add().request_put.key = b"k"
    for depth in (0, 1, TXN_LEVELS_MAX):
        request = validation.parse_txn(nested(depth, put.SerializeToString()))
        run(validation.check_txn(request, 128))
    for depth in (TXN_LEVELS_MAX + 1, TXN_LEVELS_MAX + 2, 60, 5000):
        with pytest.raises(EtcdError) as raised:
            run(validation.check_txn(validation.parse_txn(nested(depth)), 128))
        assert raised.value == validation.TXN_TOO_DEEP
    for garbage in (b"\xff", nested(3, b"\xff"), b"\x12\x05\x22\x09"):
        with pytest.raises(EtcdError, match="unmarshalling"):
            validation.parse_txn(garbage)


def test_nesting_depth_is_measured_without_decoding() -> None:
    assert [nesting_depth(nested(depth)) for depth in (0, 1, 7, 1000)] == [0, 1, 7, 1000]
    assert nesting_depth(nested(70) + b"\xff\xff") == 70
    assert nesting_depth(length_delimited(4, nested(70))) == 0
    other = length_delimited(9, nested(70)) + b"\x08\x05" + b"\x09" + bytes(8) + b"\x0d" + bytes(4)
    assert nesting_depth(other + nested(2)) == 2


def test_response_to_deepest_transaction_is_decodable() -> None:
    innermost = rpc_pb2.TxnRequest()
    innermost.success.add().request_put.key = b"k"
    innermost.success.add().request_range.key = b"k"
    found = call_txn(nested(TXN_LEVELS_MAX, innermost.SerializeToString()))
    assert rpc_pb2.TxnResponse.FromString(found).header.revision == 2


class BytesCall(Call):
    """A call that records its outcome instead of sending it."""

    outcome: bytes | EtcdError | None = None

    def __init__(self, payload: bytes) -> None:
        super().__init__(payload, {}, "test", None)

    def _send(self, body: bytes, error: EtcdError | None) -> None:
        self.outcome = error or body


def call_txn(payload: bytes, iterations: list[int] | None = None) -> bytes:
    """Returns the response to a transaction. `iterations` counts the event loop iterations that it
    takes."""

    async def send() -> bytes:
        method: Any = build_api(LocalNode()).table.get("/etcdserverpb.KV/Txn")
        call = BytesCall(payload)
        response = method.handler(call)
        if asyncio.iscoroutine(response):
            task = asyncio.ensure_future(response)
            while not task.done():
                if iterations is not None:
                    iterations[0] += 1
                await asyncio.sleep(0)
            return bytes(task.result())
        assert isinstance(call.outcome, bytes), call.outcome
        return call.outcome

    return run_simulated(send())


def wide(levels_left: int, width: int, numbers: Iterator[int]) -> rpc_pb2.TxnRequest:
    request = rpc_pb2.TxnRequest()
    for _ in range(width):
        op = request.success.add()
        if levels_left:
            op.request_txn.CopyFrom(wide(levels_left - 1, width, numbers))
        else:
            op.request_delete_range.key = b"%d" % next(numbers)
    return request


@pytest.mark.integration
def test_large_transaction_yields_to_the_event_loop() -> None:
    request = wide(2, 20, iter(range(10**6)))
    payload = request.SerializeToString()
    assert len(payload) > TXN_INLINE_BYTES
    iterations = [0]
    assert rpc_pb2.TxnResponse.FromString(call_txn(payload, iterations)).succeeded
    assert iterations[0] > 2 * 20**3 / 1024
    request.success[-1].request_txn.success[-1].request_txn.success[-1].request_put.key = b"0"
    with pytest.raises(EtcdError, match="duplicate key"):
        call_txn(request.SerializeToString())


@pytest.mark.parametrize(
    "line", ["get k --rev=" + DIGITS[:4000], f"get k --limit={2**63}", f"put k v --lease={2**63:x}"]
)
def test_txn_text_rejects_numbers_beyond_64_bits(line: str) -> None:
    with pytest.raises(CliError):
        parse_operation(line)
    with pytest.raises(CliError):
        parse_compare(f'mod("k") > "{2**63}"')
    assert parse_compare(f'mod("k") > "{2**63 - 1}"') is not None
