"""Tests for the peer port: handshakes, RPCs and TLS."""

from __future__ import annotations

import asyncio
import dataclasses
import errno
import os
import shutil
import socket
import ssl
import subprocess
from pathlib import Path
from typing import Any

import pytest

from kvstore.errors import LEASE_NOT_FOUND, TOO_MANY_REQUESTS, Code, EtcdError
from kvstore.security.server_tls import Security
from kvstore.store.member.transport import (
    LEADER_QUERY,
    MEMBERS_QUERY,
    Cluster,
    JoinState,
    JoinStatus,
)
from kvstore.store.peers import link, server, wire
from kvstore.store.peers.address import Address
from kvstore.store.peers.network import TLS_REQUIRED_FRAME, Peers, TcpNetwork
from kvstore.store.peers.wire import FrameKind, Purpose
from kvstore.store.statemachine import MemberRecord
from raft.messages import to_wire
from tests.support.certificates import CertificateAuthority
from tests.support.event_loops import on_loop
from tests.support.ports import free_ports
from tests.support.snapshot_content import FileContent
from tests.support.time_limits import until_async
from tests.unit.security.tls_harness import settings_of
from tests.unit.store.peers.harness import (
    CLUSTER,
    PeerGroup,
    PeerHarness,
    add_peers,
    announcement,
    append,
    heartbeat,
    hello,
    lines,
    raw,
    snapshot_file,
)


def families(listening: server.PeerServer) -> list[int]:
    return [each.family for listener in listening._servers for each in listener.sockets]


# Handshakes


@on_loop
async def test_member_of_another_cluster_is_rejected_and_both_sides_log_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    ours, foreign = PeerHarness(1, tmp_path), PeerHarness(2, tmp_path, cluster_id=0xBAD)
    await ours.peers.start()
    await foreign.peers.start()
    add_peers(foreign, ours)
    add_peers(ours, foreign)
    await until_async(lambda: lines(caplog, "rejected member 2 of cluster bad"))
    await until_async(lambda: lines(caplog, "cannot connect to member 1"))
    await asyncio.sleep(0.4)  # Long enough for several attempts.
    reported = lines(caplog, "cannot connect to member 1")
    assert len(reported) == len(lines(caplog, "rejected member 2 of cluster bad")) == 1
    assert "cluster bad is not this member's cluster c1" in reported[0]
    foreign.peers.send(1, [heartbeat(2, 1)])
    await asyncio.sleep(0.05)
    assert ours.messages() == []
    assert foreign.peers.active_since(1) is None
    await foreign.peers.stop()
    await ours.peers.stop()


