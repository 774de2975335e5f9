"""Executes a command in an application's network namespace. Run as a script, only by the agent.

`enter.py NETWORK FOLDER PROGRAM [ARGUMENT…]` joins the network namespace at the path NETWORK. The
files in FOLDER are bind-mounted over those in /etc, in a new mount namespace that affects only
PROGRAM and its children.
"""

import ctypes
import os
import signal
import sys

COMMAND = (sys.executable, "-I", "-S", os.path.abspath(__file__))
"""Command prefix that runs this script."""
CLONE_NEWNS = 0x00020000
CLONE_NEWNET = 0x40000000
MS_BIND, MS_REC, MS_SLAVE = 4096, 16_384, 1 << 19
FAILED, NOT_EXECUTABLE, NOT_FOUND = 125, 126, 127
NSCD = ("/run/nscd/socket", "/var/run/nscd/socket")
"""Sockets of nscd, which would resolve names in the host's network and must be hidden."""


def main() -> None:
    """Executes the command. Never returns."""
    network, folder, *argv = sys.argv[1:]
    libc = ctypes.CDLL(None, use_errno=True)
    try:
        file = os.open(network, os.O_RDONLY)
        check_errno(libc.setns(file, CLONE_NEWNET))
        os.close(file)
        check_errno(libc.unshare(CLONE_NEWNS))
        _mount(libc, b"none", b"/", MS_REC | MS_SLAVE)
        for name in os.listdir(folder):
            _mount(libc, os.path.join(folder, name).encode(), f"/etc/{name}".encode(), MS_BIND)
        for path in NSCD:
            if os.path.exists(path):
                _mount(libc, b"/dev/null", path.encode(), MS_BIND)
    except OSError as error:
        sys.stderr.write(
            f"kvstore agent: cannot enter the network namespace of {argv[0]}: {error}\n"
        )
        sys.exit(FAILED)
    for ignored in (signal.SIGPIPE, signal.SIGXFSZ):  # undo Python's SIG_IGN, which exec preserves
        signal.signal(ignored, signal.SIG_DFL)
    try:
        os.execvp(argv[0], argv)
    except OSError as error:
        sys.stderr.write(f"kvstore agent: cannot start {argv[0]}: {error.strerror}\n")
        sys.exit(NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE)


def _mount(libc: ctypes.CDLL, source: bytes, target: bytes, flags: int) -> None:
    check_errno(libc.mount(source, target, None, flags, None), os.fsdecode(target))


def check_errno(result: int, target: str = "") -> None:
    """Raises OSError if a system call failed."""
    if result:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), target or None)


if __name__ == "__main__":
    main()
