"""nginx as a reverse proxy for the web UI, configured as in docs/how-to/web-ui.md."""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from tests.support.ports import free_ports
from tests.support.time_limits import until
from tests.support.tools import require

_CONFIG: Final = """
daemon off;
master_process off;
pid nginx.pid;
events {}
http {
    access_log off;
    client_body_temp_path body;
    proxy_temp_path proxy;
    server {
        listen 127.0.0.1:%(port)d;
        location %(path)s/ {
            proxy_pass %(upstream)s/;
            proxy_set_header Host $http_host;
            client_max_body_size 2m;
        }
    }
}
"""


@contextmanager
def reverse_proxy(directory: Path, upstream: str, path: str) -> Iterator[str]:
    """Serves `upstream` under `path`, which may be empty. Yields the URL."""
    (port,) = free_ports(1)
    config = directory / "nginx.conf"
    config.write_text(_CONFIG % {"port": port, "path": path, "upstream": upstream})
    command = [require("nginx"), "-p", str(directory), "-c", str(config), "-e", "nginx.log"]
    with subprocess.Popen(command) as process:
        try:
            until(lambda: _accepts(port), "nginx listens")
            yield f"http://127.0.0.1:{port}{path}"
        finally:
            process.kill()


def _accepts(port: int) -> bool:
    with socket.socket() as connection:
        return connection.connect_ex(("127.0.0.1", port)) == 0
