"""Applies `--run-as` to an application and to its health checks."""

from __future__ import annotations

import os
import stat
import time
from dataclasses import replace
from typing import Final

from kvstore.agent import confine
from kvstore.agent.config import Account
from kvstore.model.checks.limits import OUTPUT_BYTES_MAX
from kvstore.model.checks.probes import Target, ttl_result
from kvstore.model.checks.scheduler import ProbeRunner
from kvstore.model.checks.spec import Check, CommandProbe, TtlProbe
from kvstore.model.checks.thresholds import ProbeResult, ProbeVerdict

_AGENTS_PATHS: Final = ("MAIL", "XDG_RUNTIME_DIR", "RUNTIME_DIRECTORY", "CREDENTIALS_DIRECTORY")
"""Variables with paths that another user cannot access."""


def run_as_prefix(account: Account | None) -> tuple[str, ...]:
    """Returns the prefix that runs a command as this user. Empty for None, the agent's own user."""
    if account is None:
        return ()
    ids = ",".join(map(str, (account.uid, account.gid, *account.groups)))
    variables = (f"HOME={account.home}", f"USER={account.name}", f"LOGNAME={account.name}")
    return (*confine.COMMAND, ids, *_AGENTS_PATHS, *variables, "--")


class ConfinedProber:
    """Runs health checks with the restrictions of the application, which may control their scripts
    and files."""

    def __init__(self, prober: ProbeRunner, account: Account) -> None:
        self._prober = prober
        self._prefix = run_as_prefix(account)
        self._account = account

    async def probe(self, check: Check, target: Target) -> ProbeResult:
        """Runs one check. Never raises."""
        probe = check.probe
        if isinstance(probe, TtlProbe):
            return _check_file(probe, self._account)
        if isinstance(probe, CommandProbe):
            check = replace(check, probe=CommandProbe((*self._prefix, *probe.argv)))
        return await self._prober.probe(check, target)


def _check_file(probe: TtlProbe, account: Account) -> ProbeResult:
    """Runs a TTL check, provided that the application's user owns the file.

    The content is published as the check's output, so a link to another user's file would disclose
    that file.
    """
    try:
        # O_PATH does not open the file, which could block on a FIFO or trigger a device.
        handle = os.open(probe.path, os.O_PATH)
        try:
            info = os.fstat(handle)
            if stat.S_ISREG(info.st_mode) and info.st_uid == account.uid:
                with open(f"/proc/self/fd/{handle}", "rb") as file:
                    content = file.read(OUTPUT_BYTES_MAX)
                return ttl_result(time.time() - info.st_mtime, probe.ttl_s, content)
        finally:
            os.close(handle)
        problem = f"it must be a regular file that {account.name} owns"
    except OSError as error:
        problem = str(error.strerror)
    return ProbeResult(ProbeVerdict.CRITICAL, f"cannot read {probe.path}: {problem}")
