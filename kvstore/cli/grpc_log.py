"""Suppresses gRPC's own log output, which duplicates the CLI's error messages."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager

_VARIABLE = "GRPC_VERBOSITY"


@contextmanager
def importing_grpc() -> Iterator[None]:
    """Silences gRPC while it is first imported and initialized, when it reads GRPC_VERBOSITY.

    Child processes do not inherit the variable. Has no effect with `--debug` or if the variable is
    already set.
    """
    if _VARIABLE in os.environ or "--debug" in sys.argv or "grpc" in sys.modules:
        yield
        return
    os.environ[_VARIABLE] = "NONE"
    try:
        yield
        if grpc := sys.modules.get("grpc"):
            grpc.insecure_server_credentials()  # initializes the library, but starts no thread
    finally:
        os.environ.pop(_VARIABLE, None)
