"""Runs a module of this installation in a subprocess, for work that would hold the GIL too long."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

import kvstore

_NICE: Final = 5


def start_module(name: str, *arguments: str) -> subprocess.Popen[bytes]:
    """Starts a module with pipes for its standard streams. Raises OSError."""
    root = Path(kvstore.__file__).parents[1]
    env = {key: value for key, value in os.environ.items() if not key.startswith("KVSTORE_")}
    env["PYTHONPATH"] = os.pathsep.join(filter(None, (str(root), os.environ.get("PYTHONPATH", ""))))
    pipe = subprocess.PIPE
    command = [sys.executable, "-P", "-m", name, *arguments]
    return subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, env=env)


def lower_priority() -> None:
    """Lowers the priority of the subprocess in favor of client requests."""
    os.nice(_NICE)
