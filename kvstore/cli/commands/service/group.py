"""The `service` command group."""

from __future__ import annotations

import click

from kvstore.cli.options import ClientGroup

_MODULES = ("query", "change", "admin", "register", "watch", "top", "on_change", "importing")
"""The submodules that register commands when imported, with the quickest to import first."""


@click.group(
    cls=ClientGroup,
    modules=[f"{__package__}.{name}" for name in _MODULES],
    examples=(
        "kvstore service register payment --port 8080 --heartbeat",
        "kvstore service get payment",
        "kvstore service watch payment -w json",
        "kvstore service top",
    ),
)
def service() -> None:
    """Register, discover and monitor service instances.

    An instance registers with a TTL and sends heartbeats. If they stop, it is marked DOWN, and is
    removed after a grace period. Watchers are notified of every change immediately.
    """
