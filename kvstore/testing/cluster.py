"""Runs a temporary cluster of real member processes on the loopback address.

Nothing depends on the test process exiting cleanly. Members stop when their standard input closes,
and a small shell process removes the data once the test process and all members are gone.
"""

from __future__ import annotations

import os
import random
import shutil
import subprocess
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

if TYPE_CHECKING:
    from kvstore.client import Client

__all__ = ("ClusterStartError", "Member", "TemporaryCluster")

_PORTS = range(10_003, 32_768, 4)
"""Below the ephemeral range, so that a restarted member finds its ports free. Round numbers and the
two ports after them are left to other servers, which may have chosen one but not bound it yet."""
_START_ATTEMPTS = 3
_LOG_TAIL_CHARS = 2000


class ClusterStartError(RuntimeError):
    """A member exited or did not become ready. The message ends with its log."""


class Member:
    """A member of a `TemporaryCluster`.

    Attributes:
        name: The member's name.
        endpoint: Its client address, as `host:port`.
        http_url: The URL of its HTTP APIs and web UI.
    """

    def __init__(
        self, name: str, ports: tuple[int, int], command: list[str], directory: Path, pipe: int
    ) -> None:
        self.name = name
        self.endpoint = f"127.0.0.1:{ports[0]}"
        self.http_url = f"http://127.0.0.1:{ports[1]}"
        self._command = command
        self._log_path = directory / f"{name}.log"
        self._log_offset = 0
        self._cleaner_pipe = pipe
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def running(self) -> bool:
        """Whether the process is running."""
        return self._process is not None and self._process.poll() is None

    def log(self) -> str:
        """Returns everything that the member has logged."""
        return self._log_path.read_text(errors="replace")

    def start(self) -> None:
        """Starts a killed member with its data and ports. `wait_ready` waits for it."""
        from kvstore.server.local import member_environment

        if self.running:
            return
        self.kill()
        with self._log_path.open("ab") as log:
            self._log_offset = log.tell()
            self._process = subprocess.Popen(
                self._command,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=subprocess.STDOUT,
                env=member_environment(),
                pass_fds=(self._cleaner_pipe,),
                start_new_session=True,
            )

    def wait_ready(self, timeout: float = 60.0) -> None:
        """Waits until the member serves requests, which needs a quorum.

        Raises:
            ClusterStartError: The member exited, or `timeout` seconds passed.
        """
        _wait_ready([self], timeout)

    def kill(self) -> None:
        """Kills the member with SIGKILL, as in a crash. Its data is kept."""
        if self._process is not None:
            with self._process:  # closes the pipe and waits
                self._process.kill()
            self._process = None

    def _is_ready(self) -> bool:
        from kvstore.server.local import READY_TEXT

        return READY_TEXT in self._log_path.read_bytes()[self._log_offset :]


class TemporaryCluster:
    """A cluster on free ports with empty data. Use it as a context manager.

    Args:
        members: Number of members. Use 3 to test failover.
        flags: Additional flags of `kvstore serve`.
        timeout: Seconds to wait for the cluster to become ready.

    Attributes:
        members: The members, while the cluster is started.
    """

    def __init__(
        self, members: int = 1, *, flags: Sequence[str] = (), timeout: float = 60.0
    ) -> None:
        if not 1 <= members <= 7:
            raise ValueError(f"invalid members={members}: must be from 1 to 7")
        if isinstance(flags, str):
            raise TypeError(f"invalid flags={flags!r}: must be a list of strings")
        self.members: list[Member] = []
        self._size = members
        self._flags = tuple(flags)
        self._timeout_s = timeout
        self._cleanup = ExitStack()

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def endpoints(self) -> str:
        """The comma-separated client addresses, for `Client` or `$KVSTORE_ENDPOINTS`."""
        if not self.members:
            raise RuntimeError("the cluster is not running: call start() or use a `with` block")
        return ",".join(member.endpoint for member in self.members)

    def client(self, **options: Any) -> Client:
        """Returns a new client that is closed with the cluster. `options` are those of `Client`."""
        from kvstore.client import Client

        return self._cleanup.enter_context(Client(self.endpoints, **options))

    def start(self) -> Self:
        """Starts the members and waits until all are ready.

        Raises:
            ClusterStartError: A member exited or did not become ready in time.
        """
        attempts = 0
        while not self.members:
            attempts += 1
            try:
                self._launch()
                _wait_ready(self.members, self._timeout_s)
            except BaseException as error:
                self.close()
                # Another process can take a port before the member binds it.
                if attempts == _START_ATTEMPTS or "already in use" not in str(error).lower():
                    raise
        return self

    def close(self) -> None:
        """Closes the clients, kills the members and removes their data. Idempotent."""
        self._cleanup.close()
        self.members = []

    def _launch(self) -> None:
        from kvstore.server.local import make_secrets_keys, serve_command
        from kvstore.server.local_ports import Layout, MemberPorts, port_free

        directory = Path(tempfile.mkdtemp(prefix="kvstore-test-"))
        self._cleanup.callback(shutil.rmtree, directory, ignore_errors=True)
        cleaner = subprocess.Popen(
            ["/bin/sh", "-c", 'read -r line; rm -rf -- "$0"', directory],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        assert cleaner.stdin is not None
        self._cleanup.enter_context(cleaner)
        # Do not wait for the end of its input: a forked child may have inherited the pipe.
        self._cleanup.callback(cleaner.kill)
        make_secrets_keys(directory)
        # Tests often seed the global generator, which would give parallel runs the same ports.
        free = filter(port_free, random.Random(os.urandom(8)).sample(_PORTS, 500))
        layout = Layout(
            tuple(
                MemberPorts(f"member{number + 1}", next(free), next(free), next(free))
                for number in range(self._size)
            )
        )
        for each in layout.members:
            command = [*serve_command(each, layout, directory), *self._flags]
            ports = (each.client, each.http)
            member = Member(each.name, ports, command, directory, cleaner.stdin.fileno())
            self.members.append(member)
            self._cleanup.callback(member.kill)
            member.start()


def _wait_ready(members: Sequence[Member], timeout_s: float) -> None:
    deadline = time.monotonic() + timeout_s
    while waiting := [each for each in members if not (each.running and each._is_ready())]:
        exited = [each for each in waiting if not each.running]
        if exited or time.monotonic() > deadline:
            member = (exited or waiting)[0]
            problem = "has exited" if exited else f"was not ready within {timeout_s:g} s"
            raise ClusterStartError(f"{member.name} {problem}:\n{member.log()[-_LOG_TAIL_CHARS:]}")
        time.sleep(0.02)
