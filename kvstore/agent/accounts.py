"""Looks up the operating system account of `--run-as`."""

from __future__ import annotations

import contextlib
import os
import re
import sys
from pathlib import Path
from typing import Final

from kvstore.agent.config import Account, ConfigError

_ID_MAX: Final = 2**32 - 2
"""The kernel interprets the next value as "leave the ID unchanged"."""
_CAPABILITIES: Final = {"KILL": 5, "SETGID": 6, "SETUID": 7}
"""Bit numbers of the capabilities needed to switch to another user and signal its processes."""


def find_account(text: str) -> Account:
    """Resolves `USER[:GROUP]`, each a name or a number. Raises ConfigError."""
    if sys.platform != "linux":
        raise ConfigError("running an application as another user requires Linux")
    import pwd

    if not re.fullmatch(r"[^:\0]+(:[^:\0]+)?", text):
        raise ConfigError(f"invalid user {text!r:.80}: use USER or USER:GROUP, as names or IDs")
    user, _, group = text.partition(":")
    uid = _numeric(user)
    with contextlib.suppress(KeyError):
        entry = pwd.getpwnam(user) if uid is None else pwd.getpwuid(uid)
        gid = _group_id(group) if group else entry.pw_gid
        groups = tuple(os.getgrouplist(entry.pw_name, gid))
        return Account(entry.pw_name, entry.pw_uid, gid, groups, entry.pw_dir)
    if uid is None:
        raise ConfigError(
            f"user {user!r:.80} does not exist on this host: create it, or use UID:GID"
        )
    if not group:
        raise ConfigError(f"user ID {uid} has no account and so no group: use {uid}:GID")
    return Account(user, uid, _group_id(group), (), "/")


def _group_id(group: str) -> int:
    import grp

    gid = _numeric(group)
    try:
        return grp.getgrnam(group).gr_gid if gid is None else gid
    except KeyError:
        raise ConfigError(
            f"group {group!r:.80} does not exist on this host: create it, or use its ID"
        ) from None


def _numeric(text: str) -> int | None:
    if not re.fullmatch(r"[0-9]{1,20}", text):
        return None
    if int(text) > _ID_MAX:
        raise ConfigError(f"ID {text} is out of range: use 0 to {_ID_MAX}")
    return int(text)


def check_privileges(account: Account) -> None:
    """Checks that the agent can start and stop processes of this account. Raises ConfigError."""
    status = dict(line.split(":", 1) for line in Path("/proc/self/status").read_text().splitlines())
    effective = int(status["CapEff"], 16)
    if missing := [name for name, bit in _CAPABILITIES.items() if not effective >> bit & 1]:
        raise ConfigError(
            f"cannot run an application as {account.name}: start the agent as root, or add the "
            f"capabilities {', '.join(missing)}"
        )
