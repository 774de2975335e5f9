"""A fork server with `kvstore` already imported, which cuts a command's CPU time from 500 to 20 ms.

`tests.support.preloading.preloaded` starts it and sends the requests. For each request it forks,
and the child runs the command with the caller's arguments, environment, directory and streams.

One preloader serves all workers of a test run. It replies with the command's PID, and later with
its exit code. The PID stays valid until the client disconnects, which kills a running command.
A member's subprocess is not killed, because it must notice by itself that the member has exited.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import importlib
import importlib.util
import json
import os
import pkgutil
import runpy
import select
import shutil
import signal
import socket
import sys
import threading
import traceback
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NoReturn

from tests.support.pidfds import pidfd_open

COMMAND = "kvstore.cli.main"
MEMBER_SUBPROCESSES = (
    "kvstore.extensions.backups.job_process",
    "kvstore.store.backup.export_process",
)
"""The modules that a member runs with `python -P -m`."""
TEST_PROGRAMS = (
    "tests.contract.metered_server",
    "tests.process.faults.hanging_server",
    "tests.process.faults.worn_server",
    "tests.support.preloading.run_code",
)
"""Other modules that tests run with `python -m`. They start after the preloader's imports."""
PACKAGES = ("kvstore.cli", "kvstore.client", "kvstore.server", "kvstore.agent")
PACKAGES += tuple(f"kvstore.frontends.{name}" for name in ("dns", "http", "etcd_json"))
"""The other front ends are needed by few tests and would double the import time."""
if importlib.util.find_spec("xds"):  # the mesh needs the optional xds-protos
    PACKAGES += ("kvstore.extensions.mesh",)
LIBRARIES = ("aiohttp.web", "grpc._channel", "uvloop", "prometheus_client", "encodings.idna")
MODULES = (
    "kvstore.extensions.consul.app",
    "kvstore.extensions.consul.component",
    "kvstore.extensions.consul.declarations",
    "kvstore.extensions.consul.dns",
    "kvstore.extensions.doctor.component",
    "kvstore.extensions.eureka.app",
    "kvstore.extensions.mesh.component",
    "kvstore.extensions.mesh.config_cache",
    "kvstore.extensions.mesh.services.policy_watch",
    "kvstore.extensions.ui.app",
    "kvstore.extensions.ui.component",
    "kvstore.extensions.ui.component",
    "kvstore.extensions.ui.mount",
    "kvstore.extensions.ui.peer_methods",
    "kvstore.extensions.zookeeper.bridge.bridge",
    "kvstore.extensions.zookeeper.component",
    "kvstore.extensions.zookeeper.importing",
    "kvstore.extensions.zookeeper.listener",
    "kvstore.security.secret_encryption",
    "kvstore.security.server_tls",
    "kvstore.store.backup.bbolt_writer",
    "kvstore.store.backup.exporting",
    "kvstore.store.statemachine.znodes.commands",
    "kvstore.store.storage.check",
    "tests.support.preloading.preloaded",
)
REQUEST_BYTES_MAX = 1 << 20
REPLY_BYTES = 10


def preload() -> None:
    """Imports everything that a command may import, including its lazy imports."""
    sys.argv = ["-m"]
    for package in PACKAGES:
        for found in pkgutil.walk_packages(
            importlib.import_module(package).__path__, f"{package}."
        ):
            importlib.import_module(found.name)
    for name in (*LIBRARIES, *MODULES, *MEMBER_SUBPROCESSES):
        importlib.import_module(name)
    importlib.import_module("kvstore.base.versions").build_id()
    gc.collect()
    gc.freeze()


def become(request: dict[str, Any], streams: list[int]) -> NoReturn:
    """Runs the command in this process and exits with its status."""
    signal.set_wakeup_fd(-1)
    for number in (signal.SIGINT, signal.SIGCHLD, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_DFL)
    if request["session"]:
        os.setsid()
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
    if request.get("network"):
        namespace = os.open(request["network"], os.O_RDONLY)
        if ctypes.CDLL(None).setns(namespace, 0):
            os.write(2, b"cannot enter the network namespace\n")
            os._exit(1)
    os.closerange(3, 1024)
    os.chdir(request["directory"])
    os.environ.clear()
    os.environ.update(request["environment"])
    sys.stdin = open(0, closefd=False)  # noqa: SIM115
    sys.stdout = open(1, "w", closefd=False)  # noqa: SIM115
    sys.stderr = open(2, "w", errors="backslashreplace", closefd=False)  # noqa: SIM115
    sys.argv = ["-m", *request["arguments"]]
    if not sys.flags.safe_path:
        sys.path[0] = request["directory"]
    from tests.support.preloading import preloaded

    if request["arguments"][:1] == ["local"]:
        preloaded.install_copying()
    elif request["arguments"][:1] == ["serve"] and "socket" in request:
        preloaded.install_in_member(request["socket"], request["owner"])
    module = request.get("module", COMMAND)
    sys.modules.pop(module, None)  # runpy would warn
    code: Any = 0
    try:
        runpy.run_module(module, run_name="__main__", alter_sys=True)
    except SystemExit as error:
        code = error.code
    except BaseException:
        traceback.print_exc()
        code = 1
    if isinstance(code, str):
        print(code, file=sys.stderr)
    # Shut down like Python, but skip module teardown, which would copy all shared pages.
    threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    with suppress(OSError, ValueError):
        sys.stdout.flush()
        sys.stderr.flush()
    os._exit(code & 0xFF if isinstance(code, int) else int(code is not None))


