"""Runs thousands of simulated xDS clients in one process and records when each gets a change.

    python -m benchmarks.company.client_pool SETTINGS_JSON < COMMANDS

`ClientProcesses` starts and controls such processes. Each command and each response is one line of
JSON. A client that loses its member fails over to another, with the same backoff as a real client.
"""

from __future__ import annotations

import asyncio
import gc
import heapq
import json
import os
import random
import select
import sys
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from time import perf_counter, process_time
from typing import Any, Final

from benchmarks.company.xds_clients import Proxy, ProxylessClient, SimulatedClient
from benchmarks.generator.connection import ConnectionLostError
from kvstore.extensions.mesh.envoy.resources import ResourceType
from tests.support.builds import ROOT

__all__ = ("ClientPool", "ClientProcesses", "run_clients", "called_services")

_TYPE_BYTES: Final = 200
"""The type URL of a response is within this many bytes of its start."""
_STARTUP_CONCURRENCY: Final = 200
"""The number of clients that initialize concurrently at startup."""
_RECONNECTS_PER_STEP: Final = 200
"""Maximum reconnections per step, so that they do not inflate the latency of other clients."""
_BACKOFF_MAX_S: Final = 5.0
TIMEOUT_S: Final = 180.0
_CALLS: Final = 5
_RESPONSE_BYTES_MAX: Final = 2**28


def called_services(number: int, services: int) -> list[str]:
    """Returns the services that a client calls: the hot service and four others."""
    others = (f"service-{1 + (number * 4 + each) % max(1, services - 1)}" for each in range(4))
    return ["service-0", *dict.fromkeys(others)][:_CALLS]


