"""Service mesh example on one host: a canary, outlier detection and certificate rotation.

    make setup && examples/mesh/run

`order` (Python) calls `payment`, which has version 1 in Perl and version 2 in Node.js. Each has an
Envoy sidecar, with the cluster as the control plane. Prints each step, and stops all its processes
on exit.
"""

from __future__ import annotations

import argparse
import base64
import contextlib
import os
import secrets
import shutil
import signal
import sys
import threading
import time
import urllib.error
import urllib.request
from collections import Counter
from pathlib import Path

from examples.demo.demo import Demo, fail, free_port, show, title, wait_until, working_directory
from kvstore.agent.exits import StartError
from kvstore.client import Client
from kvstore.extensions.mesh.agent.envoy.binary import find_envoy

HERE = Path(__file__).resolve().parent
CERTIFICATE_TTL_S = 60
"""The lifetime of certificates, which are renewed after half of it."""
INTERVAL_S = 0.02
PROGRAMS = {
    "payment-1": ("v1", "perl", "payment.pl"),
    "payment-2": ("v2", "node", "payment.js"),
    "payment-3": ("v2", "node", "payment.js"),
}


class Mesh(Demo):
    """Manages the example's processes."""

    def start_member(self) -> None:
        """Starts one member that acts as the certificate authority."""
        keys = self.directory / "secrets.keys"
        keys.touch(0o600)
        keys.write_bytes(base64.b64encode(secrets.token_bytes(32)))
        self.endpoints = f"127.0.0.1:{free_port()}"
        peers = f"http://127.0.0.1:{free_port()}"
        flags = {
            "data-dir": self.directory / "data",
            "listen-client-urls": f"http://{self.endpoints}",
            "advertise-client-urls": f"http://{self.endpoints}",
            "listen-peer-urls": peers,
            "initial-advertise-peer-urls": peers,
            "initial-cluster": f"default={peers}",
            "secrets-key-file": keys,
            "mesh-certificate-ttl": f"{CERTIFICATE_TTL_S}s",
        }
        process = self.spawn("member", "serve", *(f"--{name}={at}" for name, at in flags.items()))
        log = self.directory / "member.log"

        def is_ready() -> bool:
            if process.poll() is not None:
                fail(f"the member did not start:\n{log.read_text()}")
            return "ready to serve client requests" in log.read_text()

        wait_until("the member to start", is_ready)

    def start(self, service: str, id: str, version: str, *program: str, calls: str = "") -> int:
        """Starts an application under `kvstore agent run --mesh` and returns its port."""
        port = free_port()
        arguments = [*("agent", "run", "--service", service, "--id", id, "--port", str(port))]
        arguments += ["--version", version, "--mesh", *(("--upstreams", calls) if calls else ())]
        show(f"$ kvstore {' '.join(arguments)} -- {Path(program[0]).name} {program[1]} &")
        # Listen on loopback only.
        more = (f"--endpoints={self.endpoints}", "--address=127.0.0.1")
        command = (program[0], str(HERE / program[1]))
        self.agents[id] = self.spawn(id, *arguments, *more, "--", *command)
        return port


class Calls:
    """Sends sequential requests to `order` in a background thread and counts the responses."""

    def __init__(self, port: int) -> None:
        self._url = f"http://127.0.0.1:{port}/"
        self._stopped = threading.Event()
        self._responses: Counter[str] = Counter()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._stopped.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._stopped.wait(INTERVAL_S):
            try:
                with urllib.request.urlopen(self._url, timeout=5) as response:
                    text = response.read().decode().strip()
            except urllib.error.HTTPError as error:
                text = f"FAILED: {error.read().decode().strip()}"
            except OSError as error:
                text = f"FAILED: {error}"
            self._responses[text] += 1

    def show(self, seconds: int) -> None:
        """Prints the responses once per second."""
        self._responses = Counter()
        for _ in range(seconds):
            time.sleep(1)
            seen, self._responses = self._responses, Counter()
            summary = ", ".join(f"{count} × {text}" for text, count in sorted(seen.items()))
            show(f"  {time.strftime('%H:%M:%S')}  {summary}")


def run_steps(mesh: Mesh, *, quick: bool) -> None:
    """Runs the steps of the example."""
    title("Two versions of payment, and order, which calls it; each has an Envoy sidecar")
    for id, (version, language, file) in PROGRAMS.items():
        mesh.start("payment", id, version, language, file)
    with Client(mesh.endpoints) as client:

        def are_up(service: str, count: int) -> bool:
            return len(client.registry.get_instances(service)) == count

        wait_until("payment to register", lambda: are_up("payment", len(PROGRAMS)))
        port = mesh.start("order", "order-1", "v1", sys.executable, "order.py", calls="payment")
        wait_until("order to register", lambda: are_up("order", 1))

        title("A canary: version 2 gets 10 percent")
        mesh.kvstore("mesh", "apply", "-f", "canary.yaml")
        calls = Calls(port)
        calls.show(1 if quick else 3)

        title("The canary is promoted: version 2 gets all traffic")
        mesh.kvstore("mesh", "apply", "-f", "everyone.yaml")
        calls.show(1 if quick else 2)

        title("One of its two instances starts failing, and order's Envoy ejects it")
        mesh.agents["payment-3"].send_signal(signal.SIGUSR2)
        calls.show(2 if quick else 3)
        mesh.kvstore("mesh", "top", "--count", "1")

        if quick:
            calls.stop()
            return

        title(
            f"Certificates are valid for {CERTIFICATE_TTL_S} s here, and are renewed halfway "
            "through"
        )
        issued = "/kvstore/identity/issued/default/order"

        def count() -> int:
            found = client.get(issued)
            return 0 if found is None else found.version

        before = count()
        show(f"  certificates issued to order: {before}")
        wait_until("a new certificate", lambda: count() > before)
        show(f"  certificates issued to order: {count()}")
        calls.show(2)
        calls.stop()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--directory", type=Path, help="keep data and logs in this directory")
    parser.add_argument("--quick", action="store_true", help="skip the certificate rotation")
    options = parser.parse_args()
    for program in ("perl", "node"):
        if shutil.which(program) is None:
            sys.exit(f"the example requires {program}")
    try:
        find_envoy()
    except StartError as error:
        sys.exit(error.message)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with working_directory(options.directory) as directory:
        os.chdir(HERE)
        try:
            with contextlib.ExitStack() as stack:
                mesh = Mesh(directory.resolve(), stack)
                title("A local single-member cluster")
                mesh.start_member()
                show(f"endpoints {mesh.endpoints}")
                try:
                    run_steps(mesh, quick=options.quick)
                finally:
                    # Signal all agents first; the exit stack then waits for each.
                    for agent in mesh.agents.values():
                        agent.terminate()
        except KeyboardInterrupt:
            show("interrupted")
        show("all processes have been stopped")


if __name__ == "__main__":
    main()