def process_cpu_s(pid: int) -> float:
    """Returns the CPU time of a process and of the children that it has waited for."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            fields = file.read().rpartition(b")")[2].split()
    except OSError:
        return 0.0
    return sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")


@dataclass
class Command:
    """A command whose client is still connected."""

    pid: int
    owner: int
    """The PID of the test process that is charged for the command's CPU time."""
    pidfd: int | None
    """None once the client has been sent the exit code."""
    outlives_client: bool


class Server:
    """Starts commands and reports their exit codes and CPU time."""

    def __init__(self, listener: socket.socket) -> None:
        self._listener = listener
        self._commands: dict[socket.socket, Command] = {}
        self._exited_cpu_s: Counter[int] = Counter()

    def serve(self) -> None:
        """Serves requests until stdin becomes readable, and then kills the remaining commands."""
        while True:
            pidfds = [each.pidfd for each in self._commands.values() if each.pidfd is not None]
            connections = [
                connection
                for connection, command in self._commands.items()
                if command.pidfd is None or not command.outlives_client
            ]
            ready, _, _ = select.select([self._listener, 0, *pidfds, *connections], [], [])
            for connection, command in list(self._commands.items()):
                if connection in ready or 0 in ready:
                    self._remove(connection)
                elif command.pidfd in ready:
                    self._send_exit_code(connection, command)
            if 0 in ready:
                return
            if self._listener in ready:
                connection, _ = self._listener.accept()
                with suppress(ConnectionError):  # the client may have been killed
                    self._handle_request(connection)
                if connection not in self._commands:
                    connection.close()

    def _handle_request(self, connection: socket.socket) -> None:
        message, streams, _, _ = socket.recv_fds(connection, REQUEST_BYTES_MAX, 3)
        while not message.endswith(b"\n"):
            more = connection.recv(REQUEST_BYTES_MAX)
            if not more:
                raise ConnectionError("the client disconnected")
            message += more
        request = json.loads(message)
        owner = request["owner"]
        if "arguments" not in request:
            pids = [each.pid for each in self._commands.values() if each.owner == owner]
            connection.sendall(b"%f" % (self._exited_cpu_s[owner] + sum(map(process_cpu_s, pids))))
            return
        pid = os.fork() or become(request, streams)
        for stream in streams:
            os.close(stream)
        outlives_client = request.get("module") in MEMBER_SUBPROCESSES
        self._commands[connection] = Command(pid, owner, pidfd_open(pid), outlives_client)
        connection.sendall(b"%*d" % (REPLY_BYTES, pid))

    def _send_exit_code(self, connection: socket.socket, command: Command) -> None:
        assert command.pidfd is not None
        os.close(command.pidfd)
        command.pidfd = None
        result = os.waitid(os.P_PID, command.pid, os.WEXITED | os.WNOWAIT)
        code = result.si_status if result.si_code == os.CLD_EXITED else -result.si_status
        with suppress(ConnectionError):
            connection.sendall(b"%*d" % (REPLY_BYTES, code))

    def _remove(self, connection: socket.socket) -> None:
        command = self._commands.pop(connection)
        connection.close()
        if command.pidfd is not None:
            os.close(command.pidfd)
            os.kill(command.pid, signal.SIGKILL)
        _, _, usage = os.wait4(command.pid, 0)
        self._exited_cpu_s[command.owner] += usage.ru_utime + usage.ru_stime


def main() -> None:
    """Serves the inherited socket, and then removes the socket's directory."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    listener = socket.socket(fileno=int(sys.argv[1]))
    try:
        preload()
        Server(listener).serve()
    finally:
        shutil.rmtree(os.path.dirname(listener.getsockname()), ignore_errors=True)


if __name__ == "__main__":
    main()
