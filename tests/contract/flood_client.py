"""Clients that send one request each, and the data that makes small requests expensive."""

from __future__ import annotations

import http.client
import json
import select
import socket
import threading
import urllib.request
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing
from itertools import batched, chain, count
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

import grpc
from google.protobuf.json_format import MessageToJson

from kvstore.frontends.grpc.http2 import frames
from kvstore.frontends.grpc.service import message_types
from tests.contract.declarations import GRPC, HTTP
from tests.contract.members import Member
from tests.contract.metered_client import CONSUL, ZOOKEEPER
from tests.contract.operations import JSON_PATHS, RPC_PATHS
from tests.support.time_limits import within_s
from tests.support.zookeeper import frames as zk
from tests.support.zookeeper.raw import RawZooKeeper
from tests.unit.frontends.grpc.http2.raw import Raw, frame, message, request_headers

TIMEOUT_S: Final = within_s(300)
VALUE_BYTES: Final = 100_000
INSTANCE_BYTES: Final = 16_000
REJECTED: Final = -1
"""In place of the size of a response: the protocol's own error for a lack of resources."""
_CHANNEL_OPTIONS: Final = (
    ("grpc.max_receive_message_length", -1),
    ("grpc.use_local_subchannel_pool", 1),
)
_PING_MS: Final = 5000
_REASONS: Final = ("too many", "too large", "too expensive")


class Size(NamedTuple):
    """The scale of a flood."""

    data_bytes: int
    """The size of a large result."""
    clients: int
    account_bytes: int
    growth_bytes: int
    """How much the member's data segment may grow."""

    @property
    def values(self) -> int:
        return self.data_bytes // VALUE_BYTES

    @property
    def instances(self) -> int:
        """The number of large instances. Their responses take several times their size to build."""
        return self.data_bytes // 4 // INSTANCE_BYTES


def request_of(name: str, /, **fields: Any) -> Any:
    return message_types(RPC_PATHS[name])[0](**fields)


def span(prefix: str) -> dict[str, bytes]:
    """Returns the range of the keys below `prefix` and a slash."""
    return {"key": f"{prefix}/".encode(), "range_end": f"{prefix}0".encode()}


