"""A cluster of three members in which one member fails while it serves all of a test's streams."""

from __future__ import annotations

import asyncio
import json
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from enum import StrEnum
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from inspect import isawaitable
from pathlib import Path
from typing import Any

from kvstore.client import Client, mesh
from tests.support.faults.cluster import FaultCluster
from tests.support.faults.proxy import Cut, Rules
from tests.support.ports import free_ports
from tests.support.time_limits import until, within_s


class Fault(StrEnum):
    PARTITIONED = "partitioned from its peers"
    MUTE = "unable to send to its peers"
    PAUSED = "paused"
    BLACK_HOLED = "black-holed"


class _Relay:
    """Forwards client connections to a port of a member."""

    def __init__(self, target: int) -> None:
        self.target = target
        self.cut: Cut | None = None
        self._writers: set[asyncio.StreamWriter] = set()

    async def start(self) -> None:
        self.server = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        self.address = f"127.0.0.1:{self.server.sockets[0].getsockname()[1]}"

    def set(self, cut: Cut | None) -> None:
        if cut is Cut.REFUSE or self.cut is Cut.SWALLOW:
            for writer in self._writers:
                writer.transport.abort()
        self.cut = cut

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            if self.cut is not Cut.REFUSE:
                back, forth = await asyncio.open_connection("127.0.0.1", self.target)
                await asyncio.gather(self._copy(reader, forth), self._copy(back, writer))
        writer.transport.abort()

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers.add(writer)
        with suppress(OSError):
            while self.cut is not Cut.REFUSE and (data := await reader.read(65536)):
                if self.cut is None and not writer.is_closing():
                    writer.write(data)
        if self.cut is not Cut.SWALLOW:
            self._writers.discard(writer)
            writer.transport.abort()


class _Backend(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"%d" % self.server.version)

    def log_message(self, *_: object) -> None:
        pass


class Site(ExitStack):
    """The cluster, and numbered versions of a state that every kind of stream can observe.

    Version N consists of the key `state`, the leader's value in the election `boss`, the only
    instance of the services `payment`, `unused` and `named`, and the timeout of calls to `named`.
    """

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory = directory
        self.version = 0
        self.on_publish: list[Callable[[], object]] = []
        """Called once, with the next version."""

    def __enter__(self) -> Site:
        with ExitStack() as stack:
            stack.push(super().__enter__())
            self._start()
            stack.pop_all()
        return self

    def _start(self) -> None:
        self._loop = asyncio.new_event_loop()
        thread = threading.Thread(target=self._loop.run_forever)
        thread.start()
        self.callback(self._loop.close)
        self.callback(thread.join)
        self.callback(self._loop.call_soon_threadsafe, self._loop.stop)
        self.callback(self.on_loop, self._stop_relays)
        self._relays = {}
        self.cluster = FaultCluster(
            self.directory, size=3, seed=0, flags=["--grpc-keepalive-min-time=0"]
        )
        self.victim, *self._others = servers = self.cluster.servers
        dns = []
        for server in servers:
            consul, port = free_ports(2)
            dns.append(f"127.0.0.1:{port}")
            server.extra += (f"--listen-consul=127.0.0.1:{consul}", f"--listen-dns={dns[-1]}")
            self._relays[server.name] = _Relay(server.client_port), _Relay(consul)
            for relay in self._relays[server.name]:
                self.on_loop(relay.start)
        self.dns_endpoints = ",".join(dns)
        self.endpoints, self.consul_endpoints = (
            ",".join(relay.address for relay in each)
            for each in zip(*self._relays.values(), strict=True)
        )
        self.enter_context(self.cluster)
        healthy = [each.endpoint for each in self._others]
        self.writer = self.enter_context(Client(healthy, timeout=within_s(10)))
        self._boss = self.writer.election("boss").campaign("0", ttl=600)

    async def _stop_relays(self) -> None:
        for relays in self._relays.values():
            for relay in relays:
                relay.server.close()
                relay.set(Cut.REFUSE)
        if tasks := asyncio.all_tasks() - {asyncio.current_task()}:
            await asyncio.wait(tasks, timeout=within_s(1))

    def on_loop(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Calls the function on the event loop, and awaits its result if necessary."""

        async def call() -> Any:
            result = function(*args, **kwargs)
            return await result if isawaitable(result) else result

        return asyncio.run_coroutine_threadsafe(call(), self._loop).result()

    def publish(self) -> None:
        """Writes the next version through the healthy members."""
        self.version = version = self.version + 1
        writer = self.writer
        backend = ThreadingHTTPServer(("127.0.0.1", 0), _Backend)
        backend.version = version
        threading.Thread(target=backend.serve_forever, daemon=True).start()
        self.callback(backend.server_close)
        self.callback(backend.shutdown)
        instance = {"address": "127.0.0.1", "port": backend.server_port, "version": str(version)}
        instance["ports"] = {"http": backend.server_port}
        for service in ("payment", "unused"):
            writer.put(f"/kvstore/services/default/{service}/1", json.dumps(instance))
        writer.put("/kvstore/services/default/named/1", json.dumps(_named(version)))
        writer.put("state", str(version))
        self._boss.proclaim(str(version))
        assert writer.call(mesh.apply({"route.json": json.dumps(_route(version))})).accepted
        while self.on_publish:
            self.on_publish.pop()()

    def _cut_clients(self, servers: list[Any], cut: Cut | None) -> None:
        for server in servers:
            for relay in self._relays[server.name]:
                self.on_loop(relay.set, cut)

    @contextmanager
    def only_victim(self) -> Iterator[None]:
        """Makes all clients use the member that is going to fail."""
        self._cut_clients(self._others, Cut.REFUSE)
        yield
        self._cut_clients(self._others, None)

    def _cut_peers(self, server: Any, *, inbound: bool = True) -> None:
        for peer in self.cluster.servers:
            self.cluster.proxy.set(server.name, peer.name, Rules(Cut.SWALLOW))
            if inbound:
                self.cluster.proxy.set(peer.name, server.name, Rules(Cut.SWALLOW))

    @contextmanager
    def failing(self, fault: Fault) -> Iterator[None]:
        """Injects the fault into the victim, which is a follower."""
        if self.cluster.leader() is self.victim:
            with Client(self.victim.endpoint) as client:
                client.move_leader(self.cluster.id_of(self._others[0].name))
        if fault is Fault.PAUSED:
            self.victim.signal(signal.SIGSTOP)
        else:
            self._cut_peers(self.victim, inbound=fault is not Fault.MUTE)
        if fault is Fault.BLACK_HOLED:
            self._cut_clients([self.victim], Cut.SWALLOW)
        try:
            yield
        finally:
            self.victim.signal(signal.SIGCONT)
            self._cut_clients([self.victim], None)
            self.cluster.proxy.heal()
        self.cluster.wait_healthy()

    def lose_quorum(self) -> None:
        """Separates the other two members as well, until the victim's fault ends."""
        self._cut_peers(self._others[0])
        cluster = self.cluster
        until(lambda: not any(map(cluster.view, cluster.servers)), "no member has a leader")


def _named(version: int) -> dict[str, Any]:
    return {"address": f"10.0.0.{version}", "port": 80}


def _route(version: int) -> dict[str, Any]:
    http = {"route": [{"destination": {"host": "named"}}], "timeout": f"{1000 * version}s"}
    return {
        "apiVersion": "networking.istio.io/v1",
        "kind": "VirtualService",
        "metadata": {"name": "named"},
        "spec": {"hosts": ["named"], "http": [http]},
    }
