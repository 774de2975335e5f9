"""The `service` command group."""

from __future__ import annotations

from importlib import import_module

import click

from kvstore.cli.grpc_log import importing_grpc
from kvstore.cli.options import ClientGroup

_MODULES = ("query", "change", "admin", "register", "watch", "top", "on_change", "importing")
"""The submodules that register commands when imported, with the quickest to import first."""


class _LazyGroup(ClientGroup):
    """Imports submodules only until it has the requested command."""

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        self._load(until=cmd_name)
        return super().get_command(ctx, cmd_name)

    def list_commands(self, ctx: click.Context) -> list[str]:
        self._load()
        return super().list_commands(ctx)

    def _load(self, until: str = "") -> None:
        with importing_grpc():
            for module in _MODULES:
                if until not in self.commands:
                    import_module(f"{__package__}.{module}")


@click.group(
    cls=_LazyGroup,
    aliases={"guard": "self-preservation"},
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
