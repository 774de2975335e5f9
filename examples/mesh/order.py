"""The service `order`, which calls `payment` at the address that its sidecar provides."""

import os
import urllib.error
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Order(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        # Applications must propagate the trace context for a trace to continue.
        trace = {name: value for name, value in self.headers.items() if name == "traceparent"}
        request = urllib.request.Request(os.environ["PAYMENT_URL"], headers=trace)
        try:
            with urllib.request.urlopen(request, timeout=5) as response:
                status, body = 200, response.read()
        except urllib.error.HTTPError as error:
            status, body = 502, f"payment returned {error.code}\n".encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        """Disables the access log."""


if __name__ == "__main__":
    here = (os.environ["HOST"], int(os.environ["PORT"]))
    ThreadingHTTPServer(here, Order).serve_forever()
