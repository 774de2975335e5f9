"""A fork server for commands that the shared preloader cannot run, such as an earlier version."""

from __future__ import annotations

import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from tests.support.builds import ROOT, environment
from tests.support.preloading import preloaded

__all__ = ("fork_server",)

_SERVER = """
import gc, importlib, socket, sys
root, listener, command, *imports = sys.argv[1:]
sys.argv = ["-m"]
sys.path.append(root)
from tests.support.preloading import preloader
gc.disable()
for name in imports:
    importlib.import_module(name)
gc.freeze()
gc.enable()
sys.modules.pop(command, None)
preloader.COMMAND = command
preloader.Server(socket.socket(fileno=int(listener))).serve()
"""


@contextmanager
def fork_server(module: str, *imports: str, **variables: str) -> Iterator[None]:
    """Makes `subprocess` start `python -m MODULE …` by forking a process that has the `imports`.

    That process has the environment `variables`, and only runs commands that have them too.
    """
    command, env = [sys.executable, "-m", module], environment(**variables)
    with tempfile.TemporaryDirectory() as directory, socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"{directory}/socket")
        listener.listen()
        own = preloaded._Preloader(listener.getsockname())
        own.variables = preloaded._read_at_start(env)
        words = [str(ROOT), str(listener.fileno()), module, *imports]
        server = subprocess.Popen(
            [sys.executable, "-P", "-c", _SERVER, *words],
            stdin=subprocess.PIPE,
            pass_fds=[listener.fileno()],
            env=env,
        )
        listener.close()

        class Forked(subprocess.Popen):  # type: ignore[type-arg]
            def __init__(self, args: Any, **options: Any) -> None:
                if args[:3] == command and own.is_compatible(options.get("env") or {}):
                    with patch.multiple(preloaded, _preloader=own, _COMMAND=command):
                        super().__init__(args, **options)
                else:
                    super().__init__(args, **options)

        try:
            with patch.object(subprocess, "Popen", Forked):
                yield
        finally:
            server.communicate(b"\n")
