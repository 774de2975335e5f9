"""Real web servers that respond with the path by which they select a handler, and report how they
read the host, the parameter `tier`, the header `x-tier` and the headers that name a client."""

from __future__ import annotations

import socket
import threading
from contextlib import ExitStack, closing
from http.client import HTTPResponse
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote

from tests.support.ports import free_ports
from tests.support.third_party import build, cached_build, started
from tests.support.time_limits import until
from tests.support.tools import require
from tests.support.zookeeper.real import SMALL_JVM

_PACKAGES = (
    *("libtomcat10-embed-java", "libtomcat10-java"),
    *("libjetty9-java", "libservlet-api-java"),
)
_JARS = (
    *("tomcat10-embed-core", "tomcat10-annotations-api", "servlet-api"),
    *(
        f"jetty9-{it}"
        for it in ("server", "servlet", "security", "http", "io", "util", "util-ajax")
    ),
)


IDENTITY_HEADERS = ("x-forwarded-client-cert", "x-api-client", "x-user")


class Reading(NamedTuple):
    """What a server makes of a request. Several values are joined with commas."""

    path: str
    host: str
    parameter: str
    header: str
    identity: str


class Backend:
    """A server on a loopback port."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._served: dict[str, str] = {}
        until(self._is_listening, "the backend listens", 120)

    def _is_listening(self) -> bool:
        with socket.socket() as connection:
            return connection.connect_ex(("127.0.0.1", self._port)) == 0

    def served(self, path: str) -> str:
        """Returns the path that a request is served as, or an empty string if it is rejected."""
        if path not in self._served:
            reading = self.read(f"GET {path} HTTP/1.0\r\nhost: a\r\n\r\n".encode("latin-1"))
            self._served[path] = reading.path if reading else ""
        return self._served[path]

    def read(self, request: bytes) -> Reading | None:
        """Sends a request, and returns None if it is rejected."""
        with socket.create_connection(("127.0.0.1", self._port), timeout=60) as connection:
            connection.sendall(request)
            with closing(HTTPResponse(connection)) as response:
                response.begin()
                body = response.read().decode(errors="replace")
        others = (response.getheader(f"read-{name}", "") for name in Reading._fields[1:])
        return Reading(body, *others) if response.status == 200 else None


def express(directory: Path, stack: ExitStack) -> Backend:
    """Runs Express. The first call installs it."""

    def make(build_dir: Path) -> None:
        build(build_dir, "npm", "install", "--no-audit", "--no-fund", "--ignore-scripts")

    built, (port,) = cached_build("express", make), free_ports(1)
    command = [require("node"), str(built / "backend.js"), str(port)]
    stack.enter_context(started(command, directory / "log"))
    return Backend(port)


def flask(stack: ExitStack) -> Backend:
    from flask import Flask, request
    from werkzeug.serving import WSGIRequestHandler, make_server

    class Quiet(WSGIRequestHandler):
        def log(self, *_: object) -> None:
            pass

    def respond(path: str = "") -> tuple[str, dict[str, str]]:
        return f"/{path}", {
            "read-host": request.host.partition(":")[0],
            "read-parameter": ",".join(map(quote, request.args.getlist("tier"))),
            "read-header": request.headers.get("x-tier", ""),
            "read-identity": " ".join(request.headers.get(it, "") for it in IDENTITY_HEADERS),
        }

    application = Flask(__name__, static_folder=None)
    for rule in ("/", "/<path:path>"):
        application.add_url_rule(rule, rule, respond)
    server = make_server("127.0.0.1", 0, application, request_handler=Quiet)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    stack.callback(thread.join)
    stack.callback(server.shutdown)
    return Backend(server.port)


def nginx(directory: Path, stack: ExitStack) -> Backend:
    (port,) = free_ports(1)
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    paths = " ".join(f"{kind}_temp_path {directory}/{kind};" for kind in kinds)
    identity = " ".join(f"$http_{name.replace('-', '_')}" for name in IDENTITY_HEADERS)
    response = (
        "add_header read-host $host; add_header read-parameter $arg_tier; "
        f'add_header read-header $http_x_tier; add_header read-identity "{identity}"; '
        "return 200 $uri;"
    )
    config = directory / "nginx.conf"
    config.write_text(
        f"daemon off; master_process off; pid {directory}/pid; error_log stderr; events {{}} "
        f"http {{ access_log off; {paths} server {{ listen 127.0.0.1:{port}; {response} }} }}"
    )
    command = [require("nginx"), "-p", str(directory), "-c", str(config)]
    stack.enter_context(started(command, directory / "log"))
    return Backend(port)


def servlet_containers(directory: Path, stack: ExitStack) -> dict[str, Backend]:
    """Runs Debian's Tomcat and Jetty. The first call downloads and unpacks them."""
    jars = ":".join(f"usr/share/java/{each}.jar" for each in _JARS)

    def make(build_dir: Path) -> None:
        build(build_dir, "apt-get", "download", *_PACKAGES)
        for package in build_dir.glob("*.deb"):
            build(build_dir, "dpkg", "-x", package.name, ".")
        build(build_dir, "javac", "-cp", jars, "Containers.java")

    built, ports = cached_build("servlets", make), free_ports(2)
    classpath = ":".join(str(built / each) for each in (".", *jars.split(":")))
    command = [require("java"), *SMALL_JVM, "-cp", classpath, "Containers", str(directory)]
    stack.enter_context(started([*command, *map(str, ports)], directory / "log"))
    return dict(zip(("Tomcat", "Jetty"), map(Backend, ports), strict=True))
