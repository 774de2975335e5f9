"""Runs the same health checks in real Consul and in a member, and compares states and outputs.

Where the installed Consul predates a field,
`tests/unit/extensions/consul/checks/test_conversion.py` covers it.
"""

from __future__ import annotations

import gzip
import json
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import pytest

from tests.support.consul.real import real_consul
from tests.support.ports import free_ports
from tests.support.servers import make_cluster
from tests.support.time_limits import until
from tests.support.tools import require

pytestmark = [pytest.mark.slow, pytest.mark.compat, pytest.mark.process, pytest.mark.timeout(300)]

URL = "http://127.0.0.1:PORT"
SAME: dict[str, dict[str, Any]] = {
    **{
        f"status-{code}": {"HTTP": f"{URL}/status/{code}"}
        for code in (200, 204, 304, 404, 429, 503)
    },
    **{
        f"redirect-{code}": {"HTTP": f"{URL}/redirect/{code}", "Method": "POST", "Body": "é"}
        for code in (301, 302, 303, 307, 308)
    },
    **{name: {"HTTP": f"{URL}/{name}"} for name in ("gzip", "chunked", "binary", "echo", "slow")},
    "head": {"HTTP": f"{URL}/echo", "Method": "HEAD"},
    "body": {"HTTP": f"{URL}/echo", "Method": "POST", "Body": '{"a": "é"}'},
    "get-with-body": {"HTTP": f"{URL}/echo", "Body": "x"},
    "headers": {
        "HTTP": f"{URL}/echo?a=b%20c",
        "Header": {"Host": ["web"], "Accept": ["a/b"], "Content-Length": ["9"], "X-None": []},
    },
    "long-timeout": {"HTTP": f"{URL}/slow", "Timeout": "8s"},
    "long-interval": {"TCP": "127.0.0.1:PORT", "Interval": "24h", "Status": "passing"},
    "script-fields": {"HTTP": f"{URL}/echo", "Shell": "/bin/sh", "DockerContainerID": "a"},
    "float-interval": {"TCP": "127.0.0.1:PORT", "Interval": 1e9},
    "only-port-http": {"HTTP": "http://:PORT/status/200"},
    "only-port": {"TCP": ":PORT"},
    "tcp": {"TCP": "127.0.0.1:PORT"},
    "credentials": {"HTTP": "http://user:secret%40@127.0.0.1:PORT/echo"},
    "credentials-redirect": {"HTTP": "http://user:secret%40@127.0.0.1:PORT/redirect/302"},
}
"""Checks with the same status and output. Only Consul shows the credentials."""
FAILING: dict[str, tuple[dict[str, Any], str]] = {
    "timeout": ({"HTTP": f"{URL}/slow", "Timeout": "300ms"}, "no response within 0.3 s"),
    "loop": ({"HTTP": f"{URL}/loop"}, "more than 10 redirects"),
    "refused": ({"TCP": "127.0.0.1:CLOSED"}, "so 127.0.0.1 is that member's host"),
    "refused-http": ({"HTTP": "http://user:secret@127.0.0.1:CLOSED/"}, "connection refused"),
}
"""Checks that are critical in both, with the member's own wording."""
SCRIPT = "+++--+---+-++w+"
"""Successive responses to the threshold check: 200, 503 or 429."""
THRESHOLDS = {"HTTP": f"{URL}/script", "SuccessBeforePassing": 2, "FailuresBeforeCritical": 3}


