"""Exercises py_eureka_client: registration, discovery and deregistration.

Argument: comma-separated member URLs. Prints "kill the leader", then waits for a line on stdin that
confirms the kill.
"""

import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from py_eureka_client import eureka_client


class Greeter(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"hello")

    def log_message(self, *_):
        """Suppresses request logging."""


def wait_for(what, condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.05)


greeter = ThreadingHTTPServer(("127.0.0.1", 0), Greeter)
threading.Thread(target=greeter.serve_forever, daemon=True).start()


def start(name, **options):
    """Starts a client that renews its lease and fetches the registry every second."""
    return eureka_client.get_event_loop().run_until_complete(start_client(name, **options))


async def start_client(name, **options):
    client = eureka_client.EurekaClient(
        eureka_server=sys.argv[1],
        app_name=name,
        instance_host="127.0.0.1",
        instance_ip="127.0.0.1",
        instance_port=greeter.server_port,
        renewal_interval_in_secs=1,
        **options,
    )
    await client.start()
    return client


def call(client, name):
    """Resolves a service by name, sends it a request and returns the response body."""
    work = client.do_service(name, "/")
    return eureka_client.get_event_loop().run_until_complete(work)


def has_discovered(client, name):
    app = client.applications.get_application(name.upper())
    return app is not None and bool(app.up_instances)


first = start("py_first", metadata={"owner": "Zoë"})
assert has_discovered(first, "py_first")
found = first.applications.get_application("PY_FIRST").instances[0]
assert found.metadata["owner"] == "Zoë", found.metadata
assert found.port.port == greeter.server_port, found.port.port
assert call(first, "py_first") == "hello"

print("kill the leader", flush=True)
sys.stdin.readline()
second = start("py_second")
wait_for("the first client discovers the second", lambda: has_discovered(first, "py_second"))
assert call(first, "py_second") == "hello"
assert call(second, "py_first") == "hello"

eureka_client.get_event_loop().run_until_complete(second.stop())
print("py_eureka_client: all passed")
