"""The `lock` and `elect` commands."""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import sys
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from kvstore import client
from kvstore.cli.context import Session, as_bytes, takes_arguments
from kvstore.cli.exits import CliError, bad_args, termination_interrupts
from kvstore.cli.options import CleanUpCommand

if TYPE_CHECKING:
    from kvstore.client.blocking import Lease


@click.command(
    cls=CleanUpCommand,
    examples=(
        "kvstore lock nightly-job                 # until Ctrl-C",
        "kvstore lock nightly-job -- ./backup.sh  # exits with the script's exit code",
        "kvstore lock --ttl=30 nightly-job -- ./backup.sh",
    ),
)
@click.option(
    "--ttl",
    default=10,
    show_default=True,
    help="Session TTL in seconds; the lock is released this long after its holder fails.",
)
@takes_arguments(
    "LOCKNAME [COMMAND...]",
    "lock takes a lock name argument and an optional command to execute",
    at_least=1,
)
@click.pass_obj
def lock(session: Session, /, name: str, *command: str, ttl: int) -> None:
    """Acquire a distributed lock and hold it until interrupted, or until COMMAND exits.

    COMMAND receives the lock's key and revision in ETCD_LOCK_KEY and ETCD_LOCK_REV (also
    KVSTORE_LOCK_KEY and KVSTORE_LOCK_REV), and a fencing token that increases with each holder in
    KVSTORE_LOCK_TOKEN. Signals are forwarded to it. If the lock is lost, COMMAND and its
    descendants get SIGTERM, and SIGKILL 5 seconds later.
    """
    session.reject_formats("table")
    code: int | None = 0
    with termination_interrupts():
        held = session.client.lock(as_bytes(name), ttl=ttl).acquire()
        try:
            response = _own_key(session, held.key, "lock lost on init")
            if command:
                environment = _environment(held.key, response.header.revision, held.token)
                code = run_while_held(command, environment, held.lease)
                if code is None:
                    raise CliError(f"lost the lock {name}; {command[0]} was terminated")
                if not _is_alive(held.lease):
                    raise CliError(f"lost the lock {name}; {command[0]} exited with {code}")
            else:
                session.printer.show("get", response)
                held.lease.wait_lost()
                raise CliError("session expired")
        except KeyboardInterrupt:
            pass
        finally:
            if not held.lost:
                held.release()
    if code:
        raise CliError(f"exit status {code}", code)


def _is_alive(lease: Lease) -> bool:
    """Renews the lease, because a revocation since the last renewal would go unnoticed."""
    if not lease.lost:
        with suppress(client.KvError):
            lease.refresh()
    return not lease.lost


def _own_key(session: Session, key: bytes, error_message: str) -> Any:
    response = session.call(client.operations.range(key))
    if not response.kvs:
        raise CliError(error_message)
    return response


def _environment(key: bytes, revision: int, token: int) -> dict[bytes, bytes]:
    environment = {os.fsencode(name): os.fsencode(value) for name, value in os.environ.items()}
    for prefix in (b"ETCD_LOCK_", b"KVSTORE_LOCK_"):
        environment[prefix + b"KEY"] = key
        environment[prefix + b"REV"] = b"%d" % revision
    environment[b"KVSTORE_LOCK_TOKEN"] = b"%d" % token
    return environment


@click.command(
    cls=CleanUpCommand,
    examples=(
        "kvstore elect leader node-1            # campaign until elected, lead until Ctrl-C",
        "kvstore elect leader -l                # print each new leader",
    ),
)
@click.option("-l", "--listen", is_flag=True, help="Observe the election without campaigning.")
@click.option(
    "--ttl",
    default=60,
    show_default=True,
    help="Session TTL in seconds; leadership is released this long after the leader fails.",
)
@takes_arguments(
    "ELECTION [PROPOSAL]",
    "elect takes one election name argument and an optional proposal argument",
    at_least=1,
    at_most=2,
)
@click.pass_obj
def elect(
    session: Session, /, election: str, proposal: str | None = None, *, listen: bool, ttl: int
) -> None:
    """Campaign with PROPOSAL and lead until interrupted, or observe an election."""
    session.reject_formats("table")
    name = as_bytes(election)
    with termination_interrupts():
        if listen:
            _observe(session, name)
            return
        if proposal is None:
            raise bad_args("no proposal argument but -l not set")
        leadership = session.client.election(name).campaign(as_bytes(proposal), ttl=ttl)
        try:
            session.printer.show(
                "get", _own_key(session, leadership.key, "leadership lost on init")
            )
            leadership.lease.wait_lost()
            raise CliError("elect: session expired")
        except KeyboardInterrupt:
            return
        finally:
            if not leadership.lost:
                leadership.resign()


