"""Tests the parallel test runner and its plugins, by running pytest on small files."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.builds import ROOT
from tests.support.time_limits import until

pytestmark = pytest.mark.integration


CONFTEST = """
from tests.support.preloading import preloaded
from tests.support.runner import side_by_side

preloaded.install()
pytest_plugins = ("tests.support.runner.cpu_times", "tests.support.runner.pauses")
pytest_addoption = side_by_side.add_option
pytest_runtestloop = side_by_side.run
"""
GOOD = "def test_good(): ...\n"
BAD = "def test_bad(tmp_path): assert not tmp_path.exists()\n"
LOST = "import os\ndef test_lost(): os._exit(0)\ndef test_behind(): ...\n"


def run(directory: Path, *options: str, **files: str) -> tuple[int, str]:
    """Runs pytest on the files and returns its exit code and output."""
    for name, text in {"conftest": CONFTEST, **files}.items():
        (directory / f"{name}.py").write_text(text)
    words = ("-m", "pytest", "--side-by-side=2", "-p", "no:cacheprovider", "--rootdir", ".", ".")
    done = subprocess.run(
        [sys.executable, *words, *options],
        cwd=directory,
        env={**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    return done.returncode, done.stdout + done.stderr


FINALIZER = """
class Faulty:
    def __del__(self): raise RuntimeError("in a finalizer")

def test_garbage():
    faulty = Faulty()
    faulty.itself = faulty
"""
CRASH = """
import os, select
from tests.support.pidfds import pidfd_open

def test_crash():
    main_pidfd = pidfd_open(os.getppid())
    if not os.fork():
        select.select([main_pidfd], [], [])
    os._exit(0)
"""
SLOW_TEARDOWN = """
import subprocess, time, pytest
from pathlib import Path

@pytest.fixture
def server():
    process = subprocess.Popen(["sleep", "100"])
    yield
    Path("pid").symlink_to(str(process.pid))
    time.sleep(100)

def test_server(server): ...
"""
FAILS_LATER = """
from pathlib import Path
from tests.support.time_limits import until

def test_fails(): assert not until(Path("pid").is_symlink)
"""


def test_every_kind_of_failure_is_reported_and_counted(tmp_path: Path) -> None:
    strict = "-Werror::pytest.PytestUnraisableExceptionWarning"
    files = {"test_a": GOOD, "test_b": BAD, "test_c": LOST, "test_d": CRASH, "test_e": FINALIZER}
    code, output = run(tmp_path, strict, **files)
    assert (code, "4 failed, 2 passed, 1 error" in output) == (1, True), output
    for name in ("b.py::test_bad", "c.py::test_lost", "c.py::test_behind", "d.py::test_crash"):
        assert f"FAILED test_{name}" in output
    assert "ERROR test_e.py::test_garbage" in output
    assert "in a finalizer" in output


def test_an_interrupted_worker_leaves_no_process(tmp_path: Path) -> None:
    code, output = run(tmp_path, "-x", test_a=SLOW_TEARDOWN, test_b=FAILS_LATER)
    assert code == 1, output
    process = Path("/proc", os.readlink(tmp_path / "pid"))
    until(lambda: not process.exists(), "the server has exited")


FORK = """
import multiprocessing, time

def test_fork(): multiprocessing.get_context("fork").Process(target=time.sleep, args=[3600]).start()
"""


def test_a_leftover_fork_does_not_keep_the_output_open(tmp_path: Path) -> None:
    code, output = run(tmp_path, test_a=FORK)
    assert (code, "1 passed" in output) == (0, True), output


TIMEOUTS = """
import time, pytest
from tests.support.runner import timeouts

timeouts.SIDE_BY_SIDE_MIN_S, timeouts.REPEAT_S = 3, 0.5

class SlowToFormat:
    def __repr__(self):
        time.sleep(1)
        return "formatted completely"

def hang(argument): time.sleep(3600)

def test_hangs(): hang(SlowToFormat())

@pytest.mark.timeout(0.01)
def test_is_slowed_down(): time.sleep(0.05)
"""


def test_a_timeout_is_extended_and_fails_only_its_own_test(tmp_path: Path) -> None:
    plugins = "-p", "pytest_timeout", "-p", "tests.support.runner.timeouts"
    code, output = run(tmp_path, *plugins, test_a=TIMEOUTS)
    assert (code, "1 failed, 1 passed" in output) == (1, True), output
    assert "Timeout (>3.0s)" in output
    assert "argument = formatted completely" in output


LEAK = """
import sys, threading

