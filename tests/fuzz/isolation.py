"""Isolates fuzz targets from the network and from subprocesses.

Fuzzed inputs contain arbitrary addresses and commands have default endpoints, so all outgoing
connections, name lookups and process launches are made to fail.
"""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, NoReturn
from unittest.mock import patch

__all__ = ("isolated",)


def _refuse(*_arguments: Any, **_options: Any) -> NoReturn:
    raise ConnectionRefusedError("connections are blocked during fuzzing")


def _unknown(*_arguments: Any, **_options: Any) -> NoReturn:
    raise socket.gaierror(socket.EAI_NONAME, "name resolution is blocked during fuzzing")


def _missing(*_arguments: Any, **_options: Any) -> NoReturn:
    raise FileNotFoundError("subprocesses are blocked during fuzzing")


@contextmanager
def isolated() -> Iterator[None]:
    """Blocks connections, name resolution and subprocesses in the whole process while active."""
    with ExitStack() as stack:
        for name in ("connect", "connect_ex", "sendto", "sendmsg"):
            stack.enter_context(patch.object(socket.socket, name, _refuse))
        for name in ("getaddrinfo", "gethostbyname", "gethostbyname_ex", "getnameinfo"):
            stack.enter_context(patch.object(socket, name, _unknown))
        stack.enter_context(patch.object(subprocess.Popen, "__init__", _missing))
        yield
