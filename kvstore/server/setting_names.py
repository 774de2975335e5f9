"""The names of settings in the configuration file, and the remedy for an unknown name.

etcd ignores the keys that it does not know, so published files contain many that are misplaced,
misspelled or obsolete.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from difflib import get_close_matches

from kvstore.server.flags import FLAGS_BY_NAME

SECTIONS: Mapping[str, Mapping[str, str]] = {
    "client-transport-security": {
        "cert-file": "cert-file",
        "key-file": "key-file",
        "client-cert-file": "client-cert-file",
        "client-key-file": "client-key-file",
        "client-cert-auth": "client-cert-auth",
        "trusted-ca-file": "trusted-ca-file",
        "auto-tls": "auto-tls",
        "crl-file": "client-crl-file",
        "allowed-cn": "client-cert-allowed-cn",
        "allowed-cns": "client-cert-allowed-cn",
        "allowed-hostname": "client-cert-allowed-hostname",
        "allowed-hostnames": "client-cert-allowed-hostname",
    },
    "peer-transport-security": {
        "cert-file": "peer-cert-file",
        "key-file": "peer-key-file",
        "client-cert-file": "peer-client-cert-file",
        "client-key-file": "peer-client-key-file",
        "client-cert-auth": "peer-client-cert-auth",
        "trusted-ca-file": "peer-trusted-ca-file",
        "auto-tls": "peer-auto-tls",
        "crl-file": "peer-crl-file",
        "allowed-cn": "peer-cert-allowed-cn",
        "allowed-cns": "peer-cert-allowed-cn",
        "allowed-hostname": "peer-cert-allowed-hostname",
        "allowed-hostnames": "peer-cert-allowed-hostname",
        "skip-client-san-verification": "peer-skip-client-san-verification",
    },
    "socket-options": {
        "reuse-port": "socket-reuse-port",
        "reuse-address": "socket-reuse-address",
    },
    "discovery-config": {"token": "discovery-token"},
}
"""The sections of etcd's configuration file, each mapping its keys to flag names."""

COMMAND_LINE_ONLY = ("config-file", "version")

_TOP_LEVEL = tuple(name for name in (*FLAGS_BY_NAME, *SECTIONS) if name not in COMMAND_LINE_ONLY)
_OTHER_NAMES: Mapping[str, str] = {
    # Earlier versions of etcd
    "ca-file": "trusted-ca-file",
    "peer-ca-file": "peer-trusted-ca-file",
    "addr": "advertise-client-urls",
    "bind-addr": "listen-client-urls",
    "peer-addr": "initial-advertise-peer-urls",
    "peer-bind-addr": "listen-peer-urls",
    "peers": "initial-cluster",
    "log-output": "log-outputs",
    "log-package-levels": "log-level",
    # etcdctl
    "cacert": "trusted-ca-file",
    "cert": "cert-file",
    "key": "key-file",
    # What the names of other settings suggest
    "advertise-peer-urls": "initial-advertise-peer-urls",
    "initial-advertise-client-urls": "advertise-client-urls",
    "peer-cert-auth": "peer-client-cert-auth",
}
"""Names whose nearest spelling would be the wrong setting, each with the right one."""

_SIMILARITY_CUTOFF = 0.8
"""Lower values suggest unrelated settings, such as key-file for ca-file."""
_SEE_HELP = "see `kvstore serve --help`"


def flag_hint(name: str) -> str:
    """Returns the remedy for an unknown flag."""
    flag = _OTHER_NAMES.get(_normalize(name)) or _closest(_normalize(name), FLAGS_BY_NAME)
    return f"did you mean --{flag}?" if flag else _SEE_HELP


def key_hint(key: str, section: str, siblings: Collection[str], children: Iterable[str]) -> str:
    """Returns the remedy for an unknown key in a section, or at the top level if `section` is "".

    `siblings` are the keys beside it, and `children` those of its own mapping.
    """
    parent, _, child = key.partition(".")
    if parent in SECTIONS and child:
        return f"indent it as {child} below the line `{parent}:`"
    local = SECTIONS.get(section, _TOP_LEVEL)
    known = (
        *local,
        *_TOP_LEVEL,
        *_OTHER_NAMES,
        *(key for keys in SECTIONS.values() for key in keys),
    )
    name = key if key in known else _closest(_normalize(key), known)
    is_group = any(_normalize(each) in known for each in children)
    if is_group and name not in SECTIONS:
        return "remove this line, and move the settings below it to the top level"
    if not name:
        valid = f"this section has {', '.join(local)}" if section else _SEE_HELP
        return f"remove it, or correct its name ({valid})"
    name = _OTHER_NAMES.get(name, name)
    if section:
        # The section's own name for a flag, such as cert-file for peer-cert-file.
        name = next((own for own, flag in SECTIONS[section].items() if flag == name), name)
    if name in local:
        return f"remove it, because {name} is set" if name in siblings else f"did you mean {name}?"
    renamed = "" if name == key else f" as {name}"
    if name in _TOP_LEVEL:
        return f"move it to the top level{renamed}, without indentation"
    sections = " or ".join(each for each, keys in SECTIONS.items() if name in keys)
    return f"move it into the section {sections}{renamed}"


def _normalize(name: str) -> str:
    """Converts the spellings of variables, flags and other products' files to that of a key."""
    name = re.sub(r"(?<=[a-z])(?=[A-Z])|[_. ]", "-", name).lower().lstrip("-")
    return re.sub(r"^(etcd|kvstore|experimental)-", "", name)


def _closest(name: str, candidates: Iterable[str]) -> str:
    """Returns the candidate that is spelled like `name`, or ""."""
    candidates = list(candidates)
    similar = get_close_matches(name, candidates, n=1, cutoff=_SIMILARITY_CUTOFF)
    transposed = (each for each in candidates if sorted(each) == sorted(name))
    return similar[0] if similar else next(transposed, "")
