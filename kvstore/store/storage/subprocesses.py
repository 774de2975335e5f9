"""Runs a module of this installation in a subprocess, for work that would hold the GIL too long."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import kvstore
from kvstore.store.storage.errors import CopyCanceledError, StoreFailedError

_NICE: Final = 5
_POLL_S: Final = 0.05


def start_module(
    name: str,
    *arguments: str,
    stdin: int = subprocess.PIPE,
    stdout: int = subprocess.PIPE,
    stderr: int | None = subprocess.PIPE,
) -> subprocess.Popen[bytes]:
    """Starts a module, by default with pipes for its standard streams. Raises OSError."""
    root = Path(kvstore.__file__).parents[1]
    env = {key: value for key, value in os.environ.items() if not key.startswith("KVSTORE_")}
    env["PYTHONPATH"] = os.pathsep.join(filter(None, (str(root), os.environ.get("PYTHONPATH", ""))))
    command = [sys.executable, "-P", "-m", name, *arguments]
    return subprocess.Popen(command, stdin=stdin, stdout=stdout, stderr=stderr, env=env)


def run_module(
    name: str, path: Path, action: str, stop: Callable[[], bool], *arguments: str
) -> bytes:
    """Runs a module on a store, and returns its output. Raises StoreFailedError, or
    CopyCanceledError once `stop` returns True."""
    try:
        process = start_module(name, str(path), *arguments)
    except OSError as error:
        raise StoreFailedError(path, action, str(error)) from error
    with process:
        while not stop():
            with suppress(subprocess.TimeoutExpired):
                output, errors = process.communicate(timeout=_POLL_S)
                break
        else:
            process.kill()
            raise CopyCanceledError(path)
    if process.returncode:
        reason = errors.decode(errors="replace").strip() or f"exit code {process.returncode}"
        raise StoreFailedError(path, action, reason.splitlines()[-1])
    return output


def enter_background(*, is_awaited: bool = False) -> None:
    """Ends the subprocess if the member is killed, and lowers its priority unless `is_awaited`."""
    os.nice(0 if is_awaited else _NICE)
    parent = os.getppid()

    def watch() -> None:
        while os.getppid() == parent:
            time.sleep(_POLL_S)
        os._exit(1)

    threading.Thread(target=watch, daemon=True).start()
