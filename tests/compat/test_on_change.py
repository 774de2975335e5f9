"""Tests the nginx and haproxy templates in `examples/on-change`, which
docs/how-to/config-templates.md describes."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys
import threading
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.error import HTTPError

import pytest

from kvstore.client import Client
from kvstore.client.registry import Instance
from tests.support.builds import ROOT
from tests.support.ports import free_ports
from tests.support.servers import make_cluster
from tests.support.time_limits import until
from tests.support.tools import require

pytestmark = [pytest.mark.integration, pytest.mark.compat, pytest.mark.process]

EXAMPLES = ROOT / "examples" / "on-change"
NGINX = """
daemon off;
pid {directory}/nginx.pid;
error_log {directory}/log;
events {{}}
http {{
    access_log off;
    {paths}
    include {directory}/made;
    server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass http://payment; }} }}
}}
"""
HAPROXY = """
defaults
    mode http
    timeout connect 1s
    timeout client 5s
    timeout server 5s
frontend callers
    bind 127.0.0.1:{port}
    default_backend payment
"""


@contextmanager
def backend(name: str) -> Iterator[Instance]:
    """Runs an instance of `payment` that responds with its name."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()
            self.wfile.write(name.encode())

        def log_message(self, *_: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        port = server.server_address[1]
        ports = {"http": port}
        yield Instance(service="payment", id=name, address="127.0.0.1", ports=ports, ttl_s=3600)
        server.shutdown()


def commands(proxy: str, port: int, directory: Path) -> tuple[list[str], list[str]]:
    """Returns the commands that start and reload the proxy."""
    binary = require(proxy)
    main = directory / "main"
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    paths = " ".join(f"{kind}_temp_path {directory}/{kind};" for kind in kinds)
    text = NGINX if proxy == "nginx" else HAPROXY
    main.write_text(text.format(directory=directory, port=port, paths=paths))
    if proxy == "nginx":
        start = [binary, "-p", str(directory), "-c", str(main)]
        return start, [*start, "-s", "reload"]
    start = [binary, "-D", "-f", str(main), "-f", str(directory / "made")]
    start += ["-p", str(directory / "haproxy.pid")]
    return start, ["sh", "-c", f"{shlex.join(start)} -sf $(cat {directory}/haproxy.pid)"]


def stop_haproxy(directory: Path) -> None:
    """Stops the newest daemon. Each earlier one exits when it is replaced."""
    with suppress(FileNotFoundError):
        os.kill(int((directory / "haproxy.pid").read_text()), signal.SIGTERM)


@pytest.mark.parametrize("proxy", ["haproxy", "nginx"])
def test_proxy_is_reloaded_when_instances_change(proxy: str, tmp_path: Path) -> None:
    (port,) = free_ports(1)
    start, reload = commands(proxy, port, tmp_path)
    template = next(EXAMPLES.glob(f"{proxy}.*"))
    assert template.read_text() in (ROOT / "docs/how-to/config-templates.md").read_text()
    out = tmp_path / "made"

    def fetch() -> str:
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/", timeout=5) as response:
                return str(response.read().decode())
        except HTTPError as error:
            return str(error.code)
        except OSError:
            return ""

    with ExitStack() as stack:
        cluster = stack.enter_context(make_cluster(tmp_path))
        client = stack.enter_context(Client(cluster.endpoints))
        one, two = (stack.enter_context(backend(name)) for name in ("one", "two"))

        on_change = [sys.executable, "-m", "kvstore.cli.main", f"--endpoints={cluster.endpoints}"]
        on_change += ["service", "on-change", "payment", f"--template={template}", f"--out={out}"]
        subprocess.run([*on_change, "--once"], check=True, timeout=30)

        stack.callback(stop_haproxy, tmp_path)
        for command in (start, [*on_change, "--debounce=50ms", "--", *reload]):
            process = subprocess.Popen(command)
            stack.callback(process.wait, 30)
            stack.callback(process.terminate)
            if command is start:
                until(lambda: fetch() in ("502", "503"), f"{proxy} reports that it has no backends")
                if proxy == "haproxy":
                    assert process.wait(30) == 0  # It has written its PID file.

        client.registry.register_instance(one)
        until(lambda: fetch() == "one", "the first instance responds")
        client.registry.register_instance(two)
        until(lambda: {fetch(), fetch()} == {"one", "two"}, "both instances respond")
        drained = client.registry.drain("payment", "one", wait=20)
        # Waiting for the drain includes rendering the new file and reloading the proxy.
        assert drained.acknowledged is not None
        assert drained.acknowledged.complete
        assert one.target not in out.read_text()
        until(lambda: fetch() == fetch() == "two", "only the remaining instance responds")
