"""The table of subcommands, with each one's module and summary.

Modules are imported on first use, so `kvstore get` does not load the server and `kvstore serve`
does not load the client.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType
from typing import NamedTuple

__all__ = ("COMMANDS", "SERVER", "Entry")


class Entry(NamedTuple):
    """A subcommand's location and summary."""

    module: str
    attribute: str
    """Name of the click command in `module`."""
    help: str
    section: str


SERVER = "Server"
_SERVICES = "Services"
_KEYS = "Keys"
_LEASES = "Leases, locks and elections"
_USERS = "Users"
_CLUSTER = "Cluster"
_TOOLS = "Tools"
_COMMANDS = "kvstore.cli.commands."

COMMANDS: Mapping[str, Entry] = MappingProxyType(
    {
        "serve": Entry("kvstore.cli.serve", "serve", "Run a cluster member.", SERVER),
        "local": Entry("kvstore.cli.local", "local", "Run a local development cluster.", SERVER),
        "service": Entry(
            _COMMANDS + "service",
            "service",
            "Register, discover, watch and drain service instances.",
            _SERVICES,
        ),
        "mesh": Entry(
            _COMMANDS + "mesh",
            "mesh",
            "Manage the service mesh: routing, retries and authorization.",
            _SERVICES,
        ),
        "gateway": Entry(
            _COMMANDS + "gateway",
            "gateway",
            "Run the API gateway; manage API keys and usage plans.",
            _SERVICES,
        ),
        "put": Entry(_COMMANDS + "keys", "put", "Write a key.", _KEYS),
        "get": Entry(_COMMANDS + "keys", "get", "Read a key or a range of keys.", _KEYS),
        "del": Entry(_COMMANDS + "keys", "delete", "Delete a key or a range of keys.", _KEYS),
        "watch": Entry(
            _COMMANDS + "watch", "watch", "Watch a key or a range of keys for changes.", _KEYS
        ),
        "compaction": Entry(
            _COMMANDS + "keys",
            "compaction",
            "Discard the key-value history before a revision.",
            _KEYS,
        ),
        "txn": Entry(_COMMANDS + "txn", "txn", "Run several operations in one transaction.", _KEYS),
        "secret": Entry(_COMMANDS + "secret", "secret", "Store values encrypted at rest.", _KEYS),
        "lease": Entry(_COMMANDS + "lease", "lease", "Grant, renew and revoke leases.", _LEASES),
        "lock": Entry(
            _COMMANDS + "sync",
            "lock",
            "Acquire a distributed lock, optionally to run a command.",
            _LEASES,
        ),
        "elect": Entry(
            _COMMANDS + "sync", "elect", "Campaign in or observe a leader election.", _LEASES
        ),
        "agent": Entry(
            _COMMANDS + "agent", "agent", "Register applications without code changes.", _SERVICES
        ),
        "user": Entry(_COMMANDS + "user", "user", "Manage users and access tokens.", _USERS),
        "role": Entry(_COMMANDS + "role", "role", "Manage roles and their permissions.", _USERS),
        "auth": Entry(
            _COMMANDS + "auth",
            "auth",
            "Enable, disable or show the status of authentication.",
            _USERS,
        ),
        "member": Entry(_COMMANDS + "member", "member", "Manage cluster membership.", _CLUSTER),
        "endpoint": Entry(
            _COMMANDS + "endpoint",
            "endpoint",
            "Query the health, status or hash of members.",
            _CLUSTER,
        ),
        "alarm": Entry(_COMMANDS + "endpoint", "alarm", "List and disarm alarms.", _CLUSTER),
        "defrag": Entry(
            _COMMANDS + "endpoint",
            "defrag",
            "Defragment the database to reclaim disk space.",
            _CLUSTER,
        ),
        "move-leader": Entry(
            _COMMANDS + "endpoint",
            "move_leader",
            "Transfer leadership to another member.",
            _CLUSTER,
        ),
        "snapshot": Entry(
            _COMMANDS + "snapshot", "snapshot", "Save, inspect and restore backups.", _CLUSTER
        ),
        "cert": Entry(
            _COMMANDS + "cert", "cert", "Create, revoke and inspect TLS certificates.", _CLUSTER
        ),
        "check": Entry(
            "kvstore.cli.check",
            "check",
            "Verify a stopped member's data, or benchmark a cluster.",
            _TOOLS,
        ),
        "make-mirror": Entry(
            _COMMANDS + "mirror", "make_mirror", "Mirror keys to another cluster.", _TOOLS
        ),
        "version": Entry(
            _COMMANDS + "about",
            "version",
            "Print the kvstore version and the etcd API version.",
            _TOOLS,
        ),
        "completion": Entry(
            _COMMANDS + "about", "completion", "Print a shell completion script.", _TOOLS
        ),
    }
)
"""Subcommands by name, in the order that --help lists them."""
