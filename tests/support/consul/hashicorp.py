"""Runs the command-line tools of Consul, Vault and Nomad, isolated from the user's settings."""

from __future__ import annotations

import json
import os
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.support.tools import require

__all__ = ("Tool", "http_json")


class Tool:
    """A binary with an environment of its own, in which update checks are disabled."""

    def __init__(self, name: str, directory: Path, **variables: str) -> None:
        self.binary = require(name)
        self._directory = directory
        self._environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(directory),
            "CHECKPOINT_DISABLE": "1",
            **variables,
        }

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [self.binary, *arguments],
            cwd=self._directory,
            env=self._environment,
            capture_output=True,
            text=True,
            timeout=120,
        )

    def __call__(self, *arguments: str) -> str:
        """Runs a command that must succeed, and returns its output."""
        done = self.run(*arguments)
        assert done.returncode == 0, f"{arguments}: {done.stdout}{done.stderr}"
        return done.stdout

    @contextmanager
    def started(self, log: Path, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
        """Runs a server for the duration of the block."""
        with (
            log.open("wb") as output,
            subprocess.Popen(
                [self.binary, *arguments],
                cwd=self._directory,
                env=self._environment,
                stdout=output,
                stderr=subprocess.STDOUT,
            ) as process,
        ):
            try:
                yield process
            finally:
                process.terminate()
                try:
                    process.wait(20)
                except subprocess.TimeoutExpired:
                    process.kill()


def http_json(
    address: str, path: str, body: Any = None, headers: dict[str, str] | None = None
) -> tuple[int, Any]:
    """Sends a GET to `/v1/path`, or a PUT if there is a body. Returns the status, which is 0 if the
    server is unreachable, and the body, parsed if it is JSON."""
    request = urllib.request.Request(
        f"http://{address}/v1/{path}",
        None if body is None else json.dumps(body).encode(),
        headers or {},
        method="GET" if body is None else "PUT",
    )
    try:
        with urllib.request.urlopen(request, timeout=60) as response:
            status, text = response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            status, text = error.code, error.read().decode()
    except OSError as error:
        return 0, str(error)
    try:
        return status, json.loads(text)
    except ValueError:
        return status, text
