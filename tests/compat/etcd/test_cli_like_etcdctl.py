"""Compares the output of the kvstore CLI with that of Debian's etcdctl, each against a fresh etcd.

Runs the scripts in scripts/ and cli_scripts/. The etcdctl output is recorded, as described in
`test_etcdctl`. Each deviation from etcdctl 3.4 needs an entry with a reason in DIFFERENCES, and an
unused entry also fails the test.

Regular runs execute the short commands in this process. Nightly runs start a process for each.
"""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from click.testing import CliRunner

from kvstore import __version__
from kvstore.cli.main import cli
from tests.compat.etcd.test_etcdctl import (
    ALL_SCRIPTS,
    HERE,
    Difference,
    recorded,
    run_script,
    unexplained,
)
from tests.support.preloading import preloaded
from tests.support.tools import require

pytestmark = [pytest.mark.integration, pytest.mark.compat, pytest.mark.timeout(240)]

TOO_LARGE = (
    "Error: rpc error: code = ResourceExhausted desc ="
    " trying to send message larger than max (3000014 vs. 2097152)"
)
BAD_LEASE = (
    'Error: bad lease ID arg (strconv.ParseInt: parsing "xyz": invalid syntax), expecting ID in Hex'
)
NO_PASSWORD = "auth: authentication failed, password was given for no password user"
DIFFERENCES: list[tuple[Difference, str]] = [
    (
        Difference("concurrency", ("[exit 1]",), ("[exit 7]",)),
        "since 3.5, `lock` exits with the exit code of its command",
    ),
    (
        Difference(
            "limits",
            (TOO_LARGE,),
            ("Error: grpc: received message larger than max (3000014 vs. 2097152)",),
        ),
        "the kvstore client lets the server enforce the size limit",
    ),
    (
        Difference(
            "lease",
            ("Error: unknown shorthand flag: '5' in -5", "[exit 1]"),
            ("Error: No such option '-5'.", "[exit 128]"),
        ),
        "prints one usage line instead of all options; usage errors always exit with 128",
    ),
    (
        Difference(
            "lease",
            ('Error: bad TTL (strconv.ParseInt: parsing "abc": invalid syntax)',),
            ("Error: bad TTL ('abc' is not a number)",),
        ),
        "no Go function names",
    ),
    (
        Difference(
            "lease",
            (BAD_LEASE,),
            ("Error: bad lease ID arg ('xyz'), expecting ID in Hex",),
        ),
        "no Go function names",
    ),
    (
        Difference(
            "users",
            (f"Error: rpc error: code = Unknown desc = {NO_PASSWORD}",),
            (f"Error: {NO_PASSWORD}",),
        ),
        "prints the server's message without the Go gRPC prefix",
    ),
    (
        Difference(
            "maintenance",
            ("etcdctl version: 3.4.23", "API version: 3.4"),
            (f"kvstore version: {__version__}", "API version: 3.6"),
        ),
        "different binary and version",
    ),
]


def without_usage(lines: list[str]) -> list[str]:
    """Removes usage text and timing-dependent values from the output of either CLI."""
    text = "\n".join(lines)
    text = re.sub(r"^NAME:\n.*?\n\n\n(?=Error:)", "", text, flags=re.S | re.M)
    text = re.sub(r"^(Error: [^\n]*)\n\1$", r"\1", text, flags=re.M)
    text = re.sub(r"^Usage: [^\n]*\nTry [^\n]*\n\n", "", text, flags=re.M)
    # etcdctl has printed this wording since 3.5.
    text = text.replace(" added as learner to ", " added to ")
    # `endpoint status` appends these fields and columns of etcdctl 3.6 to those of 3.4.
    text = re.sub(
        r'^"StorageVersion" : .*\n"DBSizeInUse" : .*\n"DBSizeQuota" : .*\n', "", text, flags=re.M
    )
    text = re.sub(r"^((?:[+|][^+|\n]*){10}[+|])(?:[^+|\n]*[+|]){4}$", r"\1", text, flags=re.M)
    # etcd lists attached keys in arbitrary order.
    text = re.sub(
        r"attached keys\(\[([^]]*)", lambda m: f"attached keys([{sorted(m[1].split())}", text
    )
    text = re.sub(r'"TTL" : \d+\n"GrantedTTL"', '"TTL" : <n>\n"GrantedTTL"', text)
    return text.split("\n")


def serve(script: socket.socket, directory: Path) -> None:
    """Executes the commands that in_process.sh requests, until the socket is shut down."""
    while script.recv(1):
        stdin, *words = (directory / "request").read_bytes().split(b"\0")[:-1]
        result = CliRunner().invoke(
            cli, [*map(os.fsdecode, words)], stdin, catch_exceptions=False, prog_name="kvstore"
        )
        (directory / "output").write_bytes(result.output_bytes)
        script.sendall(b"%d\n" % result.exit_code)


def run_in_process(script: Path, argv: tuple[str, ...], directory: Path, tool: str) -> list[str]:
    """Like `run_script`. The commands get the main thread, because they set signal handlers."""
    ours, theirs = socket.socketpair()
    with theirs, ThreadPoolExecutor(1) as executor, ours:
        lib = HERE / "in_process.sh"
        output = executor.submit(run_script, script, argv, directory, tool, lib, theirs.fileno())
        output.add_done_callback(lambda _: theirs.shutdown(socket.SHUT_WR))
        serve(ours, directory)
    return output.result()


# tests/golden covers these in the quick suite
NIGHTLY_SCRIPTS = ("maintenance", "limits", "forms", "users")
CASES = [
    *(
        pytest.param(path, run_in_process, id=path.stem)
        for path in ALL_SCRIPTS
        if path.stem not in NIGHTLY_SCRIPTS
    ),
    *(
        pytest.param(path, run_script, id=f"{path.stem}-processes", marks=pytest.mark.nightly)
        for path in ALL_SCRIPTS
    ),
]


@pytest.mark.parametrize(("script", "run"), CASES)
def test_output_matches_etcdctl(
    script: Path, run: Callable[..., list[str]], tmp_path: Path
) -> None:
    ours_path = tmp_path / "kvstore"
    ours_path.write_text(f'#!/bin/sh\nexec {preloaded.shell_command()} "$@"\n')
    ours_path.chmod(0o755)
    theirs = without_usage(recorded(script))
    ours = without_usage(run(script, (require("etcd"),), tmp_path, str(ours_path)))
    explained = [entry for entry, _ in DIFFERENCES if entry.script == script.stem]
    left, unused = unexplained(theirs, ours, explained)
    assert not left, "unexplained differences:\n" + "\n".join(left)
    assert not unused, f"obsolete entries in DIFFERENCES: {unused}"
