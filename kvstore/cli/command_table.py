"""The table of subcommands, with each one's module and summary.

Modules are imported on first use, so `kvstore get` does not load the server and `kvstore serve`
does not load the client.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType

from kvstore.base.extension import CommandEntry, installed

SERVER = "Server"
_SERVICES = "Services"
_KEYS = "Keys"
_LEASES = "Leases, locks and elections"
_USERS = "Users"
_CLUSTER = "Cluster"
_TOOLS = "Tools"
_COMMANDS = "kvstore.cli.commands."

COMMANDS: Mapping[str, CommandEntry] = MappingProxyType(
    {
        "serve": CommandEntry("kvstore.cli.serve", "serve", "Run a cluster member.", SERVER),
        "local": CommandEntry(
            "kvstore.cli.local", "local", "Run a local development cluster.", SERVER
        ),
        "service": CommandEntry(
            _COMMANDS + "service",
            "service",
            "Register, discover, watch and drain service instances.",
            _SERVICES,
        ),
        "put": CommandEntry(_COMMANDS + "keys", "put", "Write a key.", _KEYS),
        "get": CommandEntry(_COMMANDS + "keys", "get", "Read a key or a range of keys.", _KEYS),
        "history": CommandEntry(
            _COMMANDS + "history", "history", "List the versions of a key, newest first.", _KEYS
        ),
        "del": CommandEntry(
            _COMMANDS + "keys", "delete", "Delete a key or a range of keys.", _KEYS
        ),
        "watch": CommandEntry(
            _COMMANDS + "watch", "watch", "Watch a key or a range of keys for changes.", _KEYS
        ),
        "compaction": CommandEntry(
            _COMMANDS + "keys",
            "compaction",
            "Discard the key-value history before a revision.",
            _KEYS,
        ),
        "txn": CommandEntry(
            _COMMANDS + "txn", "txn", "Run several operations in one transaction.", _KEYS
        ),
        "secret": CommandEntry(
            _COMMANDS + "secret", "secret", "Store values encrypted at rest.", _KEYS
        ),
        "lease": CommandEntry(
            _COMMANDS + "lease", "lease", "Grant, renew and revoke leases.", _LEASES
        ),
        "lock": CommandEntry(
            _COMMANDS + "lock_elect",
            "lock",
            "Acquire a distributed lock, optionally to run a command.",
            _LEASES,
        ),
        "elect": CommandEntry(
            _COMMANDS + "lock_elect", "elect", "Campaign in or observe a leader election.", _LEASES
        ),
        "agent": CommandEntry(
            _COMMANDS + "agent.run",
            "agent",
            "Register applications without code changes.",
            _SERVICES,
        ),
        "user": CommandEntry(_COMMANDS + "user", "user", "Manage users and access tokens.", _USERS),
        "role": CommandEntry(
            _COMMANDS + "role", "role", "Manage roles and their permissions.", _USERS
        ),
        "auth": CommandEntry(
            _COMMANDS + "auth",
            "auth",
            "Enable, disable or show the status of authentication.",
            _USERS,
        ),
        "quota": CommandEntry(
            _COMMANDS + "quota", "quota", "Limit namespaces, prefixes, users and roles.", _USERS
        ),
        "usage": CommandEntry(
            _COMMANDS + "quota", "usage", "Show what each namespace and user uses.", _USERS
        ),
        "member": CommandEntry(
            _COMMANDS + "member", "member", "Manage cluster membership.", _CLUSTER
        ),
        "endpoint": CommandEntry(
            _COMMANDS + "endpoint",
            "endpoint",
            "Query the health, status or hash of members.",
            _CLUSTER,
        ),
        "alarm": CommandEntry(_COMMANDS + "endpoint", "alarm", "List and disarm alarms.", _CLUSTER),
        "defrag": CommandEntry(
            _COMMANDS + "endpoint",
            "defrag",
            "Defragment the database to reclaim disk space.",
            _CLUSTER,
        ),
        "move-leader": CommandEntry(
            _COMMANDS + "endpoint",
            "move_leader",
            "Transfer leadership to another member.",
            _CLUSTER,
        ),
        "snapshot": CommandEntry(
            _COMMANDS + "snapshot", "snapshot", "Save, inspect and restore backups.", _CLUSTER
        ),
        "cert": CommandEntry(
            _COMMANDS + "cert", "cert", "Create, revoke and inspect TLS certificates.", _CLUSTER
        ),
        "check": CommandEntry(
            "kvstore.cli.check",
            "check",
            "Verify a stopped member's data, or benchmark a cluster.",
            _TOOLS,
        ),
        "make-mirror": CommandEntry(
            _COMMANDS + "mirror", "make_mirror", "Mirror keys to another cluster.", _TOOLS
        ),
        "version": CommandEntry(
            _COMMANDS + "about",
            "version",
            "Print the kvstore version and the etcd API version.",
            _TOOLS,
        ),
        "completion": CommandEntry(
            _COMMANDS + "about", "completion", "Print a shell completion script.", _TOOLS
        ),
    }
)
"""The core's subcommands by name, in the order that --help lists them."""


def all_commands() -> dict[str, CommandEntry]:
    """Returns the subcommands of the core and of the extensions."""
    return {**COMMANDS, **{name: it for each in installed() for name, it in each.commands.items()}}


def find_command(name: str) -> CommandEntry | None:
    """Looks up a subcommand. One of the core's needs no extension's declaration."""
    return COMMANDS.get(name) or all_commands().get(name)
