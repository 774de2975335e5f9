"""The folder of one sidecar, with Envoy's files, its socket and a key. Nobody else may look into
it.

An agent that is killed cannot remove its folder, so a cleanup process does: it waits for the end
of a pipe that the agent and its Envoys hold open. If that process is killed too, the lock in the
folder is still released, and the next sidecar of the same user removes the folder.
"""

from __future__ import annotations

import contextlib
import fcntl
import logging
import os
import shutil
import stat
import subprocess
import tempfile
from pathlib import Path
from typing import Final

from kvstore.agent.exits import AgentExit, StartError

__all__ = ("Folder",)

_LOG = logging.getLogger(__name__)
_CLEANUP: Final = 'trap "" HUP INT QUIT TERM; read -r _; exec rm -rf -- "$FOLDER"'
"""A shell needs far less memory than another Python. The path is not on its command line, which a
`pkill -f kvstore` would match."""
_LOCK: Final = "agent.lock"
_SOCKET_PATH_BYTES_MAX: Final = 107


class Folder:
    """The folder exists at once. Close it when Envoy has ended."""

    def __init__(self, service: str, *, stop_with_agent: bool) -> None:
        """Without `stop_with_agent`, Envoy outlives the agent, and so does the folder. Raises
        StartError."""
        named = (os.environ.get(name, "") for name in ("RUNTIME_DIRECTORY", "XDG_RUNTIME_DIR"))
        # After `su` and the like, the usual place may be another user's, or gone.
        runtime = next((each for each in named if os.access(each, os.W_OK | os.X_OK)), None)
        self.path: Final = Path(tempfile.mkdtemp(prefix=f"kvstore-{service[:20]}-", dir=runtime))
        self.socket: Final = self.path / "admin.sock"
        if len(os.fsencode(self.socket)) > _SOCKET_PATH_BYTES_MAX:
            self.path.rmdir()
            raise StartError(
                AgentExit.FAILED,
                f"{self.path} is too long a path for a socket; name another one by TMPDIR",
            )
        _remove_left(self.path.parent)
        self._lock = _lock(self.path) if stop_with_agent else None
        self._cleanup: subprocess.Popen[bytes] | None = None

    def remove_after_exit(self) -> list[int]:
        """Starts the cleanup process. It removes the folder once this process has exited, and all
        others that have inherited the returned file descriptors."""
        path = os.pathsep.join((os.defpath, os.environ.get("PATH", os.defpath)))
        try:
            self._cleanup = subprocess.Popen(
                ("/bin/sh", "-c", _CLEANUP),
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                cwd="/",
                env={"FOLDER": str(self.path.absolute()), "PATH": path},
                start_new_session=True,  # survives a signal to the agent's process group
            )
        except OSError as error:
            _LOG.warning(
                "cannot start the cleanup process: %s; if the agent is killed, remove %s",
                error,
                self.path,
            )
            return []
        assert self._cleanup.stdin is not None
        return [self._cleanup.stdin.fileno()]

    def close(self) -> None:
        """Removes the folder."""
        shutil.rmtree(self.path, ignore_errors=True)
        if self._cleanup is not None:
            with self._cleanup:
                self._cleanup.kill()
        if self._lock is not None:
            os.close(self._lock)


def _lock(folder: Path) -> int | None:
    """Locks the folder. Returns None where files cannot be locked. Then nobody ever takes the
    folder for left."""
    draft = folder / "agent.new"
    lock = os.open(draft, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(lock)
        return None
    draft.rename(folder / _LOCK)  # the folder is already locked when others can see it
    return lock


def _remove_left(parent: Path) -> None:
    """Removes our folders whose agents are gone."""
    for folder in parent.glob("kvstore-*"):
        with contextlib.suppress(OSError):
            found = folder.lstat()  # in /tmp others may use the name, too
            if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid():
                continue
            with (folder / _LOCK).open("r+b") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                shutil.rmtree(folder)
