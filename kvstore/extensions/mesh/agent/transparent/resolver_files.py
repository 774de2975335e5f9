"""Generates an application's resolv.conf and nsswitch.conf. Performs no I/O."""

from __future__ import annotations

import re
from typing import Final

from kvstore.extensions.mesh.agent.transparent.limits import NAME_SERVER
from kvstore.extensions.mesh.names import DOMAIN
from kvstore.model.checks.addresses import is_ip

_LOCAL_SOURCES: Final = ("files", "myhostname")
"""NSS sources that resolve names locally."""
_SEARCHED_MAX: Final = 6
"""Older resolvers read at most this many search domains."""


def _values(text: str, word: str) -> list[str]:
    """Returns the arguments of the last line that starts with `word`, such as `search a b`."""
    lines = [each.split() for each in text.splitlines()]
    matches = [line[1:] for line in lines if line and line[0] == word]
    return matches[-1] if matches else []


def name_servers(text: str) -> list[str]:
    """Returns the addresses of the name servers in a resolv.conf."""
    lines = (each.split() for each in text.splitlines())
    return [
        line[1]
        for line in lines
        if len(line) > 1 and line[0] == "nameserver" and is_ip(line[1].partition("%")[0])
    ]


def resolv_conf(text: str, namespace: str) -> str:
    """Returns the application's resolv.conf, which searches its namespace before the host's
    domains."""
    domains = _values(text, "search") or _values(text, "domain")[:1]
    own = f"{namespace}.svc.{DOMAIN}"
    searched = list(dict.fromkeys((own, *(each for each in domains if each != "."))))
    options = " ".join(dict.fromkeys(_values(text, "options")))
    lines = [f"nameserver {NAME_SERVER}", f"search {' '.join(searched[:_SEARCHED_MAX])}"]
    return "\n".join((*lines, *([f"options {options}"] if options else ()), ""))


def switch_conf(text: str) -> str:
    """Returns the application's nsswitch.conf, without the sources that would bypass its
    resolv.conf."""

    def hosts(match: re.Match[str]) -> str:
        sources = [each for each in match[2].split() if each in _LOCAL_SOURCES]
        return f"{match[1]}{' '.join(dict.fromkeys(('files', *sources)))} dns"

    return re.sub(r"(?m)^(\s*hosts:\s*)(.*)$", hosts, text)