class ClientPool:
    """The simulated xDS clients of one process."""

    def __init__(self, ports: Sequence[int], clients: Iterable[SimulatedClient]) -> None:
        self.clients = list(clients)
        self._ports = ports
        self._poll = select.epoll()
        self._by_number: dict[int, SimulatedClient] = {}
        self._due: list[tuple[float, int, int, SimulatedClient]] = []
        """A heap of pending reconnections: time, unique sequence number, attempts and client."""
        self._count = 0
        self._begun = 0
        self._marker = b"", b""
        self._waiting: set[SimulatedClient] = set()
        self._incomplete = set(self.clients)
        self.moves: list[tuple[float, SimulatedClient]] = []
        """The time of each lost connection, and its client."""

    # ---- connections ---------------------------------------------------------------------------

    def _begin(self, client: SimulatedClient, port: int, tries: int = 0) -> None:
        try:
            connection = client.connect(port)
        except OSError, ConnectionLostError:
            self._schedule_reconnect(client, tries + 1)
            return
        self._by_number[connection.fileno()] = client
        self._poll.register(connection.fileno(), select.EPOLLIN)

    def _schedule_reconnect(self, client: SimulatedClient, tries: int) -> None:
        """Schedules a reconnection with jittered exponential backoff, as Envoy does."""
        backoff = random.random() * min(_BACKOFF_MAX_S, client.delay_s * 2**tries)
        self._count += 1
        heapq.heappush(self._due, (perf_counter() + backoff, self._count, tries, client))

    def _lost(self, client: SimulatedClient) -> None:
        connection = client.connection
        assert connection is not None
        self._poll.unregister(connection.fileno())
        del self._by_number[connection.fileno()]
        connection.close()
        client.connection, client.complete_at = None, 0.0
        self._incomplete.add(client)
        self._waiting.discard(client)
        self.moves.append((perf_counter(), client))
        self._schedule_reconnect(client, 0)

    def _connect(self) -> None:
        """Connects the clients that are due, and starts new ones as earlier ones become ready."""
        now = perf_counter()
        for _ in range(_RECONNECTS_PER_STEP):
            if not self._due or self._due[0][0] > now:
                break
            _, _, tries, client = heapq.heappop(self._due)
            # Clients use members in rotation, so pick a different one.
            others = [port for port in self._ports if port != client.port]
            self._begin(client, random.choice(others or self._ports), tries)
        while self._begun < len(self.clients):
            ahead = self._begun - _STARTUP_CONCURRENCY
            if ahead >= 0 and not self.clients[ahead].complete_at:
                break
            client = self.clients[self._begun]
            self._begin(client, self._ports[self._begun % len(self._ports)])
            self._begun += 1

    def step(self, timeout_s: float = 1.0) -> bool:
        """Reads pending responses and acknowledges them. Returns whether there were any."""
        self._connect()
        if self._due:
            timeout_s = min(timeout_s, max(0.0, self._due[0][0] - perf_counter()))
        found = [self._by_number.get(number) for number, _ in self._poll.poll(timeout_s)]
        readable = [each for each in found if each is not None]
        for client in readable:
            assert client.connection is not None
            try:
                client.connection.receive()
            except ConnectionLostError:
                self._lost(client)
                continue
            if self._waiting:
                self._listen(client)
        for client in readable:
            if client.connection is not None:
                assert not client.connection.failures, client.connection.failures
                client.process_responses()
                if client.complete_at:
                    self._incomplete.discard(client)
        return bool(readable)

    def watch_fd(self, number: int) -> None:
        """Makes `step` also return when the file descriptor `number` is readable."""
        self._poll.register(number, select.EPOLLIN)

    def close(self) -> None:
        for each in self.clients:
            if each.connection is not None:
                each.connection.close()
        self._poll.close()

    # ---- propagation ---------------------------------------------------------------------------

    def expect(self, kind: str, marker: bytes) -> list[SimulatedClient]:
        """Starts recording when each client receives a response of type `kind` containing `marker`.

        Returns the clients that are connected and fully initialized.
        """
        self._marker = kind.encode(), marker
        listening = [each for each in self.clients if each.complete_at]
        for each in listening:
            each.notified_at = 0.0
        self._waiting = set(listening)
        return listening

    def _listen(self, client: SimulatedClient) -> None:
        kind, marker = self._marker
        for body in client.pending_responses():
            if marker in body and kind in body[:_TYPE_BYTES]:
                client.notified_at = perf_counter()
                self._waiting.discard(client)

    @property
    def all_notified(self) -> bool:
        """Whether every connected client has received the expected response."""
        return not self._waiting

    @property
    def all_complete(self) -> bool:
        """Whether every client has all the resources that it needs."""
        return not self._incomplete

    def until(self, holds: Callable[[], bool], what: str, timeout_s: float = TIMEOUT_S) -> None:
        """Processes responses until a condition is true. Exits on timeout."""
        deadline = perf_counter() + timeout_s
        while not holds():
            if perf_counter() > deadline:
                left = (
                    f"{len(self._waiting)} clients not updated, {len(self._incomplete)} not "
                    "initialized"
                )
                raise SystemExit(f"timed out after {timeout_s:g} s waiting until {what}: {left}")
            self.step(0.1)

    # ---- commands ------------------------------------------------------------------------------

    def complete(self) -> dict[str, Any]:
        """Waits until all clients are initialized."""
        self.until(lambda: self.all_complete, "all clients are initialized")
        return {"at": [each.complete_at for each in self.clients]}

    def listen(self, kind: str, word: str) -> dict[str, Any]:
        """Starts recording the arrival of a change, and returns immediately."""
        return {"listening": len(self.expect(kind, bytes.fromhex(word)))}

    def notified(self) -> dict[str, Any]:
        """Waits until all clients have received the change that `listen` specified."""
        self.until(lambda: self.all_notified, "all clients are updated")
        return {"at": [each.notified_at for each in self.clients if each.notified_at]}

    def quiet(self, for_s: float) -> dict[str, Any]:
        """Waits until no client has received a response for `for_s` seconds."""
        last = perf_counter()
        while perf_counter() < last + for_s:
            if self.step(for_s / 10):
                last = perf_counter()
        return {"last": last, "pushes": sum(each.pushes for each in self.clients)}

    def moved(self, count: int) -> dict[str, Any]:
        """Waits until `count` clients have lost their member and all are initialized again."""
        self.until(
            lambda: len(self.moves) >= count and self.all_complete, "all clients have failed over"
        )
        moves, self.moves = self.moves, []
        return {
            "at": [each.complete_at for _, each in moves],
            "current": [each.current_at for _, each in moves],
        }

    def state(self) -> dict[str, Any]:
        """Returns the endpoint versions by client type, zone and cluster. Each set should have
        one."""
        found: dict[str, set[str]] = {}
        for each in self.clients:
            for name, version in each.versions[ResourceType.ENDPOINTS].items():
                found.setdefault(f"{each.dialect} {each.zone} {name}", set()).add(version)
        return {"versions": {key: sorted(each) for key, each in found.items()}, "on": self._on()}

    def _on(self) -> dict[int, int]:
        """Returns the number of clients connected to each member."""
        return Counter(each.port for each in self.clients if each.connection is not None)


