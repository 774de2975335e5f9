"""gRPC's threads restart in a child of `subprocess`, which then closes their file descriptors."""

import signal
import subprocess
import sys

import pytest

pytestmark = pytest.mark.integration

SCRIPT = """
import ctypes, os, resource, signal, socket, subprocess, sys, time
from kvstore.client import Client, KvError

def abort_the_poller():
    '''Forces the rare order: the poller is woken after its file descriptor has been closed.'''
    time.sleep(0.1)
    for fd in range(3, 64):
        if os.path.realpath(f"/proc/self/fd/{fd}").endswith("[eventpoll]"):
            os.close(fd)
    signal.signal(signal.SIGWINCH, lambda *_: None)
    for thread in os.listdir("/proc/self/task"):
        ctypes.CDLL(None).tgkill(os.getpid(), int(thread), signal.SIGWINCH)
    time.sleep(0.1)

resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
silent = socket.create_server(("127.0.0.1", 0))
client = Client(f"127.0.0.1:{silent.getsockname()[1]}", timeout=0.05, connect_timeout=0.05)
try:
    client.get("k")
except KvError:
    print(subprocess.run(["sh", "-c", sys.argv[1]], preexec_fn=abort_the_poller).returncode)
"""


@pytest.mark.parametrize(("command", "status"), [("exit 7", 7), ("kill -ABRT $$", -signal.SIGABRT)])
def test_only_the_program_decides_the_exit_status(command: str, status: int) -> None:
    output = subprocess.check_output([sys.executable, "-c", SCRIPT, command], timeout=60)
    assert int(output) == status


IDENTITY_SCRIPT = """
import asyncio, os, socket, subprocess, sys
from kvstore.client import Client, KvError

forks = []
os.register_at_fork(before=lambda: forks.append(1))

def runs_hooks(*args, **options):
    forks.clear()
    assert subprocess.run(["true"], *args, **options).returncode == 0
    return bool(forks)

async def runs_hooks_with_asyncio():
    forks.clear()
    process = await asyncio.create_subprocess_exec("true", user=os.getuid())
    return await process.wait() == 0 and bool(forks)

assert not runs_hooks(user=os.getuid()), "gRPC is not in use yet"
silent = socket.create_server(("127.0.0.1", 0))
client = Client(f"127.0.0.1:{silent.getsockname()[1]}", timeout=0.05, connect_timeout=0.05)
try:
    client.get("k")
except KvError:
    pass
assert not runs_hooks(user=None), "vfork runs no handlers and needs no hooks"
assert runs_hooks(user=os.getuid())
assert runs_hooks(group=os.getgid(), preexec_fn=None)
assert runs_hooks(-1, None, None, None, None, None, user=os.getuid())
assert os.getuid() or runs_hooks(extra_groups=[])
assert asyncio.run(runs_hooks_with_asyncio())
own = subprocess.run(["true"], user=os.getuid(), preexec_fn=lambda: os._exit(7))
assert own.returncode == 7
"""


def test_a_change_of_user_runs_the_fork_hooks() -> None:
    subprocess.run([sys.executable, "-c", IDENTITY_SCRIPT], timeout=60, check=True)
