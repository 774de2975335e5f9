"""A self-registering HTTP service for the rolling restart tests.

    python -m tests.process.registry.registered_http ENDPOINTS SERVICE ID PORT

Responds to every GET with its ID after a few milliseconds. On SIGTERM it deregisters, finishes
in-flight requests and exits with code 0.
"""

from __future__ import annotations

import signal
import sys
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from kvstore.client import Client

WORK_S = 0.005


def main(endpoints: str, service: str, id: str, port: str) -> None:
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            time.sleep(WORK_S)  # simulated work
            self.send_response(200)
            self.end_headers()
            self.wfile.write(id.encode())

        def log_message(self, *_: object) -> None:
            """Suppresses the request log."""

    class Server(ThreadingHTTPServer):
        daemon_threads = False  # close waits for in-flight requests
        request_queue_size = 128

    server = Server(("127.0.0.1", int(port)), Handler)
    # `shutdown` would deadlock in this thread, which runs the loop that it waits for.
    signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=server.shutdown).start())
    with Client(endpoints) as client:
        client.registry.register(
            service, id=id, port=int(port), ttl=5, drain=3.0, handle_sigterm=True
        )
        server.serve_forever(poll_interval=0.02)
        server.server_close()


if __name__ == "__main__":
    main(*sys.argv[1:])
