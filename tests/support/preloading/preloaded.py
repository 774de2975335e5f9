"""Starts `kvstore` commands without the half second that Python needs to import them.

After `install`, `subprocess` hands every `python -m kvstore.cli.main …` to a fork server that has
already imported the code (`tests.support.preloading.preloader`). The test still sees an ordinary
child with a PID, streams, signals and an exit code. Tests of startup behavior (imports, memory use)
are marked `fresh` and get a new interpreter.

A preloaded member starts its backup and export subprocesses in the same way. Any other member, such
as one that runs inside a test process, starts new interpreters for them.
"""

from __future__ import annotations

import atexit
import inspect
import json
import os
import resource
import shlex
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from tests.support.preloading import preloader

_COMMAND = [sys.executable, "-m", preloader.COMMAND]
_TEST_PROGRAMS = [[sys.executable, "-m", it] for it in preloader.TEST_PROGRAMS]
_MEMBER_SUBPROCESSES = [[sys.executable, "-P", "-m", it] for it in preloader.MEMBER_SUBPROCESSES]
_STARTUP_VARIABLES = ("PYTHON", "LC_", "LANG", "LD_", "MALLOC")
"""Prefixes of variables that Python reads at startup. Changing one requires a new interpreter."""

_Popen = subprocess.Popen
_arguments = inspect.signature(_Popen._execute_child)  # type: ignore[attr-defined]
_lock = threading.Lock()
_enabled = True
_member_owner: int | None = None
"""In a preloaded member, the PID of the test process that is charged for its CPU time."""
_waitpid = os.waitpid
_waitid = os.waitid
_connections: dict[int, socket.socket] = {}
"""By PID, the connection on which the preloader will send a command's exit code."""
_children: list[subprocess.Popen[Any]] = []
"""The other processes that this process has started."""
observers: list[Callable[[subprocess.Popen[Any]], None]] = []
"""Called with every process that `subprocess` starts."""


class _Preloader:
    """The preloader process and its socket."""

    def __init__(self, path: str = "") -> None:
        """Starts a preloader, unless given the socket of one that is running."""
        self.is_used = False
        self.variables = _read_at_start(os.environ)
        self.path = path or f"{tempfile.mkdtemp(prefix='kvstore-preloaded-')}/socket"
        if path:
            return
        with socket.socket(socket.AF_UNIX) as calls:
            calls.bind(self.path)
            calls.listen(64)
            self._process = _Popen(
                [sys.executable, "-m", preloader.__name__, str(calls.fileno())],
                stdin=subprocess.PIPE,
                pass_fds=[calls.fileno()],
                cwd=Path(__file__).parents[3],
            )
        atexit.register(self._end)

    def is_compatible(self, variables: Mapping[str, str]) -> bool:
        """Returns whether the startup variables match the preloader's."""
        return _read_at_start(variables) == self.variables

    def spawn(self, request: dict[str, Any], streams: list[int]) -> int:
        """Starts the command and returns its PID."""
        self.is_used = True
        connection = self._send({**request, "socket": self.path}, streams)
        pid = int(connection.recv(preloader.REPLY_BYTES))
        _connections[pid] = connection
        return pid

    def cpu_s(self) -> float:
        """Returns the CPU time of the commands that this process has requested."""
        if not self.is_used:
            return 0.0
        with self._send({"owner": os.getpid()}, []) as connection:
            return float(connection.recv(100))

    def _send(self, request: dict[str, Any], streams: list[int]) -> socket.socket:
        connection = socket.socket(socket.AF_UNIX)
        connection.connect(self.path)
        message = json.dumps(request).encode() + b"\n"
        sent = socket.send_fds(connection, [message], streams)
        if sent < len(message):  # after a full send, the preloader may have closed
            connection.sendall(message[sent:])
        return connection

    def _end(self) -> None:
        self._process.communicate(b"\n")


class _SelfForker:
    """Forks the current process. Used when a preloaded command starts other commands."""

    def is_compatible(self, _: Mapping[str, str]) -> bool:
        return True

    def spawn(self, request: dict[str, Any], streams: list[int]) -> int:
        return os.fork() or preloader.become(request, streams)


_preloader: _Preloader | _SelfForker | None = None


class _Preloaded(_Popen):  # type: ignore[type-arg]
    """A `subprocess.Popen` that starts `kvstore` commands through the preloader."""

    def _execute_child(self, *arguments: Any) -> None:
        call = _arguments.bind(self, *arguments).arguments
        call["network"], call["args"] = _split_nsenter(call["args"])
        if not _can_preload(call):
            super()._execute_child(*arguments)  # type: ignore[misc]
            _children[:] = [*(each for each in _children if each.returncode is None), self]
        else:
            self._spawn(call)
        for observer in observers:
            observer(self)

    def _internal_poll(self, *arguments: Any, **options: Any) -> int | None:
        if self.pid not in (_connections or ()):  # None during interpreter shutdown
            return super()._internal_poll(*arguments, **options)  # type: ignore[misc]
        with suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def _spawn(self, call: Mapping[str, Any]) -> None:
        streams = [
            stream if stream != -1 else number
            for number, stream in enumerate((call["p2cread"], call["c2pwrite"], call["errwrite"]))
        ]
        module, *arguments = call["args"][call["args"].index("-m") + 1 :]
        request = {
            "module": module,
            "arguments": [os.fsdecode(word) for word in arguments],
            "environment": dict(os.environ if call["env"] is None else call["env"]),
            "directory": os.path.abspath(call["cwd"] or "."),
            "session": call["start_new_session"],
            "network": call["network"],
            "owner": _member_owner or os.getpid(),
        }
        try:
            self.pid = _started().spawn(request, streams)
            self._child_created = True
        finally:
            ends = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
            self._close_pipe_fds(*(call[end] for end in ends))  # type: ignore[attr-defined]