class Application(ThreadingHTTPServer):
    """The checked application, with a client for the Consul API that checks it."""

    def __init__(self, api_port: int) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.api_port = api_port
        (self.closed_port,) = free_ports(1)
        self.history: list[str] = []
        """The status of the threshold check before each of its probes."""

    def call(self, method: str, path: str, body: str | None = None) -> tuple[int, bytes]:
        with closing(HTTPConnection("127.0.0.1", self.api_port, timeout=20)) as connection:
            connection.request(method, f"/v1/{path}", body)
            response = connection.getresponse()
            return response.status, response.read()

    def register(self, name: str, check: dict[str, Any]) -> tuple[int, bytes]:
        body = json.dumps({"Name": name, "Port": 80, "Check": {"Interval": "1s", **check}})
        body = body.replace("PORT", str(self.server_port)).replace("CLOSED", str(self.closed_port))
        return self.call("PUT", "agent/service/register", body)

    def results(self) -> dict[str, tuple[str, str]]:
        """Returns the status and output of each service's check."""
        found: dict[str, tuple[str, str]] = defaultdict(lambda: ("", ""))
        for row in json.loads(self.call("GET", "agent/checks")[1]).values():
            output = row["Output"].replace(str(self.server_port), "PORT").rstrip()
            found[row["ServiceID"]] = row["Status"], output
        return found


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Application

    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        with suppress(OSError):  # the check timed out
            self.respond(*self.page(body))

    do_HEAD = do_POST = do_GET  # noqa: N815

    def page(self, body: str) -> tuple[int, bytes, dict[str, str]]:
        match self.path.partition("?")[0].split("/")[1:]:
            case ["status", code]:
                return int(code), b"" if code in ("204", "304") else b"text", {}
            case ["redirect", code]:
                return int(code), b"", {"Location": "/echo"}
            case ["loop"]:
                return 302, b"", {"Location": "/loop"}
            case ["gzip"]:
                return 200, gzip.compress("é\nok".encode()), {"Content-Encoding": "gzip"}
            case ["chunked"]:
                chunks = b"2\r\na\xc3\r\n2\r\n\xa9b\r\n0\r\n\r\n"
                return 200, chunks, {"Transfer-Encoding": "chunked"}
            case ["binary"]:
                return 200, b"a\xff\x00b", {}
            case ["slow"]:
                time.sleep(2)
            case ["script"]:
                history = self.server.history
                history.append(self.server.results()["thresholds"][0])
                step = SCRIPT[min(len(history), len(SCRIPT)) - 1]
                return {"+": 200, "-": 503, "w": 429}[step], b"", {}
        names = ("Host", "Accept", "User-Agent", "Authorization", "Content-Type", "X-None")
        seen = [self.command, self.path, body, *map(self.headers.get, names)]
        return 200, json.dumps(seen).encode(), {}

    def respond(self, status: int, body: bytes, headers: dict[str, str]) -> None:
        self.send_response(status)
        if "Transfer-Encoding" not in headers:
            self.send_header("Content-Length", str(len(body)))
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else body)

    def log_message(self, format: str, *args: Any) -> None:
        pass


@contextmanager
def checked_by(api_port: int) -> Iterator[Application]:
    """Starts an application and registers all checks."""
    with Application(api_port) as application:
        thread = threading.Thread(target=application.serve_forever)
        thread.start()

        def runs_checks() -> bool:
            with suppress(OSError):
                return application.register("thresholds", THRESHOLDS)[0] == 200
            return False

        try:
            until(runs_checks, "the first registration", 60)
            for name, check in {**SAME, **{k: v[0] for k, v in FAILING.items()}}.items():
                assert application.register(name, check) == (200, b""), name
            yield application
        finally:
            application.shutdown()
            thread.join()


Sides = tuple[Application, Application]


@pytest.fixture(scope="module")
def sides(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sides]:
    """The applications of Consul and of the member, after the threshold script has finished."""
    binary, directory = require("consul"), tmp_path_factory.mktemp("checks")
    (port,) = free_ports(1)
    flags = (
        f"--listen-consul=127.0.0.1:{port}",
        "--enable-agentless-checks",
        "--check-allow-methods=GET,HEAD,POST",
    )
    with (
        real_consul(binary, directory / "consul") as consul,
        make_cluster(directory / "kvstore", extra=flags) as cluster,
        checked_by(consul.http_port) as theirs,
        checked_by(port) as ours,
    ):
        until(lambda: all(len(x.history) > len(SCRIPT) for x in (theirs, ours)), "the script", 120)
        yield theirs, ours
        assert "secret" not in cluster.servers[0].log()


@pytest.mark.parametrize("name", SAME)
def test_status_and_output(sides: Sides, name: str) -> None:
    (status, output), ours = (each.results()[name] for each in sides)
    if name == "long-interval":  # the first probe can be hours away
        assert ours[0] == status == "passing"
    else:
        assert output
        assert ours == (status, output.replace("user:secret%40@", ""))


@pytest.mark.parametrize("name", FAILING)
def test_failures(sides: Sides, name: str) -> None:
    theirs, ours = (each.results()[name] for each in sides)
    assert theirs[1]
    assert ours[0] == theirs[0] == "critical"
    assert FAILING[name][1] in ours[1]
    assert "secret" not in ours[1]


def test_thresholds(sides: Sides) -> None:
    theirs, ours = (each.history[: len(SCRIPT) + 1] for each in sides)
    assert set(theirs[2:]) == {"passing", "warning", "critical"}
    assert ours[2:] == theirs[2:]
    # Current versions of Consul apply the first result immediately; 1.7 does not.
    assert ours[:2] == ["critical", "passing"]


def test_output_max_size(sides: Sides) -> None:
    for each in sides:
        assert each.register("ttl", {"Interval": "0s", "TTL": "1h"})[0] == 200
        check = {"Name": "short", "ServiceID": "ttl", "TTL": "1h", "OutputMaxSize": 4}
        assert each.call("PUT", "agent/check/register", json.dumps(check))[0] == 200
        assert each.call("PUT", "agent/check/pass/short?note=abcdefgh")[0] == 200
    theirs, ours = (json.loads(x.call("GET", "agent/checks")[1])["short"]["Output"] for x in sides)
    assert ours == theirs == "abcd ... (captured 4 of 8 bytes)"
