"""A fake Docker Engine API on a Unix socket. It reports containers but runs none.

Responses follow the Engine API reference for GET /containers/json, /containers/ID/json and /events.
Call `stop` and then `start` to simulate an engine restart.
"""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import Callable, Iterable, Mapping
from hashlib import sha256
from pathlib import Path
from typing import Any

from aiohttp import web

__all__ = ("FakeEngine", "container_info")


def container_info(
    name: str,
    labels: Mapping[str, str],
    *,
    published: Mapping[str, str] | None = None,
    exposed: Iterable[str] = (),
    networks: Mapping[str, str] | None = None,
    health: str = "",
    stop_signal: str = "",
    network_mode: str = "bridge",
) -> dict[str, Any]:
    """Returns the inspect output of a running container. `published` maps 80/tcp to HOST:PORT."""
    ports: dict[str, Any] = dict.fromkeys(exposed)
    for port, place in (published or {}).items():
        host, _, number = place.rpartition(":")
        ports[port] = [{"HostIp": host, "HostPort": number}]
    state: dict[str, Any] = {
        "Status": "running",
        "Running": True,
        "Paused": False,
        "Restarting": False,
        "ExitCode": 0,
        "StartedAt": "2020-03-01T12:00:00.000000001Z",
    }
    if health:
        state["Health"] = {"Status": health, "FailingStreak": 0, "Log": []}
    return {
        "Id": sha256(name.encode()).hexdigest(),
        "Name": f"/{name}",
        "State": state,
        "HostConfig": {"NetworkMode": network_mode},
        "Config": {
            "Labels": {"org.example.other": "1", **labels},
            "ExposedPorts": {port: {} for port in ports},
            **({"StopSignal": stop_signal} if stop_signal else {}),
        },
        "NetworkSettings": {
            "Ports": ports,
            "Networks": {
                network: {"IPAddress": address, "GlobalIPv6Address": ""}
                for network, address in (networks or {"bridge": "172.17.0.2"}).items()
            },
        }
        if not network_mode.startswith("container:")
        else {"Ports": {}, "Networks": {}},
    }


class FakeEngine:
    """A fake engine with its event loop in a separate thread."""

    def __init__(self, socket: Path) -> None:
        self.socket = socket
        self.containers: dict[str, dict[str, Any]] = {}
        self._queues: set[asyncio.Queue[Any]] = set()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever)
        self._thread.start()
        self._runner: web.AppRunner | None = None
        self.start()

    # ---- engine lifecycle ----

    def start(self) -> None:
        self._do(self._start())

    def stop(self) -> None:
        """Removes the socket and closes the event streams."""
        self._do(self._stop())

    def close(self) -> None:
        self.stop()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def _do(self, work: Any) -> None:
        asyncio.run_coroutine_threadsafe(work, self._loop).result(10)

    async def _start(self) -> None:
        app = web.Application()
        app.router.add_get("/containers/json", self._list)
        app.router.add_get("/containers/{id}/json", self._inspect)
        app.router.add_get("/events", self._events)
        self._runner = web.AppRunner(app, shutdown_timeout=0.1)
        await self._runner.setup()
        await web.UnixSite(self._runner, str(self.socket)).start()

    async def _stop(self) -> None:
        for queue in self._queues:
            queue.put_nowait(None)
        if self._runner is not None:
            await self._runner.cleanup()
            self._runner = None

    # ---- containers ----

    def run(self, name: str, labels: Mapping[str, str], **options: Any) -> str:
        """Starts a container and returns its ID."""
        container = container_info(name, labels, **options)
        self.containers[container["Id"]] = container
        self.emit(container["Id"], "start")
        return str(container["Id"])

    def change(self, id_: str, change: Callable[[dict[str, Any]], None], action: str) -> None:
        """Changes the state of a container and emits an event."""
        change(self.containers[id_]["State"])
        self.emit(id_, action)

    def die(self, id_: str, exit_code: int = 0) -> None:
        self.change(
            id_,
            lambda state: state.update(Running=False, Status="exited", ExitCode=exit_code),
            "die",
        )

    def emit(self, id_: str, action: str, **attributes: str) -> None:
        """Emits a container event."""
        labels = self.containers[id_]["Config"]["Labels"]
        self._emit("container", action, id_, {**labels, **attributes})

    def move(self, id_: str, network: str, address: str, *, as_podman: bool) -> None:
        """Replaces the networks of a container, and emits Docker's or Podman's event."""
        self.containers[id_]["NetworkSettings"]["Networks"] = {network: {"IPAddress": address}}
        if as_podman:
            self._emit("network", "connect", id_, {"network": network})
        else:
            network_id = sha256(network.encode()).hexdigest()
            self._emit("network", "connect", network_id, {"container": id_, "name": network})

    def _emit(self, kind: str, action: str, id_: str, attributes: Mapping[str, str]) -> None:
        event = {
            "Type": kind,
            "Action": action,
            "Actor": {"ID": id_, "Attributes": attributes},
            "scope": "local",
            "time": 1772366400,
        }
        for queue in list(self._queues):
            self._loop.call_soon_threadsafe(queue.put_nowait, event)

    # ---- the API ---------------------------------------------------------------------------

    async def _list(self, request: web.Request) -> web.Response:
        running = [each for each in self.containers.values() if each["State"]["Running"]]
        return web.json_response(
            [
                {"Id": each["Id"], "Names": [each["Name"]], "Labels": each["Config"]["Labels"]}
                for each in running
            ]
        )

    async def _inspect(self, request: web.Request) -> web.Response:
        container = self.containers.get(request.match_info["id"])
        if container is None:
            return web.json_response({"message": "No such container"}, status=404)
        return web.json_response(container)

    async def _events(self, request: web.Request) -> web.StreamResponse:
        assert "container" in json.loads(request.query["filters"])["type"]
        response = web.StreamResponse(headers={"Content-Type": "application/json"})
        await response.prepare(request)
        queue: asyncio.Queue[Any] = asyncio.Queue()
        self._queues.add(queue)
        try:
            while (event := await queue.get()) is not None:
                await response.write(json.dumps(event).encode() + b"\n")
        finally:
            self._queues.discard(queue)
        return response
