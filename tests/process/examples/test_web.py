"""examples/web under load: no request fails during a rolling restart or after `kill -9`."""

from __future__ import annotations

import threading
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest

from kvstore.client import Client
from kvstore.integrations.httpx import ServiceTransport
from kvstore.testing import TemporaryCluster
from tests.support.external.web_servers import WebServer
from tests.support.time_limits import until

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.timeout(600)]

COMMANDS = {
    "payment": "gunicorn --chdir examples/web --workers 2 payment:app",
    "shop": "uvicorn --app-dir examples/web --workers 2 shop:app",
}
THREADS = 8


class Load:
    """Sends requests to `shop` without a break, and counts them by phase."""

    def __init__(self, client: Client) -> None:
        self.phase = "steady"
        self.succeeded: Counter[str] = Counter()
        self.failures: list[str] = []
        self.payment_ports: set[int] = set()
        self._http = httpx.Client(transport=ServiceTransport(client), timeout=30)
        self._lock = threading.Lock()
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=self._send) for _ in range(THREADS)]

    def __enter__(self) -> Load:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()
        self._http.close()

    def run(self, requests: int) -> None:
        goal = self.succeeded[self.phase] + requests
        until(lambda: self.failures or self.succeeded[self.phase] >= goal, "requests")
        assert not self.failures, "\n".join(self.failures)

    def _send(self) -> None:
        while not self._stop.is_set():
            try:
                body = self._http.get("http://shop/checkout/100").raise_for_status().json()
                assert body["total"] == 130
            except Exception as error:
                self.failures.append(f"{self.phase}: {error!r}")
            else:
                with self._lock:
                    self.succeeded[self.phase] += 1
                    self.payment_ports.add(int(body["payment"]))


def test_no_request_fails(tmp_path: Path) -> None:
    with ExitStack() as stack:
        cluster = stack.enter_context(TemporaryCluster())
        client = cluster.client()
        servers = [
            (service, stack.enter_context(WebServer(command, tmp_path, cluster.endpoints)))
            for service, command in COMMANDS.items()
            for _ in range(2)
        ]

        def wait_for(service: str, server: WebServer, *, registered: bool) -> None:
            def listed() -> bool:
                return server.port in [each.port for each in client.registry.get_instances(service)]

            until(lambda: listed() == registered, f"{service} is registered: {registered}")

        for service, server in servers:
            wait_for(service, server, registered=True)
        with Load(client) as load:
            load.run(300)
            load.phase = "rolling restart"
            for service, server in servers:
                server.stop()
                wait_for(service, server, registered=False)
                server.start()
                wait_for(service, server, registered=True)
                load.run(300)
            load.phase = "kill -9"
            killed = servers[::2]
            for _, server in killed:
                server.kill()
                load.run(300)
            for service, server in killed:
                wait_for(service, server, registered=False)
            load.phase = "recovery"
            load.payment_ports.clear()
            for service, server in killed:
                server.start()
                wait_for(service, server, registered=True)
            until(lambda: len(load.payment_ports) == 2, "the restarted instance gets requests")
            load.run(300)
    print(f"succeeded: {dict(load.succeeded)}, failed: {len(load.failures)}")
    assert not load.failures
