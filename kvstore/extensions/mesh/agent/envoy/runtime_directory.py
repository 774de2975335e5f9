"""A private runtime directory for one sidecar's Envoy files, sockets and key.

A killed agent cannot remove its directory, so a cleanup process does: it waits for EOF on a pipe
that the agent and its Envoys hold open. If that process is killed too, the directory's lock is
still released, and the same user's next sidecar removes it.
"""

from __future__ import annotations

import contextlib
import logging
import os
import shutil
import stat
import subprocess
import tempfile
from pathlib import Path
from typing import Final

from kvstore.agent.exits import AgentExit, StartError
from kvstore.base.file_locks import lock_file

_LOG = logging.getLogger(__name__)
_CLEANUP: Final = 'trap "" HUP INT QUIT TERM; read -r _; exec rm -rf -- "$FOLDER"'
"""A shell uses far less memory than another Python. The path stays off its command line so that
`pkill -f kvstore` does not match it."""
_LOCK: Final = "agent.lock"
_SOCKET_PATH_BYTES_MAX: Final = 107


class RuntimeDirectory:
    """A runtime directory, created on construction. Close it after Envoy has exited."""

    def __init__(self, service: str, *, stop_with_agent: bool) -> None:
        """Without `stop_with_agent`, the directory may outlive the agent, as Envoy does. Raises
        StartError."""
        candidates = (os.environ.get(name, "") for name in ("RUNTIME_DIRECTORY", "XDG_RUNTIME_DIR"))
        # After `su`, these variables may name a directory that is missing or belongs to another
        # user.
        runtime = next((each for each in candidates if os.access(each, os.W_OK | os.X_OK)), None)
        self.path: Final = Path(tempfile.mkdtemp(prefix=f"kvstore-{service[:20]}-", dir=runtime))
        self.socket: Final = self.path / "admin.sock"
        if len(os.fsencode(self.socket)) > _SOCKET_PATH_BYTES_MAX:
            self.path.rmdir()
            raise StartError(
                AgentExit.FAILED,
                f"{self.path} is too long for a Unix socket path; set TMPDIR to a shorter one",
            )
        _remove_abandoned(self.path.parent)
        self._lock = _lock(self.path) if stop_with_agent else None
        self._cleanup: subprocess.Popen[bytes] | None = None

    def remove_after_exit(self) -> list[int]:
        """Starts the cleanup process, which removes the directory once this process and all
        inheritors of the returned descriptors have exited."""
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
        """Removes the directory."""
        shutil.rmtree(self.path, ignore_errors=True)
        if self._cleanup is not None:
            with self._cleanup:
                self._cleanup.kill()
        if self._lock is not None:
            os.close(self._lock)


def _lock(directory: Path) -> int | None:
    """Locks the directory. Returns None if locking is unsupported, in which case it is never
    treated as abandoned."""
    temporary = directory / "agent.new"
    lock = os.open(temporary, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        lock_file(lock)
    except OSError:
        os.close(lock)
        return None
    temporary.rename(directory / _LOCK)  # the lock file becomes visible only once it is held
    return lock


def _remove_abandoned(parent: Path) -> None:
    """Removes this user's directories whose agents have exited."""
    for directory in parent.glob("kvstore-*"):
        with contextlib.suppress(OSError):
            info = directory.lstat()  # other users may use the same prefix in /tmp
            if not stat.S_ISDIR(info.st_mode) or info.st_uid != os.getuid():
                continue
            with (directory / _LOCK).open("r+b") as lock:
                lock_file(lock)
                shutil.rmtree(directory)
