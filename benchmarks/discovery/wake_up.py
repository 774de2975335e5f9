"""Measures how long a deregistration takes to reach many blocking queries.

No common tool does this. While the clock runs, the client only receives bytes, and it parses them
afterwards.
"""

from __future__ import annotations

import contextlib
import http.client
import io
import json
import resource
import select
import socket
import time
from statistics import median
from typing import Any, cast

from benchmarks.comparison.processes import InvalidRunError, cpu_s, wait_until_idle
from benchmarks.comparison.results import Run
from benchmarks.discovery.catalog import INSTANCES, call
from benchmarks.discovery.contenders import Contender

__all__ = ("QUERIES", "is_complete", "wake_up")

QUERIES = 900
_REPETITIONS = 3
_TIMEOUT_S = 20.0


def is_complete(response: bytes) -> bool:
    """Returns whether an HTTP response with a JSON body has been received in full."""
    end = response.find(b"\r\n\r\n")
    if end < 0:
        return False
    _, found, rest = response[:end].lower().partition(b"\r\ncontent-length:")
    if found:
        return len(response) >= end + 4 + int(rest.partition(b"\r")[0])
    return response.endswith(b"\r\n0\r\n\r\n")


class _Received:
    """Presents received bytes to http.client as a socket."""

    def __init__(self, data: bytes) -> None:
        self._data = data

    def makefile(self, _mode: str) -> io.BytesIO:
        return io.BytesIO(self._data)


def _body(data: bytes) -> Any:
    response = http.client.HTTPResponse(cast("socket.socket", _Received(data)))
    response.begin()
    if response.status != 200:
        raise InvalidRunError(f"a request failed: {data[:200]!r}")
    return json.loads(response.read())


def wake_up(contender: Contender) -> Run:
    """Returns the median time from sending the deregistration to receiving the last response.

    All requests go to the leader, because a Consul follower learns of a commit up to 100 ms later.
    """
    _, file_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (file_limit, file_limit))
    address = ("127.0.0.1", contender.leader_port)
    try:
        with contextlib.ExitStack() as stack:
            writer, *readers = (
                stack.enter_context(socket.create_connection(address, _TIMEOUT_S))
                for _ in range(QUERIES + 1)
            )
            runs = [_once(contender, writer, readers) for _ in range(_REPETITIONS)]
    except OSError as error:
        raise InvalidRunError(f"a connection failed: {error!r}") from None
    return Run(median(run.value for run in runs), median(run.cpu_us for run in runs))


def _once(contender: Contender, writer: socket.socket, readers: list[socket.socket]) -> Run:
    port, path = contender.leader_port, contender.health_path(0)
    instance = contender.catalog.registration(0, 0)
    _, index = call(port, "GET", path)
    query = f"GET {path}&index={index}&wait=60s HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n".encode()
    body = json.dumps({"Node": instance["Node"], "ServiceID": instance["Service"]["ID"]})
    head = f"PUT /v1/catalog/deregister HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: {len(body)}"
    waiting = {each.fileno(): each for each in (writer, *readers)}
    received = dict.fromkeys(waiting, b"")
    with select.epoll() as poller:
        for descriptor in waiting:
            poller.register(descriptor, select.EPOLLIN)
        for reader in readers:
            reader.sendall(query)
        wait_until_idle(contender.pids)
        if early := poller.poll(0):
            raise InvalidRunError(f"{len(early)} queries returned before the deregistration")
        cpu_before, began = cpu_s(contender.pids), time.perf_counter()
        writer.sendall(f"{head}\r\n\r\n{body}".encode())
        try:
            while waiting:
                events = poller.poll(_TIMEOUT_S)
                if not events:
                    raise InvalidRunError(f"{len(waiting)} requests got no response")
                for descriptor, _ in events:
                    data = waiting[descriptor].recv(65536)
                    if not data:
                        raise InvalidRunError("the server closed a connection")
                    received[descriptor] += data
                    if is_complete(received[descriptor]):
                        poller.unregister(descriptor)
                        del waiting[descriptor]
            took_s, used_s = time.perf_counter() - began, cpu_s(contender.pids) - cpu_before
        finally:
            contender.catalog.register(port, 0, 0)
    _body(received.pop(writer.fileno()))
    for response in set(received.values()):
        ids = {entry["Service"]["ID"] for entry in _body(response)}
        if len(ids) != INSTANCES - 1 or instance["Service"]["ID"] in ids:
            raise InvalidRunError(f"a query returned {sorted(ids)} after the deregistration")
    return Run(1000 * took_s, 1e6 * used_s / QUERIES)
