"""Real uvicorn and gunicorn servers, each in its own process group."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from tests.support.builds import environment
from tests.support.ports import free_ports
from tests.support.time_limits import within_s

ROOT = Path(__file__).resolve().parents[3]


class WebServer:
    """Runs `command`, such as "gunicorn -w2 module:app", on a free port."""

    def __init__(self, command: str, directory: Path, endpoints: str, **variables: str) -> None:
        (self.port,) = free_ports(1)
        self.url = f"http://127.0.0.1:{self.port}"
        self._log_path = directory / f"{self.port}.log"
        address = f"--port={self.port} --no-access-log"
        if command.startswith("gunicorn"):
            address = f"--bind=127.0.0.1:{self.port}"
        elif command.startswith("daphne"):
            address = f"--port={self.port}"
        self._command = [sys.executable, "-m", *command.split(), *address.split()]
        # Keep the lock files and gunicorn's control socket out of shared directories.
        folders = dict.fromkeys(("TMPDIR", "HOME", "XDG_RUNTIME_DIR"), str(directory))
        self._environment = environment(KVSTORE_ENDPOINTS=endpoints, **folders, **variables)

    def __enter__(self) -> WebServer:
        with self._log_path.open("ab") as log:
            self.process = subprocess.Popen(
                self._command,
                stdout=log,
                stderr=log,
                cwd=ROOT,
                env=self._environment,
                start_new_session=True,
            )
        return self

    start = __enter__

    def __exit__(self, *_: object) -> None:
        self.kill()
        print(self.log())

    def log(self) -> str:
        return self._log_path.read_text()

    def wait(self) -> None:
        self.process.wait(within_s(10))

    def stop(self) -> None:
        self.process.terminate()
        self.wait()

    def signal_all(self, number: int) -> None:
        os.killpg(self.process.pid, number)

    def kill(self) -> None:
        """Kills the supervisor and all workers."""
        with suppress(ProcessLookupError):
            self.signal_all(signal.SIGKILL)
        self.process.wait()
