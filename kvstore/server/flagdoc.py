"""Describes the flags for people: makes docs/reference/flags.md and `kvstore serve --help` from
the table.

`python -m kvstore.server.flagdoc docs/reference/flags.md` rewrites the document; a test compares
the two.
"""

from __future__ import annotations

import sys
import textwrap
from pathlib import Path

from kvstore.server.exits import EXIT_MEANINGS
from kvstore.server.feature_gates import GATES
from kvstore.server.flag import Flag, Kind
from kvstore.server.flags import GROUPS

__all__ = ("help_text", "main", "markdown")

_INTRODUCTION = """\
# Flags of `kvstore serve`

Names and defaults are those of etcd 3.6, so an etcd command line or unit file works unchanged.
This page is generated (`python -m kvstore.server.flagdoc docs/reference/flags.md`).

The last column of the tables says what the server does with a flag:

* **implemented**: what etcd's manual says.
* **no effect**: what it tunes does not exist here. A value other than the default is logged once.
* **refused**: a value other than the default ends the start with exit code 2. So nothing that you
  ask for is left out silently, least of all security.

## How settings are given

* **Flags**: `--name=infra0`, `--name infra0`, or with one dash. A boolean flag takes its value
  after `=` only: `--pre-vote` means `--pre-vote=true`, and the opposite is `--pre-vote=false`.
* **Environment variables**: `KVSTORE_` and the flag's name, as in `KVSTORE_DATA_DIR`, or etcd's
  `ETCD_DATA_DIR`. A flag overrides its variables, and `KVSTORE_` overrides `ETCD_`. Only
  `KVSTORE_FAULTS` has no flag: it makes the server [fail on
  purpose](../internals/reliability.md#fault-points),
  for tests.
* **A YAML file**, named by `--config-file` or `KVSTORE_CONFIG_FILE`. Its keys are etcd's: the
  flags' names, and the sections `client-transport-security`, `peer-transport-security` and
  `socket-options`. The file overrides flags and variables. Those for settings that are not in the
  file still count; etcd ignores them all. Unknown and repeated keys are errors. An empty value
  means the default. Texts need no quotes: `1.10`, `007` and `on` stay as they are.
  Keys of etcd 3.4 to 3.7 that have no counterpart here, such as `enable-v2`, log a warning.

Durations are written as in Go: `100ms`, `5s`, `1h30m`. In the file, a number without a unit is
nanoseconds, as in etcd.

URLs are separated by commas. `localhost` means both 127.0.0.1 and ::1, if the machine has both.
`unix:///run/kv.sock` is a socket file, for clients and members on the same machine. `https://` and
`unixs://` are with [TLS](../how-to/tls.md).

HTTP/1 has its own ports: each client port + 2 (2381 for 2379), or those of
`--listen-client-http-urls`. Without that flag the client ports answer HTTP/1 too, as in etcd, and a
port + 2 that is needed for something else is left to that; the log says so.
"""


def _default(flag: Flag) -> str:
    return f"`{flag.default}`" if flag.default else ""


def _effect(flag: Flag) -> str:
    match flag.kind:
        case Kind.IMPLEMENTED:
            return "implemented" + ("; ours, not etcd's" if flag.ours else "")
        case Kind.HARMLESS:
            return f"no effect: {flag.reason}" + ("; ours, not etcd's" if flag.ours else "")
        case Kind.REFUSED:
            return f"refused: {flag.reason}"


def _row(*cells: str) -> str:
    return "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |"


def markdown() -> str:
    """The whole text of docs/reference/flags.md."""
    lines = [_INTRODUCTION]
    for title, flags in GROUPS.items():
        lines += [f"## {title}", "", _row("flag", "default", "meaning", "here")]
        lines.append(_row(*["---"] * 4))
        for flag in flags:
            names = ", ".join(f"`--{name}`" for name in (flag.name, *flag.aliases))
            lines.append(_row(names, _default(flag), flag.help, _effect(flag)))
        lines.append("")
    lines += ["## Feature gates", "", _row("gate", "default", "here"), _row(*["---"] * 3)]
    for gate in GATES.values():
        effect = {
            Kind.IMPLEMENTED: "implemented: ",
            Kind.HARMLESS: "no effect: ",
            Kind.REFUSED: "refused: ",
        }[gate.kind]
        lines.append(_row(f"`{gate.name}`", str(gate.default).lower(), effect + gate.reason))
    lines += ["", "## Exit codes", "", _row("code", "meaning"), _row("---", "---")]
    lines += [_row(str(code.value), meaning) for code, meaning in EXIT_MEANINGS.items()]
    lines += [
        _row("128 + signal", "a second SIGTERM or SIGINT while stopping: ended at once"),
        "",
        "Before it ends the server says why, in one sentence of its log.",
        "",
    ]
    return "\n".join(lines)


def help_text(width: int = 100) -> str:
    """The text that `kvstore serve --help` prints."""
    lines = [
        "Usage: kvstore serve [FLAGS]",
        "",
        "  Runs one member of a cluster. Flags and defaults are etcd's.",
        "",
    ]
    for title, flags in GROUPS.items():
        shown = [flag for flag in flags if flag.kind is Kind.IMPLEMENTED or flag.ours]
        if not shown:
            continue
        lines.append(f"{title}:")
        for flag in shown:
            default = f" '{flag.default}'" if flag.default else ""
            lines.append(f"  --{flag.name}{default}")
            text = f"{flag.help} No effect: {flag.reason}." if flag.reason else flag.help
            lines += textwrap.wrap(text, width, initial_indent=" " * 6, subsequent_indent=" " * 6)
        lines.append("")
    lines.append(
        "docs/reference/flags.md has all flags of etcd, with those refused or without effect here,"
    )
    lines.append("the environment variables, the configuration file and the exit codes.")
    return "\n".join(lines)


def main() -> None:
    """Rewrites the document that the only argument names."""
    Path(sys.argv[1]).write_text(markdown(), encoding="utf-8")


if __name__ == "__main__":
    main()
