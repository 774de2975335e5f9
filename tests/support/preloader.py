"""A fork server with `kvstore` already imported, which cuts a command's CPU time from 500 to 20 ms.

`tests.support.preloaded` starts it and sends the requests. For each request it forks, and the child
runs the command with the caller's arguments, environment, directory and streams.

A fork costs 10 ms, so there is no intermediate process: on Linux, the command becomes a direct
child of the process that started the preloader.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import importlib
import json
import os
import pkgutil
import platform
import runpy
import select
import shutil
import signal
import socket
import sys
import threading
import traceback
from contextlib import suppress
from typing import Any, NoReturn

COMMAND = "kvstore.cli.main"
PACKAGES = ("kvstore.cli", "kvstore.client", "kvstore.server", "kvstore.agent")
PACKAGES += tuple(f"kvstore.frontends.{name}" for name in ("dns", "http", "etcd_json"))
"""The other front ends are needed by few tests and would double the import time."""
LIBRARIES = ("aiohttp.web", "grpc._channel", "uvloop", "prometheus_client", "encodings.idna")
MODULES = (
    "kvstore.extensions.consul.app",
    "kvstore.extensions.mesh.component",
    "kvstore.extensions.mesh.config_cache",
    "kvstore.extensions.mesh.services.policy_watch",
    "kvstore.security.secret_encryption",
    "kvstore.security.server_tls",
    "kvstore.store.storage.check",
)
REQUEST_BYTES_MAX = 1 << 20

_CLONE = {"x86_64": 56, "aarch64": 220}
"""The number of the `clone` system call by architecture."""
_CLONE_CHILD_CLEARTID, _CLONE_CHILD_SETTID, _CLONE_PARENT = 0x200000, 0x1000000, 0x8000
_PR_GET_TID_ADDRESS = 40
SUPPORTED = sys.platform == "linux" and platform.machine() in _CLONE


def preload() -> None:
    """Imports everything that a command may import, including its lazy imports."""
    sys.argv = ["-m"]
    for package in PACKAGES:
        for found in pkgutil.walk_packages(
            importlib.import_module(package).__path__, f"{package}."
        ):
            importlib.import_module(found.name)
    for name in (*LIBRARIES, *MODULES):
        importlib.import_module(name)
    importlib.import_module("kvstore.base.versions").build_id()
    del sys.modules[COMMAND]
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
    os.closerange(3, 256)
    os.chdir(request["directory"])
    os.environ.clear()
    os.environ.update(request["environment"])
    sys.stdin = open(0, closefd=False)  # noqa: SIM115
    sys.stdout = open(1, "w", closefd=False)  # noqa: SIM115
    sys.stderr = open(2, "w", errors="backslashreplace", closefd=False)  # noqa: SIM115
    sys.argv = ["-m", *request["arguments"]]
    if not sys.flags.safe_path:
        sys.path[0] = request["directory"]
    if request["arguments"][:1] == ["local"]:
        from tests.support import preloaded

        preloaded.install_copying()
    code: Any = 0
    try:
        runpy.run_module(COMMAND, run_name="__main__", alter_sys=True)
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


def fork_a_sibling() -> int:
    """Like `os.fork`, but the new process is a child of this process's parent."""
    libc, python = ctypes.PyDLL(None, use_errno=True), ctypes.pythonapi
    own = ctypes.c_void_p()
    """The address at which libc caches the thread ID, which must be updated in the child."""
    libc.prctl(_PR_GET_TID_ADDRESS, ctypes.byref(own), 0, 0, 0)
    flags = _CLONE_PARENT | signal.SIGCHLD
    if own.value:
        flags |= _CLONE_CHILD_SETTID | _CLONE_CHILD_CLEARTID
    nothing = ctypes.c_void_p()
    last = (own, nothing) if platform.machine() == "x86_64" else (nothing, own)
    python.PyOS_BeforeFork()
    number = ctypes.c_long(_CLONE[platform.machine()])
    pid: int = libc.syscall(number, ctypes.c_ulong(flags), nothing, nothing, *last)
    if pid == 0:
        python.PyOS_AfterFork_Child()
        return 0
    python.PyOS_AfterFork_Parent()
    if pid < 0:
        raise OSError(ctypes.get_errno(), "clone")
    return pid


def handle_request(connection: socket.socket) -> int | None:
    """Starts the requested command and replies with its PID.

    Returns the PID if the client cannot adopt the process and waits for its exit code instead.
    """
    message, streams, _, _ = socket.recv_fds(connection, REQUEST_BYTES_MAX, 3)
    while not message.endswith(b"\n"):
        more = connection.recv(REQUEST_BYTES_MAX)
        if not more:
            raise ConnectionError("the client disconnected")
        message += more
    request = json.loads(message)
    pid = fork_a_sibling() if request["adopt"] else os.fork()
    if pid == 0:
        become(request, streams)
    for stream in streams:
        os.close(stream)
    with suppress(ConnectionError):  # the client may have been killed
        connection.sendall(b"%d" % pid)
    return None if request["adopt"] else pid


def send_exit_code(connection: socket.socket, pid: int) -> None:
    """Sends the command's exit code to the waiting client."""
    _, status = os.waitpid(pid, 0)
    with connection, suppress(ConnectionError):
        connection.sendall(b" %d" % os.waitstatus_to_exitcode(status))


def main() -> None:
    """Serves the inherited socket until stdin is closed, then removes the socket's directory."""
    calls = socket.socket(fileno=int(sys.argv[1]))
    preload()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    waiting: dict[int, tuple[socket.socket, int]] = {}
    """The waiting client and the PID of each command, by pidfd."""
    while True:
        callers = [connection for connection, _ in waiting.values()]
        ready, _, _ = select.select([calls, 0, *waiting, *callers], [], [])
        for ended, (connection, pid) in list(waiting.items()):
            if connection in ready:  # the client disconnected
                os.kill(pid, signal.SIGKILL)
            if connection in ready or ended in ready:
                del waiting[ended]
                os.close(ended)
                send_exit_code(connection, pid)
        if 0 in ready:
            shutil.rmtree(os.path.dirname(calls.getsockname()), ignore_errors=True)
            for _, pid in waiting.values():
                os.kill(pid, signal.SIGKILL)
            return
        if calls in ready:
            connection, _ = calls.accept()
            pid_to_wait_for = None
            with suppress(ConnectionError):
                pid_to_wait_for = handle_request(connection)
            if pid_to_wait_for is None:
                connection.close()
            else:
                pidfd = ctypes.CDLL(None).syscall(434, pid_to_wait_for, 0)  # not in conda's `os`
                waiting[pidfd] = connection, pid_to_wait_for


if __name__ == "__main__":
    main()
