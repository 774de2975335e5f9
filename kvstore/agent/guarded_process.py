"""Runs a child process under a guardian, which also stops its descendants."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
from collections.abc import Callable, Mapping, Sequence
from typing import IO

from kvstore.agent import launch, limits
from kvstore.agent.child_process import ChildProcess
from kvstore.agent.exits import StartError
from kvstore.agent.guardian_channel import GuardianChannel
from kvstore.base.tasks import shielded, wait_either

_LOG = logging.getLogger(__name__)


class GuardedProcess(ChildProcess):
    """A child process whose descendants stop when it exits, or when this process is killed."""

    def __init__(
        self,
        argv: Sequence[str],
        environment: Mapping[str, str],
        *,
        grace_s: float,
        leaves_daemons: bool = False,
        stdin: IO[bytes] | None = None,
        command_prefix: Sequence[str] = (),
        inherited: Callable[[], Sequence[int]] = tuple,
    ) -> None:
        """The descendants get SIGTERM, and SIGKILL `grace_s` later.

        With `leaves_daemons`, they keep running if the process exits by itself.
        """
        super().__init__(
            argv,
            environment,
            stop_with_agent=True,
            stdin=stdin,
            command_prefix=command_prefix,
            inherited=inherited,
        )
        self._grace_s = grace_s
        self._leaves_daemons = leaves_daemons
        self._channel: GuardianChannel | None = None
        self._following: asyncio.Task[None] | None = None
        """Ends when the guardian has exited."""
        self._reported = asyncio.Event()
        """Set when the guardian has reported whether the process could be started."""
        self._exited = asyncio.Event()

    @property
    def pid(self) -> int:
        assert self._channel is not None
        return self._channel.pid

    @property
    def _returncode(self) -> int | None:
        return self._channel.returncode if self._channel else None

    async def _start(self, command: Sequence[str]) -> None:
        await self.wait_for_descendants()  # those of the previous run
        channel = GuardianChannel()
        try:
            guarded = channel.command(command, self._grace_s, new_group=True)
            guardian = await self._spawn(guarded, channel.inherited)
        except BaseException:
            channel.close()
            raise
        channel.spawned()
        self._channel = channel
        self._reported.clear()
        self._exited.clear()
        self._following = asyncio.create_task(self._follow(channel, guardian))
        await self._reported.wait()
        if error := channel.start_error:
            await self._exited.wait()
            missing = isinstance(error, FileNotFoundError)
            code = launch.NOT_FOUND if missing else launch.NOT_EXECUTABLE
            raise StartError(code, f"cannot start {self.name}: {error.strerror}")

    async def _follow(self, channel: GuardianChannel, guardian: asyncio.subprocess.Process) -> None:
        """Acts on the guardian's reports until it exits."""
        loop = asyncio.get_running_loop()
        readable = asyncio.Event()
        loop.add_reader(channel.fileno(), readable.set)
        try:
            while not channel.has_ended:
                await readable.wait()
                readable.clear()
                channel.receive()
                self._reported.set()
                if channel.returncode is not None and not self._exited.is_set():
                    self._exited.set()
                    if self._leaves_daemons and channel.returncode >= 0:
                        channel.release()
                    else:
                        channel.stop_at()
        finally:
            loop.remove_reader(channel.fileno())
            channel.close()
        returncode = await guardian.wait()
        if channel.returncode is None:  # the guardian was killed
            channel.returncode = returncode
            if channel.pid:
                with contextlib.suppress(ProcessLookupError, PermissionError):
                    os.killpg(channel.pid, signal.SIGKILL)
        self._exited.set()

    def signal(self, number: int) -> None:
        """Sends a signal to the process group, or SIGKILL to all descendants."""
        if self._channel is None:
            return
        if number == signal.SIGKILL:
            self._channel.kill()
        else:
            self._channel.signal(number)

    async def wait(self) -> int:
        """Waits for the process, but not for its descendants, and returns its exit code."""
        await self._exited.wait()
        return self.exit_code

    async def wait_for_descendants(self) -> None:
        """Waits until the descendants of the exited process have stopped or been left running."""
        if self._following is None or self._channel is None:
            return
        await asyncio.wait([self._following], timeout=self._grace_s + limits.KILL_WAIT_S)
        if not self._following.done():
            _LOG.warning(
                "cannot stop all processes that %s has left behind; they may belong to another "
                "user, so stop them as that user",
                self.name,
            )
            self._channel.release()
            await shielded(self._following)

    async def stop(self, number: int, timeout_s: float, kill_now: asyncio.Event) -> int:
        """Stops the process, and then its descendants, all within `timeout_s`."""
        if self._following is None:
            return self.exit_code
        self._leaves_daemons = False
        clock = asyncio.get_running_loop().time
        deadline = clock() + timeout_s
        code = await super().stop(number, timeout_s, kill_now)
        await wait_either(self._following, kill_now, max(deadline - clock(), 0.0))
        self.signal(signal.SIGKILL)
        await asyncio.wait([self._following], timeout=limits.KILL_WAIT_S)
        return code
