"""Drops the agent's privileges, then executes a command. Run as a script.

`confine.py IDS [NAME | NAME=VALUE]… -- COMMAND…` removes or sets environment variables. IDS is
`UID,GID,GROUP…`. The process ID stays the same.
"""

import ctypes
import fcntl
import os
import signal
import sys
import termios
import warnings  # noqa: F401 - execvp imports it, and the new user may be unable to read it

COMMAND = (sys.executable, "-I", "-S", os.path.abspath(__file__))
"""Command prefix that runs this script."""
PR_SET_PDEATHSIG, PR_GET_PDEATHSIG, PR_SET_NO_NEW_PRIVS = 1, 2, 38
CAPABILITY_VERSION_3 = 0x20080522
FAILED, NOT_EXECUTABLE, NOT_FOUND = 125, 126, 127


def main() -> None:
    """Executes the command. Never returns."""
    end = sys.argv.index("--")
    (ids, *variables), argv = sys.argv[1:end], sys.argv[end + 1 :]
    for variable in variables:
        name, is_set, value = variable.partition("=")
        if is_set:
            os.environ[name] = value
        else:
            os.environ.pop(name, None)
    uid, gid, *groups = map(int, ids.split(","))
    try:
        _switch_user(uid, gid, groups)
    except OSError as error:
        sys.stderr.write(f"kvstore agent: cannot switch to user ID {uid}: {error.strerror}\n")
        sys.exit(FAILED)
    for ignored in (signal.SIGPIPE, signal.SIGXFSZ):  # undo Python's SIG_IGN, which exec preserves
        signal.signal(ignored, signal.SIG_DFL)
    try:
        os.execvp(argv[0], argv)
    except OSError as error:
        action = f"start {argv[0]} as user ID {uid}"
        sys.stderr.write(f"kvstore agent: cannot {action}: {error.strerror}\n")
        sys.exit(NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE)


def _switch_user(uid: int, gid: int, groups: list[int]) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    parent, death_signal = os.getppid(), ctypes.c_int()
    _check(libc.prctl(PR_GET_PDEATHSIG, ctypes.byref(death_signal), 0, 0, 0))
    _detach_terminal()
    os.setgroups(groups)
    os.setresgid(gid, gid, gid)
    os.setresuid(uid, uid, uid)
    # setresuid clears capabilities only if the agent is root. This clears ambient ones, too.
    _check(libc.capset((ctypes.c_uint32 * 2)(CAPABILITY_VERSION_3, 0), (ctypes.c_uint32 * 6)()))
    _check(libc.prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))
    if death_signal.value:  # the kernel clears it when the user changes
        _check(libc.prctl(PR_SET_PDEATHSIG, death_signal.value, 0, 0, 0))
        if os.getppid() != parent:
            sys.exit(128 + death_signal.value)


def _detach_terminal() -> None:
    """Detaches from the controlling terminal, which would let a process inject input into the
    operator's shell (TIOCSTI). Output is unaffected."""
    try:
        terminal = os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK)
    except OSError:
        return  # no controlling terminal
    fcntl.ioctl(terminal, termios.TIOCNOTTY)
    os.close(terminal)


def _check(result: int) -> None:
    if result:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))


if __name__ == "__main__":
    main()
