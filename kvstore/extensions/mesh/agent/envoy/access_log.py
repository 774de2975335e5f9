"""Manages Envoy's access log file.

When the file is moved or replaced, as by logrotate, the agent detects that and makes Envoy reopen
it.
"""

from __future__ import annotations

import asyncio
import logging
import os
from typing import Final

from kvstore.agent.exits import AgentExit, StartError
from kvstore.extensions.mesh.agent.envoy.admin import Admin, AdminError

_LOG = logging.getLogger(__name__)

LOG_FILE_POLL_S: Final = 1.0
"""Polling interval for access log rotation."""
STDOUT: Final = "-"
_OWNER_AND_GROUP: Final = 0o640
"""Access logs reveal traffic details, so they are not world-readable."""


def resolve_log_path(text: str) -> str:
    """Returns an absolute path or `STDOUT`, or an empty string if access logging is disabled."""
    if text in (STDOUT, "stdout"):
        return STDOUT
    return os.path.abspath(text) if text else ""


class AccessLog:
    """The access log of one Envoy."""

    def __init__(self, path: str) -> None:
        """Raises StartError if the file cannot be written."""
        self._path = path
        try:
            self._file = self._ensure_file()
        except OSError as error:
            text = f"--access-log: {path}: {error.strerror}"
            raise StartError(AgentExit.FAILED, text) from None
        self._problem = ""

    def _ensure_file(self) -> tuple[int, int]:
        """Creates the file if it is missing, and returns its device and inode numbers."""
        flags = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NONBLOCK
        file = os.open(self._path, flags, _OWNER_AND_GROUP)
        try:
            info = os.fstat(file)
            return info.st_dev, info.st_ino
        finally:
            os.close(file)

    async def run(self, admin: Admin) -> None:
        """Polls for log rotation until canceled."""
        while True:
            await asyncio.sleep(LOG_FILE_POLL_S)
            try:
                await self.reopen_if_rotated(admin)
                self._problem = ""
            except (OSError, AdminError) as error:
                if str(error) != self._problem:
                    _LOG.warning("cannot reopen the access log: %s", error)
                self._problem = str(error)

    async def reopen_if_rotated(self, admin: Admin) -> None:
        """Makes Envoy reopen the log if it was rotated. Raises OSError or AdminError."""
        file = await asyncio.to_thread(self._ensure_file)
        if file != self._file:
            await admin.reopen_logs()
            self._file = file
            _LOG.info("reopened access log %s", self._path)