def _create_clients(part: int, parts: int, settings: dict[str, Any]) -> Iterable[SimulatedClient]:
    """Yields the proxies and gRPC clients of process number `part`."""
    services = settings["services"]
    for kind in (Proxy, ProxylessClient):
        for number in range(part, settings[kind.__name__], parts):
            service = f"service-{number % services}"
            yield kind(number, service, called_services(number, services))


def main() -> None:
    settings = json.loads(sys.argv[1])
    clients = sorted(_create_clients(*settings["part"], settings), key=lambda each: each.number)
    pool = ClientPool(settings["ports"], clients)
    pool.watch_fd(sys.stdin.fileno())
    os.set_blocking(sys.stdin.fileno(), False)
    # Keep this process's garbage collection out of the latencies.
    gc.disable()
    rest = b""
    while True:
        pool.step()
        try:
            data = os.read(sys.stdin.fileno(), 65_536)
        except BlockingIOError:
            continue
        if not data:
            break
        *lines, rest = (rest + data).split(b"\n")
        for line in lines:
            name, more = json.loads(line)
            response = getattr(pool, name)(**more)
            print(json.dumps(response | {"cpu_s": process_time()}), flush=True)
    pool.close()


# ---- controller ----------------------------------------------------------------------------------


class ClientProcesses:
    """Controls the processes that run the simulated xDS clients."""

    def __init__(self, processes: Sequence[asyncio.subprocess.Process], count: int) -> None:
        self._processes = processes
        self.count = count
        self.cpu_s = 0.0
        """The total CPU time that the processes have used."""

    async def command(self, name: str, **more: Any) -> list[Any]:
        """Calls the `ClientPool` method `name` in every process and returns the responses."""
        for each in self._processes:
            assert each.stdin is not None
            each.stdin.write(json.dumps([name, more]).encode() + b"\n")
        responses = await asyncio.gather(*map(self._read_response, self._processes))
        self.cpu_s = sum(each["cpu_s"] for each in responses)
        return responses

    async def times(self, name: str, **more: Any) -> list[float]:
        """Runs a command and returns the timestamps of all clients."""
        return [at for response in await self.command(name, **more) for at in response["at"]]

    @staticmethod
    async def _read_response(process: asyncio.subprocess.Process) -> Any:
        assert process.stdout is not None
        line = await process.stdout.readline()
        if not line:
            raise SystemExit("the xDS client process has exited")
        return json.loads(line)


@asynccontextmanager
async def run_clients(
    ports: Sequence[int], services: int, proxies: int, programs: int, processes: int = 1
) -> AsyncIterator[ClientProcesses]:
    """Runs the simulated xDS clients for the duration of the block."""
    settings = {
        "ports": ports,
        "services": services,
        Proxy.__name__: proxies,
        ProxylessClient.__name__: programs,
    }
    pipe = asyncio.subprocess.PIPE
    started: list[asyncio.subprocess.Process] = []
    try:
        for part in range(processes):
            arguments = "-m", __spec__.name, json.dumps({**settings, "part": [part, processes]})
            process = await asyncio.create_subprocess_exec(
                sys.executable,
                *arguments,
                stdin=pipe,
                stdout=pipe,
                cwd=ROOT,
                limit=_RESPONSE_BYTES_MAX,
            )
            started.append(process)
        yield ClientProcesses(started, proxies + programs)
    finally:
        for each in started:
            if each.returncode is None:
                each.terminate()
                await each.wait()


if __name__ == "__main__":
    main()
