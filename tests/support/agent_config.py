"""Parses an agent's configuration from text."""

from __future__ import annotations

from contextlib import chdir
from pathlib import Path
from tempfile import TemporaryDirectory

from kvstore.agent.config import AgentConfig
from kvstore.agent.config_file import read_config


def parse_config(text: str) -> AgentConfig:
    """Reads `text` as the file services.yaml. Raises ConfigError."""
    path = Path("services.yaml")
    with TemporaryDirectory() as directory, chdir(directory):
        path.write_bytes(text.encode())
        return read_config(path)
