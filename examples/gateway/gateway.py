"""API gateway example on one host: API keys, quotas, a canary and zero-downtime restarts.

    make setup && examples/gateway/run

Two gateways route requests to two versions of `payment`. Prints each step, and stops all its
processes on exit.
"""

from __future__ import annotations

import argparse
import contextlib
import http.client
import itertools
import json
import os
import signal
import sys
import threading
import time
from collections import Counter
from pathlib import Path

from examples.demo.demo import (
    Demo,
    free_port,
    show,
    stop_process,
    title,
    wait_until,
    working_directory,
)
from kvstore.agent.exits import StartError
from kvstore.client import Client
from kvstore.extensions.mesh.agent.envoy.binary import find_envoy

HERE = Path(__file__).resolve().parent
HOST = "payment.lb.kv.local"
QUOTA = 50
INTERVAL_S = 0.02
VERSIONS = {"payment-1": "v1", "payment-2": "v1", "payment-3": "v2"}


class GatewayDemo(Demo):
    """Manages the example's processes."""

    def __init__(self, directory: Path, stack: contextlib.ExitStack) -> None:
        super().__init__(directory, stack)
        self.gateways: list[int] = []
        """The ports of the gateways."""
        self._ports = {id: str(free_port()) for id in VERSIONS}

    def start_payment(self, id: str) -> None:
        """Starts one instance under `kvstore agent run`."""
        version, port = VERSIONS[id], self._ports[id]
        arguments = [*("agent", "run", "--service", "payment", "--id", id, "--version", version)]
        arguments += ["--port", port, "--check", "tcp", "--check-interval", "1s"]
        show(f"$ kvstore {' '.join(arguments)} -- python payment.py {port} {version} &")
        more = (f"--endpoints={self.endpoints}", "--address=127.0.0.1")
        program = (sys.executable, str(HERE / "payment.py"), port, version)
        self.agents[id] = self.spawn(id, *arguments, *more, "--", *program)

    def start_gateway(self) -> None:
        """Starts a gateway with `kvstore gateway run`."""
        port = free_port()
        self.gateways.append(port)
        arguments = ("gateway", "run", "--listen", f"127.0.0.1:{port}", "--publish", "payment")
        show(f"$ kvstore {' '.join(arguments)} &")
        name = f"gateway-{port}"
        self.agents[name] = self.spawn(name, *arguments, f"--endpoints={self.endpoints}")

    def call(self, key: str = "", **headers: str) -> str:
        """Sends a request through the next gateway and returns a one-line result."""
        self.gateways.append(port := self.gateways.pop(0))
        named = {"host": HOST, **{name.replace("_", "-"): text for name, text in headers.items()}}
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=10)
        try:
            connection.request("GET", "/", headers=named | ({"x-api-key": key} if key else {}))
            response = connection.getresponse()
            text = response.read().decode().strip()
        except OSError as error:
            return f"FAILED: {error}"
        finally:
            connection.close()
        return text if response.status == 200 else f"{response.status} {text}"


class Calls:
    """Sends sequential requests in a background thread and counts the responses."""

    def __init__(self, demo: GatewayDemo, key: str) -> None:
        self._demo, self._key = demo, key
        self._stopped = threading.Event()
        self._responses: Counter[str] = Counter()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._stopped.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._stopped.wait(INTERVAL_S):
            self._responses[self._demo.call(self._key)] += 1

    def show(self) -> None:
        """Prints the responses since the last call."""
        seen, self._responses = self._responses, Counter()
        show(f"  {time.strftime('%H:%M:%S')}  {format_counts(seen)}")


def format_counts(responses: Counter[str]) -> str:
    return ", ".join(f"{count} × {text}" for text, count in sorted(responses.items()))


def run_steps(demo: GatewayDemo) -> None:
    """Runs the steps of the example."""
    title("Two versions of payment behind two gateways")
    for id in VERSIONS:
        demo.start_payment(id)
    for _ in range(2):
        demo.start_gateway()
    with Client(demo.endpoints) as client:

        def are_up(service: str, count: int) -> bool:
            return len(client.registry.get_instances(service)) == count

        wait_until("payment to start", lambda: are_up("payment", len(VERSIONS)))
        wait_until("the gateways to start", lambda: are_up("gateway", 2))

        title("A request without an API key is rejected")
        show(f"$ curl -H 'host: {HOST}' http://127.0.0.1:{demo.gateways[0]}/")
        show(f"  {demo.call()}")

        title(
            f"alice gets an API key with a quota of {QUOTA} requests per day, and sends "
            f"{QUOTA + 10}"
        )
        demo.kvstore("gateway", "plan", "set", "gold", "--per-day", str(QUOTA))
        key = json.loads(demo.kvstore("gateway", "key", "create", "alice", "--plan=gold", "-wjson"))
        responses = Counter(demo.call(key["key"]) for _ in range(QUOTA + 10))
        for text, count in sorted(responses.items()):
            show(f"  {count} × {text}")

        title("Her plan becomes unlimited, and a canary sends 10 percent of requests to version 2")
        demo.kvstore("gateway", "plan", "set", "gold", "--unlimited")
        demo.kvstore("mesh", "apply", "-f", "canary.yaml")
        calls = Calls(demo, key["key"])
        time.sleep(2)
        calls.show()
        show(f"  with `x-user: beta`: {demo.call(key['key'], x_user='beta')}")

        title("A rolling restart, without failed requests")
        for id in itertools.islice(VERSIONS, 2):
            show(f"  stopping {id}")
            stop_process(demo.agents[id])
            calls.show()
            demo.start_payment(id)
            wait_until(f"{id} to restart", lambda: are_up("payment", len(VERSIONS)))
            calls.show()

        title("Maintenance mode: the gateway returns a fixed response to external clients")
        demo.kvstore("mesh", "apply", "-f", "maintenance.yaml")
        time.sleep(0.5)
        calls.stop()
        show(f"  {demo.call(key['key'])}")

        title("Usage per API client")
        demo.kvstore("gateway", "usage")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--base-port", type=int, help="first port of the cluster")
    parser.add_argument("--directory", type=Path, help="keep data and logs in this directory")
    options = parser.parse_args()
    try:
        find_envoy()
    except StartError as error:
        sys.exit(error.message)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with working_directory(options.directory) as directory:
        os.chdir(HERE)
        try:
            with contextlib.ExitStack() as stack:
                demo = GatewayDemo(directory.resolve(), stack)
                title("A local three-member cluster")
                demo.start_cluster(options.base_port)
                show(f"endpoints {demo.endpoints}")
                try:
                    run_steps(demo)
                finally:
                    # Signal all agents first; the exit stack then waits for each.
                    for agent in demo.agents.values():
                        agent.terminate()
        except KeyboardInterrupt:
            show("interrupted")
        show("all processes have been stopped")


if __name__ == "__main__":
    main()