def test_leak():
    assert (threading.active_count(), hasattr(sys, "leaked")) == (1, False)
    threading.Thread(target=threading.Event().wait, daemon=True).start()
    sys.leaked = True
"""
PORTS = """
from pathlib import Path
from tests.support.ports import free_ports
from tests.support.time_limits import until

def test_ports():
    Path(f"{__name__}.ports").write_text(" ".join(map(str, free_ports(120))))
    until(lambda: len(list(Path().glob("*.ports"))) == 2)
"""
CPU = """
import subprocess, sys, time, pytest
from tests.support.runner import cpu_times

cpu_times.BUDGETS_S["quick"] = 0.1
BUSY = "import time\\nwhile time.process_time() < 0.15: pass\\nprint(flush=True); input()"

@pytest.fixture(scope="module")
def server():
    with subprocess.Popen([sys.executable, "-c", BUSY], stdin=-1, stdout=-1) as process:
        yield process
        process.kill()

def test_running_child(server): server.stdout.readline()
def test_idle(server): time.sleep(0.15)
def test_exited_child(): subprocess.run([sys.executable, "-c", BUSY], input=b"\\n")
"""


@pytest.fixture(scope="module")
def passing_run(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, int, str]:
    """Returns the directory, exit code and output of a run whose tests should all pass."""
    directory = tmp_path_factory.mktemp("passing")
    leaks = {f"test_leak_{number}": LEAK for number in range(3)}  # more files than slots
    files = {"test_a": PORTS, "test_b": PORTS, "test_c": CPU, **leaks}
    return directory, *run(directory, "--cpu-times=times.tsv", **files)


def test_no_thread_or_state_reaches_a_later_file(passing_run) -> None:
    _, code, output = passing_run
    assert (code, "8 passed" in output) == (0, True), output


def test_files_that_run_together_get_different_ports(passing_run) -> None:
    directory, code, output = passing_run
    assert code == 0, output
    ports = {port for file in directory.glob("*.ports") for port in file.read_text().split()}
    assert len(ports) == 240


def test_cpu_time_includes_children_and_fails_nothing(passing_run) -> None:
    directory, code, output = passing_run
    assert code == 0, output
    rows = [line.split("\t") for line in (directory / "times.tsv").read_text().splitlines()]
    cpu_s = {name.partition("::")[2]: float(seconds) for seconds, _, name in rows}
    assert cpu_s["test_idle"] < 0.1 < min(cpu_s["test_running_child"], cpu_s["test_exited_child"])
    assert "exceeds the quick tier's budget of 0.1 s: test_c.py::test_exited_child" in output
    assert "test_idle" not in output


PAUSES = """
import signal, subprocess, sys, time, pytest
from pathlib import Path
from tests.support.runner import pauses
from tests.support.time_limits import until

pauses.PAUSE_S_MAX = 0.02
continued = []

def is_stopped(process):
    return ") T " in Path(f"/proc/{process.pid}/stat").read_text()

def test_worker_is_paused():
    signal.signal(signal.SIGCONT, lambda *_: continued.append(True))
    until(lambda: continued)

@pytest.mark.no_pauses("tests the marker")
def test_exempt():
    continued.clear()
    time.sleep(0.2)
    assert not continued

def test_member_is_paused_until_the_test_stops_it():
    with subprocess.Popen([sys.executable, "-c", "input()", "serve"], stdin=-1) as member:
        try:
            until(lambda: is_stopped(member))
            member.send_signal(signal.SIGSTOP)
            time.sleep(0.2)
            assert is_stopped(member)
        finally:
            member.kill()
"""


def test_pauses_reach_workers_and_members_but_no_exempt_test(tmp_path: Path) -> None:
    code, output = run(tmp_path, "--pauses=0.01", test_a=PAUSES)
    assert (code, "3 passed" in output) == (0, True), output


def test_an_exemption_needs_a_reason(tmp_path: Path) -> None:
    code, output = run(tmp_path, test_a=f"import pytest\n@pytest.mark.no_pauses\n{GOOD}")
    assert (code, "no_pauses lacks a reason" in output) == (pytest.ExitCode.USAGE_ERROR, True)
