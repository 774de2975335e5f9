"""An application that has only kvstore-client. Usage: client_app.py [--windows] [ENDPOINTS].

It imports every module under its current and old paths, and uses the cluster if one is given. With
`--windows`, it first removes the parts of the standard library that Windows lacks.
"""

from __future__ import annotations

import asyncio
import os
import pkgutil
import shutil
import signal
import socket
import sys
import tempfile
import time
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

POSIX_MODULES = "fcntl resource pwd grp termios tty pty syslog readline uvloop"
POSIX_ATTRIBUTES = {
    os: "O_CLOEXEC O_NOFOLLOW O_DIRECTORY O_NONBLOCK fork register_at_fork getuid geteuid getgid "
    "fchown fchmod memfd_create uname killpg setsid sysconf",
    signal: "SIGHUP SIGKILL SIGQUIT SIGUSR1 SIGPIPE SIGCHLD SIGALRM pthread_kill siginterrupt",
    socket: "AF_UNIX SO_REUSEPORT",
    time: "CLOCK_BOOTTIME CLOCK_MONOTONIC clock_gettime",
    asyncio: "start_unix_server open_unix_connection",
}
LIBRARIES = ("aiohttp", "httpx", "requests")


def imitate_windows() -> None:
    # Other packages choose their code by `sys.platform`, so they must be imported before.
    for name in ("grpc.aio", "random", "uuid", *filter(find_spec, LIBRARIES)):
        import_module(name)
    socket.socketpair = partial(socket.socketpair, socket.AF_UNIX)  # Windows emulates it
    shutil._rmtree_impl = shutil._rmtree_unsafe  # chosen at import; the other needs POSIX flags
    sys.modules.update(dict.fromkeys(POSIX_MODULES.split()))
    for module, names in POSIX_ATTRIBUTES.items():
        for name in names.split():
            vars(module).pop(name, None)


def import_everything() -> None:
    import kvstore

    absent = {f"kvstore.integrations.{name}" for name in LIBRARIES if not find_spec(name)}
    modules = {each.name for each in pkgutil.walk_packages(kvstore.__path__, "kvstore.")}
    for name in sorted(modules - absent):
        module = import_module(name)
        for attribute in getattr(module, "__all__", ()):
            getattr(module, attribute)
    for name in ("raft", "kvstore.testing", "kvstore.server", "kvstore.model.instances"):
        assert find_spec(name) is None, name


def use_cluster(endpoints: str) -> None:
    from kvstore.client import AsyncClient, Client

    async def read() -> bytes:
        async with AsyncClient(endpoints, timeout=60) as client:
            return (await client.get("greeting")).value

    with Client(endpoints, timeout=60) as client, tempfile.TemporaryDirectory() as directory:
        with client.watch("greeting") as watch, client.lease(60) as lease:
            client.put("greeting", "hello", lease=lease.id)
            assert next(iter(watch)).events[0].kv.value == b"hello"
            assert asyncio.run(read()) == b"hello"
        assert client.get("greeting") is None
        with client.lock("job") as lock:
            assert lock.held
        with client.registry.register("payment", port=8080):
            assert client.registry.resolver("payment").wait_ready(60).pick().port == 8080
        backup = Path(directory, "backup.db")
        assert client.snapshot(backup).size_bytes == backup.stat().st_size
        assert os.listdir(directory) == ["backup.db"]


def wrap_application() -> None:
    from kvstore.integrations.wsgi import RegistrationMiddleware

    assert RegistrationMiddleware(lambda *_: [b"body"], "web")({}, print) == [b"body"]


if __name__ == "__main__":
    arguments = sys.argv[1:]
    if "--windows" in arguments:
        arguments.remove("--windows")
        imitate_windows()
        wrap_application()
    import_everything()
    for each in arguments:
        use_cluster(each)