def install() -> None:
    """Makes `subprocess` use the preloader."""
    subprocess.Popen = _Preloaded  # type: ignore[misc]
    os.waitpid = _wait_for_command
    os.waitid = _wait_without_reaping


def start() -> str:
    """Starts the preloader now, so that all forks of this process share it. Returns its socket."""
    started = _started()
    assert isinstance(started, _Preloader)
    return started.path


def share(path: str) -> None:
    """Makes `subprocess` use the preloader that another process has started."""
    global _preloader
    _preloader = _Preloader(path)
    install()


def install_in_member(path: str, owner: int) -> None:
    """Makes this preloaded member start its subprocesses through the preloader."""
    global _member_owner
    _member_owner = owner
    share(path)


def children_cpu_s() -> float:
    """Returns the CPU time of all processes that this one has started, running or not."""
    running = [each.pid for each in _children if each.returncode is None]
    running_s = sum(map(preloader.process_cpu_s, running))
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    preloaded_s = _preloader.cpu_s() if isinstance(_preloader, _Preloader) else 0.0
    return running_s + usage.ru_utime + usage.ru_stime + preloaded_s


def kill_children() -> None:
    """Kills the processes that this one has started. The preloader kills its commands itself."""
    for child in _children:
        child.kill()


def _wait_for_command(pid: int, options: int) -> tuple[int, int]:
    """Replaces `os.waitpid`, to which a preloaded command is not a child."""
    connection = _connections.get(pid)
    if connection is None:
        return _waitpid(pid, options)
    try:
        flags = socket.MSG_DONTWAIT if options & os.WNOHANG else 0
        code = int(connection.recv(preloader.REPLY_BYTES, flags))
    except BlockingIOError:
        return 0, 0
    _connections.pop(pid).close()
    return pid, code << 8 if code >= 0 else -code


def _wait_without_reaping(kind: int, pid: int, options: int) -> os.waitid_result | None:
    """Replaces `os.waitid`, with which asyncio waits for an exit before it calls `os.waitpid`."""
    connection = _connections.get(pid)
    if connection is None or options != os.WEXITED | os.WNOWAIT:
        return _waitid(kind, pid, options)
    with suppress(OSError):  # The command may have been reaped in the meantime.
        connection.recv(1, socket.MSG_PEEK)
    return None


def install_copying() -> None:
    """Makes this preloaded command fork itself to start further commands."""
    global _preloader
    _preloader = _SelfForker()
    install()


@contextmanager
def fresh() -> Iterator[None]:
    """Starts commands in new interpreters for the duration of the block."""
    global _enabled
    _enabled, before = False, _enabled
    try:
        yield
    finally:
        _enabled = before


def python(code: str) -> tuple[str, ...]:
    """Returns a command like `python -c CODE`, in which kvstore has already been imported."""
    return sys.executable, "-m", "tests.support.preloading.run_code", code


def shell_command() -> str:
    """Returns a `kvstore` command for shell scripts that delegates to the preloader.

    Warms up the preloader first, because scripts run their commands with timeouts.
    """
    started = _started()
    assert isinstance(started, _Preloader)
    started.is_used = True
    program = Path(__file__).with_name("preloaded_command.py")
    words = [sys.executable, "-I", "-S", str(program), started.path, str(os.getpid())]
    _Popen([*words, "version"], stdout=subprocess.DEVNULL).wait()
    return shlex.join(words)


def _started() -> _Preloader | _SelfForker:
    global _preloader
    with _lock:
        if _preloader is None:
            _preloader = _Preloader()
        return _preloader


def _read_at_start(variables: Mapping[str, str]) -> dict[str, str]:
    return {name: text for name, text in variables.items() if name.startswith(_STARTUP_VARIABLES)}


def _split_nsenter(args: Any) -> tuple[str, Any]:
    """Splits `nsenter --target=PID --net COMMAND…` into the namespace's path and the command."""
    match args:
        case ["nsenter", str(target), "--net", *command] if target.startswith("--target="):
            return f"/proc/{target.removeprefix('--target=')}/ns/net", command
    return "", args


def _can_preload(call: Mapping[str, Any]) -> bool:
    """Returns whether this is a `kvstore` command with no options that need a new process."""
    args = call["args"]
    if not _enabled or not isinstance(args, list | tuple):
        return False
    if _member_owner is not None:
        return list(args[:4]) in _MEMBER_SUBPROCESSES
    if list(args[:3]) not in (_COMMAND, *_TEST_PROGRAMS):
        return False
    unusual = ("preexec_fn", "pass_fds", "shell", "executable")
    owners = ("uid", "gid", "gids", "umask", "process_group")
    if any(call.get(name) for name in unusual) or any(
        call.get(name) not in (None, -1) for name in owners
    ):
        return False
    variables = os.environ if call["env"] is None else call["env"]
    return _started().is_compatible(variables)