class FloodClient:
    """One of many clients. Its methods return the size of the response or REJECTED, and fail on any
    other error. Its connections stay open until `stack` is closed."""

    def __init__(self, member: Member, size: Size, number: int, stack: ExitStack) -> None:
        self.member, self.size, self.number, self._stack = member, size, number, stack
        self.uses_json = False
        """Whether `rpc` goes through the JSON API."""
        self._channel: grpc.Channel | None = None

    @property
    def channel(self) -> grpc.Channel:
        if self._channel is None:
            target = f"127.0.0.1:{self.member.ports[GRPC]}"
            self._channel = self._stack.enter_context(
                grpc.insecure_channel(target, _CHANNEL_OPTIONS)
            )
        return self._channel

    def rpc(self, name: str, /, **fields: Any) -> int:
        request = request_of(name, **fields)
        if self.uses_json:
            body = MessageToJson(request, preserving_proto_field_name=True).encode()
            return self.http(HTTP, "POST", JSON_PATHS[name], body)
        call = self.channel.unary_stream(RPC_PATHS[name], None, len)
        return total(call(request.SerializeToString(), timeout=TIMEOUT_S))

    def stream(self, name: str, requests: Iterable[Any], decode: Any = len) -> Any:
        """Opens a stream that stays open after its requests, and returns its responses."""
        done = threading.Event()
        payloads = (each.SerializeToString() for each in requests)
        rest = iter(lambda: done.wait() and None, None)
        call = self.channel.stream_stream(RPC_PATHS[name], None, decode)(chain(payloads, rest))
        self._stack.callback(done.set)
        self._stack.callback(call.cancel)
        return call

    def open_streams(self, name: str, headers: Iterable[str]) -> int:
        """Leaves a stream with an empty request open for each header value, until one is rejected.

        It uses a raw connection, because gRPC's client starts a thread for each stream.
        """
        raw = self._stack.enter_context(Raw(f"127.0.0.1:{self.member.ports[GRPC]}", (), TIMEOUT_S))
        raw.window_update(0, 2**30)
        for stream_id, header in zip(count(1, 2), headers):
            fields = request_headers("", ("padding", header), path=RPC_PATHS[name])
            block = raw.encoder.encode(fields, huffman=False)
            raw.send(
                frame(frames.HEADERS, frames.END_HEADERS, stream_id, block),
                frame(frames.DATA, 0, stream_id, message(b"")),
            )
            while (received := raw.next(frames.WINDOW_UPDATE, frames.PING))[0] != frames.DATA:
                assert received[0] == frames.HEADERS, received
                if reason := dict(raw.decoder.decode(received[3])).get("grpc-message"):
                    assert any(each in unquote(reason) for each in _REASONS), reason
                    return REJECTED
        return 0

    def start(self, name: str, payload: bytes) -> Any:
        """Starts a call with one request, and returns its responses."""
        call = self.channel.unary_stream(RPC_PATHS[name], None, len)(payload)
        self._stack.callback(call.cancel)
        return call

    def http(self, listener: str, method: str, path: str, body: Any = None) -> int:
        if body is not None and not isinstance(body, bytes):
            body = json.dumps(body).encode()
        port = self.member.ports[listener]
        with closing(http.client.HTTPConnection("127.0.0.1", port, TIMEOUT_S)) as connection:
            connection.request(method, path, body, {"Content-Type": "application/json"})
            response = connection.getresponse()
            if response.status >= 300:
                text = response.read().decode()
                assert any(each in text for each in _REASONS), (response.status, text[:300])
                return REJECTED
            return sum(map(len, iter(lambda: response.read(2**20), b"")))

    def consul(self, path: str, body: Any = None) -> int:
        return self.http(CONSUL, "GET" if body is None else "PUT", f"/v1/{path}", body)

    def node_name(self) -> str:
        """Returns the Consul node on which this host's services are registered."""
        url = f"http://127.0.0.1:{self.member.ports[CONSUL]}/v1/agent/self"
        with urllib.request.urlopen(url, timeout=TIMEOUT_S) as response:
            return str(json.load(response)["Config"]["NodeName"])

    def zookeeper(self, *requests: bytes) -> int:
        """ZooKeeper has no error for overload, so a member closes the connection."""
        session = self._stack.enter_context(RawZooKeeper(self.member.ports[ZOOKEEPER]))
        session.socket.settimeout(TIMEOUT_S)
        try:
            return sum(_zookeeper_reply_bytes(session.socket, request) for request in requests)
        except ConnectionError:
            return REJECTED

    def put_all(self, keys: Iterable[bytes], value: bytes = b"", lease: int = 0) -> None:
        """Stores keys of up to VALUE_BYTES with their value."""
        for some in batched(keys, 8, strict=False):
            puts = [{"request_put": {"key": key, "value": value, "lease": lease}} for key in some]
            self.member.rpc(RPC_PATHS["KV/Txn"], success=puts)


def _zookeeper_reply_bytes(connection: socket.socket, request: bytes) -> int:
    """Sends a request, and pings until its reply arrives, or the session would expire."""
    connection.sendall(zk.frame(request))
    selector = select.poll()
    selector.register(connection, select.POLLIN)
    while True:
        while not selector.poll(_PING_MS):
            connection.sendall(zk.frame(zk.PING, zk.PING_XID))
        reply = _receive(connection, int.from_bytes(_receive(connection, 4)))
        if int.from_bytes(reply[:4], signed=True) != zk.PING_XID:
            return len(reply)


def _receive(connection: socket.socket, size: int) -> bytearray:
    data = bytearray()
    while len(data) < size:
        if not (chunk := connection.recv(min(size - len(data), 2**20))):
            raise ConnectionResetError("the member closed the connection")
        data += chunk
    return data


def total(sizes: Iterator[int]) -> int:
    """Returns the sum of the sizes of a call's responses, or REJECTED."""
    try:
        return sum(sizes)
    except grpc.RpcError as error:
        assert any(each in error.details() for each in _REASONS), error
        return REJECTED
