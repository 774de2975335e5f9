"""Cleanup when a signal interrupts `snapshot restore` or `snapshot status`."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from kvstore.store.member.config import MemberConfig
from kvstore.store.member.data.member_files import MemberFiles
from kvstore.store.member.host import OsHost
from kvstore.store.storage.errors import WalMissingError
from tests.support.time_limits import until


def interrupt(directory: Path, number: signal.Signals, *words: str) -> None:
    """Sends the signal while the command waits for the rest of its standard input."""
    command = ["env", "--default-signal=INT"]  # a shell's background job ignores SIGINT
    command += [sys.executable, "-m", "kvstore.cli.main", "snapshot", *words, "-"]
    environment = {**os.environ, "TMPDIR": str(directory)}
    with subprocess.Popen(command, stdin=subprocess.PIPE, env=environment) as process:
        assert process.stdin is not None
        process.stdin.write(bytes(4096))
        process.stdin.flush()
        until(lambda: any(directory.rglob("input")), "the command reads its input")
        # The signal then arrives together with data, and so interrupts no system call.
        process.stdin.write(bytes(4096))
        process.stdin.flush()
        process.send_signal(number)
        assert process.wait() != 0


def test_no_empty_cluster_starts_from_a_killed_restore(tmp_path: Path) -> None:
    interrupt(tmp_path, signal.SIGKILL, "restore", f"--data-dir={tmp_path}")
    config = MemberConfig(
        name="default",
        data_dir=tmp_path,
        listen_peer_urls=(),
        advertise_peer_urls=(),
        advertise_client_urls=(),
        initial_cluster={},
    )
    files = MemberFiles.lock(config, OsHost())
    try:
        with pytest.raises(WalMissingError):
            files.has_log()
    finally:
        files.close(clean=False)


@pytest.mark.parametrize("name", ["SIGTERM", "SIGINT"])
@pytest.mark.parametrize("command", ["restore", "status"])
def test_signal_leaves_nothing_behind(tmp_path: Path, command: str, name: str) -> None:
    flags = [f"--data-dir={tmp_path / 'data'}"] if command == "restore" else []
    interrupt(tmp_path, signal.Signals[name], command, *flags)
    assert not list(tmp_path.iterdir())
