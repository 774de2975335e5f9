"""Decides what happens to the environment variables that are not server settings.

A variable with one of the server's prefixes is named in the log, unless it is known to be meant for
another program. It stops the start if ignoring it would lose data or a protection. Messages never
contain a value, because it may be a password.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from difflib import get_close_matches
from typing import Final

from kvstore.base.flag import Flag
from kvstore.server.flags import ETCD_PREFIX, FLAGS_BY_NAME, OWN_PREFIX, env_name

FLAGS_BY_VARIABLE: Final[Mapping[str, Flag]] = {
    env_name(name, prefix): flag
    for prefix in (ETCD_PREFIX, OWN_PREFIX)
    for name, flag in FLAGS_BY_NAME.items()
    if env_name(name, prefix) != "ETCD_VERSION"  # Images of etcd set it to the release number.
}
"""The variables that set a flag."""
ROOT_PASSWORD_VARIABLES: Final = ("KVSTORE_ROOT_PASSWORD", "ETCD_ROOT_PASSWORD")
"""In descending order of precedence. They have no flag, because other users can see arguments."""

_FOR_OTHER_PROGRAMS: Final = re.compile(
    r"""
    # The flags of client commands
      KVSTORE_(ENDPOINTS | WRITE_OUT | HEX | DEBUG | (COMMAND|DIAL|KEEPALIVE)_TIMEOUT
        | KEEPALIVE_TIME | CACERT | CERT | KEY | INSECURE_TRANSPORT | INSECURE_SKIP_TLS_VERIFY
        | USER | PASSWORD | TOKEN | AUTH_JWT_TOKEN | MAX_RECV_BYTES | SOURCE_(CACERT|TOKEN|USER))
    # What agents, `lock` and `watch` pass to their commands
    | KVSTORE_(SERVICE | NAMESPACE | INSTANCE_ID | CHANGED)
    | (KVSTORE|ETCD)_(LOCK_(KEY|REV|TOKEN) | WATCH_(EVENT_TYPE|KEY|RANGE_END|REVISION|VALUE))
    # Builds and tests
    | ETCD_VERSION
    | KVSTORE_(COMPILE | BUILD | FAULTS | REQUIRE_ALL | EXAMPLES | FUZZ_INPUTS | GOLDEN | NIGHT
        | SEED | TEST_\w+)
    # What Kubernetes sets for each Service whose name begins with kvstore or etcd
    | \w+_(SERVICE_HOST | SERVICE_PORT(_\w+)? | PORT_\d+_(TCP|UDP|SCTP)(_(ADDR|PORT|PROTO))?)
    """,
    re.VERBOSE,
)
_SERVICE_ADDRESS: Final = re.compile(r"(tcp|udp|sctp)://\S+:\d+")

_RESTORE_FIRST: Final = (
    "the server does not restore a backup by itself, and could start without your data. Remove the "
    "variable, and use `kvstore snapshot restore` (see docs/how-to/backup-and-restore.md)"
)
_UNSAFE_TO_IGNORE: Final[Mapping[str, str]] = {
    # Bitnami's image of etcd implements these in its entry point.
    "CONF_FILE": "the file would not be read. Set ETCD_CONFIG_FILE instead",
    "VOLUME_DIR": "the data would not be stored there. Set ETCD_DATA_DIR instead",
    # In etcd 3.3, these required client certificates.
    "CA_FILE": "set ETCD_TRUSTED_CA_FILE and ETCD_CLIENT_CERT_AUTH=true instead",
    "PEER_CA_FILE": "set ETCD_PEER_TRUSTED_CA_FILE and ETCD_PEER_CLIENT_CERT_AUTH=true instead",
}
"""The reason to stop and the remedy, by the name of a variable without its prefix."""
_RESTORE_SWITCHES: Final = ("START_FROM_SNAPSHOT", "DISASTER_RECOVERY")
_OFF: Final = ("no", "false", "0")


def unknown_variables(environ: Mapping[str, str]) -> list[str]:
    """Returns the variables that have a prefix of the server and that no program is known to read.

    As in etcd, an empty variable counts as unset.
    """
    return [
        name
        for name, value in sorted(environ.items())
        if name.startswith((ETCD_PREFIX, OWN_PREFIX))
        and value
        and name not in FLAGS_BY_VARIABLE
        and name not in ROOT_PASSWORD_VARIABLES
        and not _FOR_OTHER_PROGRAMS.fullmatch(name)
        and not (name.endswith("_PORT") and _SERVICE_ADDRESS.fullmatch(value))
    ]


def warning_about(variable: str) -> str:
    """Returns the warning for an unknown variable."""
    similar = get_close_matches(variable, FLAGS_BY_VARIABLE, n=1, cutoff=0.85)
    remedy = f"did you mean {similar[0]}?" if similar else "see `kvstore serve --help`"
    return f"{variable} is not a server setting and has no effect; {remedy}"


def root_passwords(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables that hold root's initial password, in descending precedence."""
    return {name: environ[name] for name in ROOT_PASSWORD_VARIABLES if environ.get(name)}


def reason_not_to_start(environ: Mapping[str, str], *, has_root_password: bool = False) -> str:
    """Returns an error message if a variable must not be ignored, or else ""."""
    for variable in unknown_variables(environ):
        if reason := _why_unsafe(variable, environ[variable]):
            return f"{variable} is not supported: {reason}"
    if environ.get("ALLOW_NONE_AUTHENTICATION", "").lower() in _OFF and not has_root_password:
        return (
            "turning off ALLOW_NONE_AUTHENTICATION is not supported without a root password: the "
            "server would accept clients without a login. Set ETCD_ROOT_PASSWORD for `kvstore "
            "serve`, or remove the variable"
        )
    return ""


def _why_unsafe(variable: str, value: str) -> str:
    name = variable.partition("_")[2]
    if name in _UNSAFE_TO_IGNORE:
        return _UNSAFE_TO_IGNORE[name]
    if name in _RESTORE_SWITCHES and value.lower() not in _OFF:
        return _RESTORE_FIRST
    # Bitnami's image also reads a setting from the file in NAME_FILE, and from ETCD_CFG_NAME.
    if (setting := variable.removesuffix("_FILE")) in FLAGS_BY_VARIABLE:
        return f"the file would not be read. Put the value in {setting} instead"
    if variable.startswith("ETCD_CFG_"):
        return "the setting would be lost. Use the variable without CFG_, or a configuration file"
    return ""