@on_loop
async def test_learners_do_not_count_toward_a_majority(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with PeerGroup(tmp_path, 1, 4, 5, 6) as (one, *learners):
        old = PeerHarness(2, tmp_path, cluster_id=0xBAD)
        voters = [old.member(), MemberRecord(3, "m3", ("http://127.0.0.1:9",))]
        near = [each.member()._replace(is_learner=True) for each in learners]
        one.other_members = [*voters, *near]
        one.peers.update(one.other_members)
        await old.peers.start()
        add_peers(old, one)
        (reported,) = await until_async(lambda: lines(caplog, "rejected member 2 of cluster bad"))
        assert "majority" not in reported
        await old.peers.stop()


@on_loop
async def test_connection_to_the_wrong_member_is_rejected(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with PeerGroup(tmp_path, 1, 2) as (one, two):
        one.peers.update([two.member(), MemberRecord(3, "m3", (two.url,))])
        await until_async(lambda: lines(caplog, "this is member 2, not member 3"))
        assert one.peers.active_since(3) is None


@on_loop
async def test_unknown_member_of_the_same_cluster_can_exchange_messages(tmp_path: Path) -> None:
    async with PeerGroup(tmp_path, 1) as (one,):
        late = PeerHarness(9, tmp_path)
        await late.peers.start()
        add_peers(late, one)
        await until_async(lambda: late.peers.active_since(1))
        late.peers.send(1, [heartbeat(9, 1)])
        await until_async(lambda: one.messages())
        await until_async(lambda: one.peers._unknown_peers[9].connected_at)
        one.peers.send(9, [heartbeat(1, 9)])
        await until_async(lambda: late.messages())
        assert one.peers.active_since(9) is None  # It is active only once it is a member.
        add_peers(one, late)
        assert one.peers.active_since(9) is not None
        await late.peers.stop()
        await until_async(lambda: one.peers.active_since(9) is None)


@on_loop
async def test_unknown_peer_is_discarded_when_it_disconnects(tmp_path: Path) -> None:
    async with PeerGroup(tmp_path, 1) as (one,):
        late = PeerHarness(9, tmp_path)
        await late.peers.start()
        add_peers(late, one)
        await until_async(lambda: one.peers._unknown_peers)
        await late.peers.stop()
        await until_async(lambda: not one.peers._unknown_peers)


@on_loop
async def test_removed_member_cannot_reconnect_as_an_unknown_peer(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with PeerGroup(tmp_path, 1) as (one,):
        one.removed.add(9)
        late = PeerHarness(9, tmp_path)
        await late.peers.start()
        add_peers(late, one)
        await until_async(lambda: lines(caplog, "member 9 was removed from the cluster"))
        assert not one.peers._unknown_peers
        await late.peers.stop()


GARBAGE = {
    "http": b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
    "huge": b"\xff\xff\xff\xff",
    "not msgpack": b"\x00\x00\x00\x01\x67\x36\x4b\x85\xc1",
    "checksum": b"\x00\x00\x00\x01\x00\x00\x00\x00\xc1",
    "messages first": wire.frame(FrameKind.MESSAGES, [to_wire(heartbeat(2, 1))]),
    "magic": wire.frame(FrameKind.HELLO, "etcd", 1, 1, CLUSTER, 2, 1, []),
    "short hello": wire.frame(FrameKind.HELLO, wire.MAGIC, 1),
    "cluster request": wire.frame(FrameKind.CLUSTER_REQUEST, "etcd", 1),
}


@pytest.mark.parametrize("name", GARBAGE)
@on_loop
async def test_garbage_instead_of_a_handshake_closes_the_connection_and_logs_once(
    name: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with PeerGroup(tmp_path, 1) as (one,):
        for _ in range(2):
            try:
                answer, writer = await raw(one, GARBAGE[name])
            except ConnectionResetError:
                continue
            assert answer == b""
            writer.close()
        await until_async(lambda: lines(caplog, "malformed data"))
        await until_async(lambda: not one.peers._server._open)
        assert len(lines(caplog, "malformed data")) == 1
        assert one.messages() == []


REFUSED = {
    "version": ({"version": 2}, "unsupported peer protocol version 2; expected 1"),
    "purpose": ({"purpose": 7}, "no connection serves the purpose 7"),
    "cluster": ({"cluster_id": 5}, "cluster 5 is not this member's cluster c1"),
    "target": ({"target": 8}, "this is member 1, not member 8"),
    "itself": ({"sender": 1}, "1 is not the ID of another member"),
    "zero": ({"sender": 0}, "0 is not the ID of another member"),
    "unknown": ({"sender": 66, "peer_urls": ()}, "member 42 is unknown"),
}


@pytest.mark.parametrize("name", REFUSED)
@on_loop
async def test_invalid_handshake_is_rejected_with_a_reason(name: str, tmp_path: Path) -> None:
    changes, reason = REFUSED[name]
    async with PeerGroup(tmp_path, 1, 2) as (one, _two):
        answer, writer = await raw(one, hello(**changes))
        writer.close()
        assert answer == wire.frame(FrameKind.REFUSED, reason)


MALFORMED = {
    "kind": wire.frame(FrameKind.WELCOME, 1, 2),
    "call": wire.frame(FrameKind.CALL, 1, 2, 3),
    "ping": wire.frame(FrameKind.PING, "x"),
    "no list": wire.frame(FrameKind.MESSAGES, 5),
    "no message": wire.frame(FrameKind.MESSAGES, [[99, 1, 2]]),
    "foreign sender": wire.frame(FrameKind.MESSAGES, [to_wire(heartbeat(3, 1))]),
    "foreign target": wire.frame(FrameKind.MESSAGES, [to_wire(heartbeat(2, 3))]),
    "snapshot": wire.frame(FrameKind.CHUNK, 1, b"x"),
    "length": b"\x7f\xff\xff\xff",
    "checksum": wire.frame(FrameKind.PING, 1)[:-1] + b"\x02",
}


@pytest.mark.parametrize("name", MALFORMED)
@on_loop
async def test_malformed_frame_closes_the_connection(
    name: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with PeerGroup(tmp_path, 1) as (one,):
        try:
            answer, writer = await raw(one, hello() + MALFORMED[name])
        except ConnectionResetError:
            pass
        else:
            assert answer in (b"", wire.frame(FrameKind.WELCOME, CLUSTER, 1))
            writer.close()
        await until_async(
            lambda: lines(caplog, "closed the connection from member 2: malformed data")
        )
        assert one.messages() == []
        assert one.metric("etcd_network_peer_received_failures_total", From="2") == 1


@on_loop
async def test_connection_without_a_handshake_times_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "DIAL_TIMEOUT_S", 0.05)
    async with PeerGroup(tmp_path, 1) as (one,):
        try:
            answer, writer = await raw(one, b"\x00\x00")
        except ConnectionResetError:
            return
        assert answer == b""
        writer.close()


@pytest.mark.patches
@on_loop
async def test_connections_are_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "INBOUND_CONNECTIONS_MAX", 0)
    async with PeerGroup(tmp_path, 1) as (one,):
        # Each peer may need three connections.
        one.peers.update([MemberRecord(2, "m2", ("http://127.0.0.1:9",))])
        opened = [await asyncio.open_connection("127.0.0.1", one.port) for _ in range(6)]
        await until_async(lambda: sum(reader.at_eof() for reader, _ in opened) == 3)
        assert len(one.peers._server._open) == 3
        for _, writer in opened:
            writer.close()
        await until_async(lambda: not one.peers._server._open)


@on_loop
async def test_port_in_use_is_reported(tmp_path: Path) -> None:
    async with PeerGroup(tmp_path, 1) as (one,):
        rival = PeerHarness(2, tmp_path)
        object.__setattr__(rival.local.config, "listen_peer_urls", (one.url,))
        with pytest.raises(OSError, match="in use by another process") as caught:
            await rival.peers.start()
        assert caught.value.errno == errno.EADDRINUSE
        assert str(one.port) in str(caught.value)
        await rival.peers.stop()


# RPCs


@on_loop
async def test_rpc_responses_may_arrive_out_of_order(tmp_path: Path) -> None:
    async with PeerGroup(tmp_path, 1, 2) as (one, two):
        slow = asyncio.create_task(one.peers.call(2, "wait", b"1", 5.0))
        assert await one.peers.call(2, "echo", b"ab", 5.0) == b"abab"
        assert not slow.done()
        two.gate.set()
        assert await slow == b"done"


@on_loop
async def test_rpc_errors_preserve_code_and_message(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with PeerGroup(tmp_path, 1, 2) as (one, _two):
        with pytest.raises(EtcdError) as caught:
            await one.peers.call(2, "refuse", b"", 5.0)
        assert caught.value == LEASE_NOT_FOUND
        with pytest.raises(EtcdError) as caught:
            await one.peers.call(2, "missing", b"", 5.0)
        assert caught.value.code == Code.UNIMPLEMENTED
        with pytest.raises(EtcdError) as caught:
            await one.peers.call(2, "break", b"", 5.0)
        assert caught.value.code == Code.INTERNAL
        assert lines(caplog, "peer RPC handler failed")


@on_loop
async def test_rpc_without_a_response_times_out_or_fails_with_the_connection(
    tmp_path: Path,
) -> None:
    async with PeerGroup(tmp_path, 1, 2) as (one, two):
        with pytest.raises(TimeoutError):
            await one.peers.call(2, "wait", b"", 0.02)
        waiting = asyncio.create_task(one.peers.call(2, "wait", b"", 5.0))
        await until_async(lambda: len(two.requests) == 2)
        two.peers._inbound[1, Purpose.PEER].abort("cut")
        with pytest.raises(ConnectionError, match="lost the connection"):
            await waiting
        assert not one.peers._links[2]._calls


@pytest.mark.patches
@on_loop
async def test_concurrent_rpcs_are_limited_on_both_sides(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "CALLS_SERVED_MAX", 2)
    monkeypatch.setattr(link, "CALLS_PENDING_MAX", 3)
    async with PeerGroup(tmp_path, 1, 2) as (one, two):
        waiting = [asyncio.create_task(one.peers.call(2, "wait", b"", 5.0)) for _ in range(2)]
        await until_async(lambda: len(two.requests) == 2)
        with pytest.raises(EtcdError) as caught:
            await one.peers.call(2, "echo", b"", 5.0)
        assert caught.value == TOO_MANY_REQUESTS
        two.gate.set()
        assert await asyncio.gather(*waiting) == [b"done", b"done"]
        two.gate.clear()
        tasks = [asyncio.create_task(one.peers.call(2, "echo", b"x", 5.0)) for _ in range(4)]
        results = await asyncio.gather(*tasks, return_exceptions=True)
        assert results.count(TOO_MANY_REQUESTS) >= 1


@on_loop
async def test_members_on_one_host_can_use_unix_sockets(tmp_path: Path) -> None:
    left = socket.socket(socket.AF_UNIX)
    left.bind(str(tmp_path / "1.sock"))
    left.close()
    async with PeerGroup(tmp_path, 1, 2, scheme="unix") as (one, two):
        one.peers.send(2, [heartbeat(1, 2)])
        two.peers.send(1, [heartbeat(2, 1)])
        await until_async(lambda: two.batches and one.batches)
        assert await one.peers.call(2, "echo", b"ab", 5.0) == b"abab"
        assert await TcpNetwork().fetch_cluster(one.url) == Cluster(CLUSTER, (one.member(),))
        assert families(one.peers._server) == [socket.AF_UNIX]
        with pytest.raises(OSError, match=r"peers on .*/1.sock: .* in use by another process"):
            await PeerHarness(1, tmp_path, scheme="unix").peers.start()
        assert await one.peers.call(2, "echo", b"a", 5.0) == b"aa"
    assert not [name for name in os.listdir(tmp_path) if name.endswith(".sock")]


@on_loop
async def test_regular_file_at_the_socket_path_is_not_removed(tmp_path: Path) -> None:
    (tmp_path / "1.sock").write_text("mine")
    with pytest.raises(OSError, match="cannot listen for peers"):
        await PeerHarness(1, tmp_path, scheme="unix").peers.start()
    assert (tmp_path / "1.sock").read_text() == "mine"


@on_loop
async def test_any_client_can_fetch_the_member_list(tmp_path: Path) -> None:
    async with PeerGroup(tmp_path, 1) as (one,):
        cluster = await TcpNetwork().fetch_cluster(one.url)
        assert cluster == Cluster(CLUSTER, (one.member(),))
    with pytest.raises(ConnectionRefusedError):
        await TcpNetwork().fetch_cluster(one.url)
    with pytest.raises(OSError, match="not a peer URL"):
        await TcpNetwork().fetch_cluster("ftp://127.0.0.1/x")
    with pytest.raises(OSError, match="no peer certificate"):
        await TcpNetwork().fetch_cluster("https://127.0.0.1:1")


@on_loop
async def test_identified_requester_also_gets_its_join_status(tmp_path: Path) -> None:
    async def join_status(requester_id: int) -> JoinStatus:
        return JoinStatus(JoinState.ADMITTED, requester_id, 3)

    station = PeerHarness(1, tmp_path)
    station.local = dataclasses.replace(station.local, join_status=join_status)
    station.peers = Peers(station.local, station.network)
    await station.peers.start()
    network = TcpNetwork()
    reported = await network.fetch_cluster(station.url, 2**63 + 7)
    assert reported == Cluster(
        CLUSTER, (station.member(),), JoinStatus(JoinState.ADMITTED, 2**63 + 7, 3)
    )
    assert (await network.fetch_cluster(station.url)).join_status is None
    await station.peers.stop()


@on_loop
async def test_waiting_member_responds_only_to_other_empty_members(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(link, "QUIET_START_S", 0.0)
    requesters: list[int] = []

    def answer(requester_id: int) -> Cluster:
        requesters.append(requester_id)
        return Cluster(CLUSTER, (), JoinStatus(JoinState.EMPTY))

    early, running = PeerHarness(1, tmp_path), PeerHarness(2, tmp_path)
    port = await early.network.wait(early.local.config, answer)
    with pytest.raises(OSError, match="in use by another process"):
        await early.network.wait(early.local.config, answer)
    reported = await TcpNetwork().fetch_cluster(early.url, 77)
    assert (reported.join_status, requesters) == (JoinStatus(JoinState.EMPTY), [77])
    for requester_id in (MEMBERS_QUERY, LEADER_QUERY):
        with pytest.raises(ConnectionError):
            await TcpNetwork().fetch_cluster(early.url, requester_id)
    await running.peers.start()
    add_peers(running, early)
    await until_async(lambda: running.unreachable or running.peers._links[1]._logged_errors)
    assert "this member has not begun yet" in str(running.peers._links[1]._logged_errors)
    await port.stop()
    await early.peers.start()  # Immediately, on the same port.
    await until_async(lambda: running.peers.active_since(1))
    assert requesters == [77]
    await running.peers.stop()
    await early.peers.stop()


@on_loop
async def test_fetching_members_from_another_kind_of_server_fails_cleanly() -> None:
    async def other(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        await writer.drain()
        writer.close()

    server = await asyncio.start_server(other, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    with pytest.raises(ConnectionError, match="malformed data"):
        await TcpNetwork().fetch_cluster(f"http://127.0.0.1:{port}")
    server.close()


# TLS


@pytest.mark.skipif(shutil.which("openssl") is None, reason="requires the openssl binary")
@on_loop
async def test_members_use_tls_for_https_urls(tmp_path: Path) -> None:
    key, certificate = tmp_path / "key.pem", tmp_path / "cert.pem"
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2"
    command += f" -subj /CN=m -addext subjectAltName=IP:127.0.0.1 -keyout {key} -out {certificate}"
    subprocess.run(command.split(), check=True, capture_output=True)  # noqa: ASYNC221
    server = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    server.load_cert_chain(certificate, key)
    client = ssl.create_default_context(cafile=str(certificate))
    async with PeerGroup(tmp_path, 1, 2, scheme="https", server_tls=server, client_tls=client) as (
        one,
        two,
    ):
        one.peers.send(2, [append(1, 2, 300_000)])
        await until_async(lambda: two.messages())
        assert await one.peers.call(2, "echo", b"x", 5.0) == b"xx"
        path = snapshot_file(tmp_path / "out", 1024**2)
        assert await one.peers.send_snapshot(2, announcement(), FileContent(path))
        with pytest.raises(OSError, match="certificate verify failed"):
            await TcpNetwork(client_tls=ssl.create_default_context()).fetch_cluster(one.url)


@pytest.mark.integration
@on_loop
async def test_members_use_tls_with_the_current_certificates(tmp_path: Path) -> None:
    ca = CertificateAuthority(tmp_path)
    settings = settings_of(ca, ca.issue("member"), prefix="peer-", checks_addresses=True)
    security = Security(None, settings)
    await security.open()
    tls: dict[str, Any] = {"client_tls": security.dialer()}
    tls["server_tls"] = security.members(TLS_REQUIRED_FRAME)
    async with PeerGroup(tmp_path, 1, 2, scheme="https", **tls) as (one, two):
        one.peers.send(2, [append(1, 2, 3_000_000)])
        await until_async(lambda: two.messages())
        assert await one.peers.call(2, "echo", b"x", 5.0) == b"xx"
        path = snapshot_file(tmp_path / "out", 8 * 1024**2)
        assert await one.peers.send_snapshot(2, announcement(), FileContent(path))
        with pytest.raises(ConnectionError, match="must begin with https://"):
            await TcpNetwork().fetch_cluster(one.url.replace("https", "http"))
    async with PeerGroup(tmp_path, 3) as (plain,):
        with pytest.raises(ConnectionError, match="is TLS enabled"):
            await TcpNetwork(**tls).fetch_cluster(plain.url.replace("http", "https"))
    await security.close()


@on_loop
async def test_localhost_binds_one_address_without_ipv6(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Many containers have no IPv6 loopback address."""
    monkeypatch.setattr("kvstore.base.network.sockets._has_ipv6_loopback", lambda: False)
    listening = server.PeerServer(None)  # type: ignore[arg-type]
    await listening.start(Address("localhost", free_ports(1)[0], tls=False))
    assert families(listening) == [socket.AF_INET]
    await listening.stop()
