"""The `gateway` command group and helpers shared by its commands."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import click

from kvstore.cli.options import ClientGroup


@click.group(
    cls=ClientGroup,
    examples=(
        "kvstore gateway run --listen 0.0.0.0:8080",
        "kvstore gateway plan set gold --per-minute 1000",
        "kvstore gateway key create alice --plan gold",
    ),
)
def gateway() -> None:
    """Run the API gateway and manage its API keys and usage plans."""


def unacknowledged_warning(members: Iterable[int]) -> Iterator[str]:
    """Yields a warning if some members have not acknowledged a change."""
    if member_ids := ", ".join(f"{each:x}" for each in members):
        yield (
            f"not acknowledged by {member_ids}: the change takes effect there once the member "
            "catches up"
        )
