"""Tests how pip compiles kvstore from source."""

from __future__ import annotations

import os
import pty
import select
import shutil
import signal
import subprocess
import sys
import sysconfig
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.builds import ROOT
from tests.support.time_limits import until

pytestmark = [pytest.mark.integration, pytest.mark.process]

BUILD_FILES = (
    *("pyproject.toml", "setup.py", "requirements-build.lock", "scripts/build_backend.py"),
    *("README.md", "LICENSE", "kvstore/__init__.py"),
)
PIP_AT_A_TERMINAL = """
import fcntl, runpy, signal, termios
fcntl.ioctl(0, termios.TIOCSCTTY, 0)
signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGHUP, signal.SIG_IGN)  # under a shell, the exit of pip sends no SIGHUP
runpy.run_module("pip", run_name="__main__")
"""
ENDLESS_COMPILER = """#!{python}
import os, signal, sys
if any("build/c/__native" in each for each in sys.argv):
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    open(f"compiling-{{os.getpid()}}", "w").close()
    signal.pause()
if "-o" in sys.argv:
    open(sys.argv[sys.argv.index("-o") + 1], "w").close()
"""


@pytest.fixture
def source(tmp_path):
    """Returns a project with kvstore's build files, and small modules to compile."""
    if not Path(sysconfig.get_path("include"), "Python.h").exists():
        pytest.skip("Python's headers are not installed")
    for name in (*BUILD_FILES, "raft/__init__.py"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
    for name in BUILD_FILES:
        shutil.copyfile(ROOT / name, tmp_path / name)
    (tmp_path / "raft/__init__.py").touch()
    for number in range(os.cpu_count() + 1):  # so that a file waits for a free core
        (tmp_path / f"raft/module{number}.py").write_text("TERM = 1\n")
    (tmp_path / "cc").write_text(ENDLESS_COMPILER.format(python=sys.executable))
    (tmp_path / "cc").chmod(0o755)
    return tmp_path


def running_in_group(group):
    """Returns the IDs of the processes in a process group, except for zombies."""
    found = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            state, _, its_group = stat.read_text().rpartition(")")[2].split()[:3]
            if int(its_group) == group and state != "Z":
                found.append(int(stat.parent.name))
    return found


def test_ctrl_c_stops_the_compilation(source):
    arguments = ["wheel", "--no-build-isolation", "--no-deps", "--no-index", "--no-cache-dir", "."]
    terminal, device = pty.openpty()
    pip = subprocess.Popen(
        [sys.executable, "-c", PIP_AT_A_TERMINAL, *arguments],
        cwd=source,
        env={
            "PATH": os.environ["PATH"],
            "TMPDIR": str(source),
            "CC": str(source / "cc"),
            "KVSTORE_COMPILE": "1",
        },
        stdin=device,
        stdout=device,
        stderr=device,
        start_new_session=True,
    )
    screen = bytearray()

    def is_compiling():
        while select.select([terminal], [], [], 0)[0]:
            screen.extend(os.read(terminal, 4096))
        assert pip.poll() is None, screen.decode()
        # Wait for all compilers: Python can lose a SIGINT that arrives while it is starting.
        return len(list(source.glob("compiling-*"))) == os.cpu_count()

    try:
        until(is_compiling, "a compiler runs on each core", timeout_s=60)
        os.write(terminal, b"\x03")
        until(lambda: not running_in_group(pip.pid), "pip, the backend and the compilers exit")
        assert pip.wait() != 0
    finally:
        with suppress(ProcessLookupError):
            os.killpg(pip.pid, signal.SIGKILL)
        pip.wait()
        os.close(terminal)
        os.close(device)
