"""Prompts for passwords and erases them from the process list.

Command lines are visible to all users of a host, so a password passed as an argument is overwritten
immediately, as other database clients do. Prompts, environment variables and files avoid the
exposure altogether.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from contextlib import nullcontext, suppress
from pathlib import Path

import click

from kvstore.base.parsing.text_files import parse_credential
from kvstore.cli.exits import bad_args, termination_interrupts

_ARGUMENTS_FIELD = 48
"""Number of the /proc/self/stat field with the memory address of the command line."""


def prompt_password(prompt: str) -> str:
    """Reads a line from the terminal without echo, or from standard input if it is not a
    terminal."""
    if sys.stdin.isatty():
        import getpass

        # Ctrl-C must raise KeyboardInterrupt, so that getpass can restore terminal echo.
        is_main = threading.current_thread() is threading.main_thread()
        with termination_interrupts(signal.SIGINT) if is_main else nullcontext():
            return getpass.getpass(prompt)
    click.echo(prompt, err=True)
    return parse_credential(os.fsencode(sys.stdin.readline()))


def prompt_new_password(name: str) -> str:
    """Prompts for a new password and its confirmation."""
    password = prompt_password(f"Password of {name}: ")
    if not password:
        raise bad_args("empty password")
    if prompt_password(f"Type password of {name} again for confirmation: ") != password:
        raise bad_args("given passwords are different")
    return password


def split_user(user: str, password: str | None) -> tuple[str, str]:
    """Splits `NAME[:PASSWORD]`, prompting if the password is omitted. Returns empty strings if
    either part is empty."""
    if user and password is None:
        user, mark, password = user.partition(":")
        if mark:
            wipe(password)
        else:
            password = prompt_password("Password: ")
    elif password:
        wipe(password)
    return (user, password) if user and password else ("", "")


def wipe(secret: str) -> None:
    """Overwrites `secret` at the end of any argument, hiding it from `ps`. Linux only."""
    secret_bytes = secret.encode(errors="surrogateescape")
    if not secret_bytes:
        return
    with suppress(OSError, ValueError, IndexError):
        line = Path("/proc/self/cmdline").read_bytes()
        fields = Path("/proc/self/stat").read_bytes().rpartition(b") ")[2].split()
        # Fields are numbered from 1, and the first two were removed above.
        start = int(fields[_ARGUMENTS_FIELD - 3])
        with open("/proc/self/mem", "r+b", buffering=0) as memory:
            position = 0
            for argument in line.split(b"\0"):
                position += len(argument)
                before = argument.removesuffix(secret_bytes)
                if before != argument and (not before or before[-1:] in b"=:"):
                    memory.seek(start + position - len(secret_bytes))
                    memory.write(b"x" * len(secret_bytes))
                position += 1
