"""Runs the health check of the Dockerfile against a port on loopback, without Docker."""

from __future__ import annotations

import json
import os
import re
import subprocess
from pathlib import Path

from tests.support.time_limits import within_s

_DOCKERFILE = Path(__file__).resolve().parents[2] / "Dockerfile"


def health_command() -> list[str]:
    """Returns the command of the HEALTHCHECK instruction."""
    (command,) = re.findall(r"HEALTHCHECK .*\\\n\s+CMD (\[.*\])", _DOCKERFILE.read_text())
    return list(json.loads(command))


def is_healthy(port: int, **variables: str) -> bool:
    """Returns whether the check passes in a container with these environment variables."""
    environment = {**os.environ, "HEALTH_PORT": str(port), **variables}
    done = subprocess.run(
        health_command(), env=environment, stderr=subprocess.DEVNULL, timeout=within_s(10)
    )
    return done.returncode == 0
