"""Calls the service `greeting` by name, 20 times per second, and counts responses by instance.

    python examples/demo/call.py --endpoints 127.0.0.1:2379

The resolver watches the registry for instances, balances requests round-robin, and retries on
another instance when one fails.
"""

from __future__ import annotations

import argparse
import threading
import time
import urllib.request
from collections import Counter

from kvstore.client import Client
from kvstore.client.registry import Instance, Resolver, timeout_s

INTERVAL_S = 0.05
CALL_S = 2.0


class Traffic:
    """Sends requests in a background thread between `start` and `stop`."""

    def __init__(self, resolver: Resolver) -> None:
        self._resolver = resolver
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._lock = threading.Lock()
        self._responses: Counter[str] = Counter()
        self._retried: Counter[str] = Counter()
        self.calls = 0
        self.failed = 0

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._stopped.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._stopped.wait(INTERVAL_S):
            self.calls += 1
            try:
                self._resolver.call(self._send, idempotent=True, timeout=CALL_S)
            except Exception as error:
                self.failed += 1
                print(f"  request failed: {error}", flush=True)

    def _send(self, instance: Instance) -> None:
        try:
            with urllib.request.urlopen(
                instance.url("/"), timeout=timeout_s() or CALL_S
            ) as response:
                response.read()
        except OSError:
            # The resolver retries the request on another instance.
            with self._lock:
                self._retried[instance.id] += 1
            raise
        with self._lock:
            self._responses[instance.id] += 1

    def report(self) -> str:
        """Returns the number of responses per instance since the last report."""
        with self._lock:
            responses, retried = self._responses, self._retried
            self._responses, self._retried = Counter(), Counter()
        shares = "  ".join(f"{name} {count}" for name, count in sorted(responses.items()))
        missed = "".join(
            f"  ({name} failed {count}, retried on other instances)"
            for name, count in sorted(retried.items())
        )
        return (shares or "no responses") + missed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--endpoints", default="127.0.0.1:2379")
    parser.add_argument("--service", default="greeting")
    for file in ("--cacert", "--cert", "--key"):
        parser.add_argument(file, help="TLS file, as for the `kvstore` command")
    options = parser.parse_args()
    files = {"ca": options.cacert, "cert": options.cert, "key": options.key}
    with Client(options.endpoints, **files) as client:
        traffic = Traffic(client.registry.resolver(options.service))
        traffic.start()
        try:
            while True:
                time.sleep(1)
                print(time.strftime("%H:%M:%S"), traffic.report(), flush=True)
        except KeyboardInterrupt:
            traffic.stop()


if __name__ == "__main__":
    main()
