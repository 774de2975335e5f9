"""Real web servers that respond with the path by which they select a handler."""

from __future__ import annotations

import socket
import threading
from contextlib import ExitStack, closing
from http.client import HTTPResponse
from pathlib import Path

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
            with socket.create_connection(("127.0.0.1", self._port), timeout=60) as connection:
                connection.sendall(f"GET {path} HTTP/1.0\r\nhost: a\r\n\r\n".encode("latin-1"))
                with closing(HTTPResponse(connection)) as response:
                    response.begin()
                    body = response.read().decode(errors="replace")
            self._served[path] = body if response.status == 200 else ""
        return self._served[path]


def flask(stack: ExitStack) -> Backend:
    from flask import Flask
    from werkzeug.serving import WSGIRequestHandler, make_server

    class Quiet(WSGIRequestHandler):
        def log(self, *_: object) -> None:
            pass

    application = Flask(__name__, static_folder=None)
    for rule in ("/", "/<path:path>"):
        application.add_url_rule(rule, rule, lambda path="": f"/{path}")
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
    config = directory / "nginx.conf"
    config.write_text(
        f"daemon off; master_process off; pid {directory}/pid; error_log stderr; events {{}} "
        f"http {{ access_log off; {paths} server {{ listen 127.0.0.1:{port}; return 200 $uri; }} }}"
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
