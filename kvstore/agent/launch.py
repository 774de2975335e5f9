"""Executes a command so that it does not outlive the agent. Run as a script, only by the agent.

`launch.py SIGNAL PARENT PROGRAM [ARGUMENT…]` sets PR_SET_PDEATHSIG (Linux) so that the kernel sends
SIGNAL when PARENT dies, then executes PROGRAM with the same process ID. This is a separate script
because running Python between fork and exec is unsafe in a multithreaded process. It keeps imports
to a minimum because it delays every application start.
"""

import ctypes
import os
import signal
import sys

PR_SET_PDEATHSIG = 1
NOT_EXECUTABLE, NOT_FOUND = 126, 127


def main() -> None:
    """Executes the command. Never returns."""
    number, parent, *argv = sys.argv[1:]
    prctl = getattr(ctypes.CDLL(None), "prctl", None)
    if prctl is not None:
        prctl(PR_SET_PDEATHSIG, int(number), 0, 0, 0)
        if os.getppid() != int(parent):
            sys.exit(128 + int(number))  # the parent died before prctl took effect
    # Python ignores these signals, and exec would preserve that.
    for ignored in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(ignored, signal.SIG_DFL)
    try:
        os.execvp(argv[0], argv)
    except OSError as error:
        sys.stderr.write(f"kvstore agent: cannot start {argv[0]}: {error.strerror}\n")
        sys.exit(NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE)


if __name__ == "__main__":
    main()
