"""Keeps the agent's credentials from the processes that it starts."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from typing import Final

_CREDENTIAL: Final = re.compile(
    r"(KVSTORE|ETCDCTL)_(?!LOCK_|WATCH_)(\w+_)?(USER|PASSWORD|TOKEN|CERT|KEY)(_FILE)?"
)
"""Matches variables with logins, tokens and key pairs. Lock and watch variables are excluded: they
hold a fencing token and store keys."""
_AGENTS_COMMAND_LINE: Final = "SUDO_COMMAND"
"""It may contain `--token` or `--password`."""


def credential_variables(environment: Mapping[str, str]) -> list[str]:
    """Returns the names of the variables that carry credentials for the cluster."""
    return sorted(
        name for name, value in environment.items() if value and _CREDENTIAL.fullmatch(name)
    )


def drop_credentials() -> None:
    """Removes the credentials from this process's environment, so that no application, check, hook
    or proxy inherits them. Call it after the command line has been parsed."""
    for name in (*credential_variables(os.environ), _AGENTS_COMMAND_LINE):
        os.environ.pop(name, None)
