"""Applies `--run-as` and `--drop-credentials` to an application and to its health checks."""

from __future__ import annotations

import logging
import os
import re
import stat
import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final

from kvstore.agent import confine
from kvstore.agent.config import Account, AgentConfig, ServiceConfig
from kvstore.model.checks.limits import OUTPUT_BYTES_MAX
from kvstore.model.checks.probes import Target, ttl_result
from kvstore.model.checks.scheduler import ProbeRunner
from kvstore.model.checks.spec import Check, CommandProbe, TtlProbe
from kvstore.model.checks.thresholds import ProbeResult, ProbeVerdict

_LOG = logging.getLogger(__name__)
_CREDENTIAL: Final = re.compile(
    r"(KVSTORE|ETCDCTL)_(?!LOCK_|WATCH_)(\w+_)?(USER|PASSWORD|TOKEN|CERT|KEY)(_FILE)?"
)
"""Matches variables with logins, tokens and key pairs. Lock and watch variables are excluded: they
hold a fencing token and store keys."""
_AGENTS_COMMAND_LINE: Final = "SUDO_COMMAND"
"""It may contain `--token` or `--password`."""
_AGENTS_PATHS: Final = ("MAIL", "XDG_RUNTIME_DIR", "RUNTIME_DIRECTORY", "CREDENTIALS_DIRECTORY")
"""Variables with paths that another user cannot access."""


def credential_variables(environment: Mapping[str, str]) -> list[str]:
    """Returns the names of the variables that carry credentials for the cluster."""
    return sorted(
        name for name, value in environment.items() if value and _CREDENTIAL.fullmatch(name)
    )


@dataclass(frozen=True, slots=True)
class Confinement:
    """The restrictions of one application."""

    account: Account | None
    drops_credentials: bool

    @classmethod
    def of(cls, agent: AgentConfig, service: ServiceConfig | None = None) -> Confinement:
        """Returns the restrictions for a service, or for the shared command if `service` is
        None."""
        account = (service.run_as if service else None) or agent.run_as
        return cls(account, agent.drop_credentials or account is not None)

    @property
    def prefix(self) -> tuple[str, ...]:
        """Command prefix that applies these restrictions. Empty if there are none."""
        if not self.drops_credentials:
            return ()
        ids, variables = "-", [*credential_variables(os.environ), _AGENTS_COMMAND_LINE]
        if user := self.account:
            ids = ",".join(map(str, (user.uid, user.gid, *user.groups)))
            variables += (*_AGENTS_PATHS, f"HOME={user.home}")
            variables += (f"USER={user.name}", f"LOGNAME={user.name}")
        return (*confine.COMMAND, ids, *variables, "--")


def warn_of_exposure(config: AgentConfig) -> None:
    """Warns about applications that inherit the agent's privileges or credentials."""
    inheriting = []
    for service in config.services:
        if not (service.command or config.command):
            continue
        confinement = Confinement.of(config, service)
        if not confinement.drops_credentials:
            inheriting.append(service.service)
        uid = confinement.account.uid if confinement.account else os.geteuid()
        if service.mesh and service.mesh.transparent and uid in (0, os.geteuid()):
            _LOG.warning(
                "%s runs as %s, so it can bypass its sidecar and read the keys and admin sockets "
                "of other workloads; give it a user of its own with --run-as USER",
                service.service,
                "the agent's user" if uid else "root",
            )
    if inheriting and (names := credential_variables(os.environ)):
        _LOG.warning(
            "the agent's credentials (%s) are inherited by %s; remove them with --drop-credentials "
            "or --run-as USER",
            ", ".join(names),
            ", ".join(dict.fromkeys(inheriting)),
        )


class ConfinedProber:
    """Runs health checks with the restrictions of the application, which may control their scripts
    and files."""

    def __init__(self, prober: ProbeRunner, confinement: Confinement) -> None:
        self._prober = prober
        self._prefix = confinement.prefix
        self._account = confinement.account

    async def probe(self, check: Check, target: Target) -> ProbeResult:
        """Runs one check. Never raises."""
        probe = check.probe
        if isinstance(probe, TtlProbe) and self._account:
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