def _observe(session: Session, name: bytes) -> None:
    from kvstore.pb import rpc_pb2 as pb

    try:
        for leader in session.client.election(name).observe():
            session.printer.show("get", pb.RangeResponse(count=1, kvs=[asdict(leader)]))
    except KeyboardInterrupt:
        return
    raise CliError("elect: observer lost")


# ---- leased command -----------------------------------------------------------------------------
# Runs a command while a lease is held, forwarding signals and terminating it if the lease is lost.


_NOT_FOUND, _NOT_EXECUTABLE = 127, 126
_STOP_S: Final = 5.0
"""Delay between SIGTERM and SIGKILL after the lease is lost, since another holder may already be
running."""
_POLL_S: Final = 0.05
_PR_SET_CHILD_SUBREAPER: Final = 36
_FORWARDED_SIGNALS: Final = (
    signal.SIGTERM,
    signal.SIGINT,
    signal.SIGHUP,
    signal.SIGUSR1,
    signal.SIGUSR2,
)


def run_while_held(
    command: Sequence[str], environment: Mapping[bytes, bytes], lease: Lease
) -> int | None:
    """Runs the command and returns its exit code, or None if it was terminated because the lease
    was lost."""
    sys.stdout.flush()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # an inherited SIG_IGN discards the exit code
    with _queued_signals() as signals:
        unrelated = _descendants()  # inherited through exec
        if sys.platform == "linux":  # keeps descendants below this process when their parents exit
            ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        try:
            process = subprocess.Popen(command, env=environment)
        except OSError as error:
            missing = isinstance(error, FileNotFoundError)
            raise CliError(
                f"cannot run {command[0]}: {error.strerror}",
                _NOT_FOUND if missing else _NOT_EXECUTABLE,
            ) from None
        while (code := _reap(process)) is None and not lease.lost:
            while signals:
                process.send_signal(signals.pop(0))
            time.sleep(_POLL_S)
        # Only a lost lease stops descendants, which may be daemons or still be shutting down.
        if code is None or lease.lost:
            _stop(process, unrelated)
    return code if code is None or code >= 0 else 128 - code


def _stop(process: subprocess.Popen[bytes], unrelated: Collection[int]) -> None:
    """Terminates the command and its descendants, and kills those that do not exit in time.

    A process group of its own would take the command out of the terminal's job control, and out of
    reach of a supervisor that kills this process's group.
    """

    def running() -> list[int]:
        root = [process.pid] if _reap(process) is None else []
        return root + [each for each in _descendants(unrelated) if each != process.pid]

    # The second SIGKILL reaches processes that were forked during the first.
    for number in (signal.SIGTERM, signal.SIGKILL, signal.SIGKILL):
        for pid in running():
            with suppress(OSError):
                os.kill(pid, number)
        deadline = time.monotonic() + (_STOP_S if number == signal.SIGTERM else _POLL_S)
        while running() and time.monotonic() < deadline:
            time.sleep(_POLL_S)


def _reap(process: subprocess.Popen[bytes]) -> int | None:
    """Like `process.poll`, but also reaps adopted orphans, which would remain as zombies."""
    with suppress(ChildProcessError):
        while (exited := os.waitpid(-1, os.WNOHANG))[0]:
            if exited[0] == process.pid:
                process.returncode = os.waitstatus_to_exitcode(exited[1])
    return process.poll()


def _descendants(excluded: Collection[int] = ()) -> list[int]:
    """Returns the running descendants that /proc shows, parents first, without `excluded` trees."""
    children: dict[int, list[int]] = {}
    for path in Path("/proc").glob("[0-9]*"):
        with suppress(OSError, ValueError):
            state, parent, *_ = (path / "stat").read_bytes().rpartition(b") ")[2].split()
            if state != b"Z" and int(path.name) not in excluded:
                children.setdefault(int(parent), []).append(int(path.name))
    found = children.pop(os.getpid(), [])
    for pid in found:  # the loop also visits the processes that it appends
        found += children.pop(pid, [])
    return found


@contextmanager
def _queued_signals() -> Iterator[list[int]]:
    """Yields a list that receives the signals to forward to the command."""
    signals: list[int] = []

    def receive(number: int, _frame: object) -> None:
        # The terminal already delivers Ctrl-C to the command.
        if not (number == signal.SIGINT and _is_in_foreground()):
            signals.append(number)

    # Leave ignored signals (nohup) ignored, so that the child inherits that.
    before = {
        each: signal.signal(each, receive)
        for each in _FORWARDED_SIGNALS
        if signal.getsignal(each) is not signal.SIG_IGN
    }
    try:
        yield signals
    finally:
        for each, handler in before.items():
            signal.signal(each, handler)


def _is_in_foreground() -> bool:
    """Returns whether this process is in the terminal's foreground process group."""
    try:
        with open("/dev/tty", "rb", buffering=0) as terminal:
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except OSError:
        return False
