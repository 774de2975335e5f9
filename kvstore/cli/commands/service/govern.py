"""The `service namespace`, `service self-preservation` and `service settings` commands."""

from __future__ import annotations

import click

from kvstore.cli.commands.service.group import service
from kvstore.cli.context import Session
from kvstore.cli.exits import CliError, bad_args
from kvstore.cli.options import DURATION, ClientGroup, RenamedOption
from kvstore.cli.printers import emit
from kvstore.cli.services import shapes, views
from kvstore.cli.services.arguments import namespace_option, service_argument
from kvstore.cli.services.present import ask, show_json, tell
from kvstore.cli.services.times import whole_seconds
from kvstore.client.registry import operations
from kvstore.client.registry.values import Guard, ServiceName, Settings

__all__ = ("namespace", "self_preservation", "settings")


@service.group(
    cls=ClientGroup,
    examples=("kvstore service namespace list", "kvstore service namespace create shop"),
)
def namespace() -> None:
    """Manage namespaces, which scope service names. `default` always exists."""


@namespace.command("list", examples=("kvstore service namespace list",))
@click.pass_obj
def _list(session: Session, /) -> None:
    """List all namespaces."""
    result = ask(session, operations.list_namespaces())
    tell(session, list(result), views.View(("namespace",), [[each] for each in result]))


@namespace.command("create", examples=("kvstore service namespace create shop",))
@click.argument("name")
@click.pass_obj
def _create(session: Session, /, name: str) -> None:
    """Create a namespace if it does not exist."""
    created = ask(session, operations.create_namespace(name))
    said = f"namespace {name} {'created' if created else 'already exists'}"
    tell(session, {"namespace": name, "created": created}, said)


@namespace.command("delete", examples=("kvstore service namespace delete shop",))
@click.argument("name")
@click.pass_obj
def _delete(session: Session, /, name: str) -> None:
    """Delete a namespace. It must not contain any services."""
    existed = ask(session, operations.delete_namespace(name))
    if session.form == "json":
        show_json({"namespace": name, "existed": existed})
    if not existed:
        raise CliError(f"namespace {name} not found")
    if session.form != "json":
        emit((f"namespace {name} deleted",))


@service.group(
    "self-preservation",
    cls=ClientGroup,
    short_help="Show or end self-preservation, which suspends mass expiry.",
    examples=(
        "kvstore service self-preservation show",
        "kvstore service self-preservation confirm payment",
        "kvstore service self-preservation lift payment",
    ),
)
def self_preservation() -> None:
    """Show or end self-preservation, which suspends mass expiry.

    When many instances miss their heartbeats at the same time, a network failure is the likely
    cause. The registry then holds them for a few minutes: they keep their status, are marked stale,
    and are not removed. Use `confirm` if they really are gone, or `lift` to resume normal expiry.
    """


@self_preservation.command(
    "show",
    examples=(
        "kvstore service self-preservation show",
        "kvstore service self-preservation show -w json",
    ),
)
@namespace_option(None, "Show only this namespace.")
@service_argument(required=False)
@click.pass_obj
def _show(session: Session, /, service: str | None, namespace: str | None) -> None:
    """List the services that are in self-preservation."""
    held: list[tuple[ServiceName, Guard]] = [
        (each.name, each.guard)
        for each in ask(
            session, operations.list_services(namespace=namespace or "", prefix=service or "")
        )
        if each.guard is not None and service in (None, each.name.service)
    ]
    remarks = [] if held else ["no service is in self-preservation"]
    tell(session, [shapes.guard(*each) for each in held], views.guards(held), *remarks)


@self_preservation.command(
    "confirm", examples=("kvstore service self-preservation confirm payment",)
)
@namespace_option()
@service_argument()
@click.pass_obj
def _confirm(session: Session, /, service: str, namespace: str) -> None:
    """Confirm that the held instances are gone: mark them DOWN and remove them now."""
    _end(session, ServiceName(namespace, service), confirm=True)


@self_preservation.command("lift", examples=("kvstore service self-preservation lift payment",))
@namespace_option()
@service_argument()
@click.pass_obj
def _lift(session: Session, /, service: str, namespace: str) -> None:
    """Resume normal expiry: mark the held instances DOWN and restart their grace period."""
    _end(session, ServiceName(namespace, service), confirm=False)


def _end(session: Session, name: ServiceName, *, confirm: bool) -> None:
    operation = operations.end_guard(name.service, confirm=confirm, namespace=name.namespace)
    held = ask(session, operation)
    rest = "removed" if confirm else "marked DOWN; they will be removed after their grace period"
    said = f"{held} instances of {name.service} {rest}"
    if not held:
        said = f"{name.service} is not in self-preservation"
    tell(session, {**name._asdict(), "held": held}, said)


@service.group(
    cls=ClientGroup,
    examples=(
        "kvstore service settings get payment",
        "kvstore service settings set payment --percent 50 --hold 5m",
    ),
)
def settings() -> None:
    """Show or change a service's self-preservation settings."""


@settings.command("get", examples=("kvstore service settings get payment",))
@namespace_option()
@service_argument()
@click.pass_obj
def _get(session: Session, /, service: str, namespace: str) -> None:
    """Show a service's settings."""
    result = ask(session, operations.get_settings(service, namespace=namespace))
    _tell(session, result.settings, stored=result.stored)


@settings.command(
    "set",
    examples=(
        "kvstore service settings set payment --percent 50 --min-instances 5",
        "kvstore service settings set payment --self-preservation off",
        "kvstore service settings set payment --reset    # restore the defaults",
    ),
)
@namespace_option()
@click.option(
    "--self-preservation",
    "enabled",
    type=click.Choice(("on", "off")),
    cls=RenamedOption,
    old_name="--guard",
    help="Enable or disable self-preservation.",
)
@click.option(
    "--percent",
    type=int,
    help="Activate when more than this percentage of instances miss their heartbeats.",
)
@click.option(
    "--min-instances",
    type=int,
    cls=RenamedOption,
    old_name="--at-least",
    help="Minimum number of instances that must miss their heartbeats.",
)
@click.option(
    "--window",
    type=DURATION,
    metavar="TIME",
    help="Time window in which missed heartbeats are counted together.",
)
@click.option("--hold", type=DURATION, metavar="TIME", help="Maximum time to hold instances.")
@click.option(
    "--reset", is_flag=True, help="Reset all unspecified settings to the server's defaults."
)
@service_argument()
@click.pass_obj
def _set(
    session: Session,
    /,
    service: str,
    namespace: str,
    enabled: str | None,
    percent: int | None,
    min_instances: int | None,
    window: float | None,
    hold: float | None,
    reset: bool,
) -> None:
    """Change a service's settings. Unspecified settings keep their values."""
    given = (enabled, percent, min_instances, window, hold)
    if given == (None,) * 5 and not reset:
        raise bad_args("nothing to change; specify a setting or --reset (see --help)")
    for name, number in (("percent", percent), ("min-instances", min_instances)):
        if number is not None and not 0 <= number < 2**32:
            raise bad_args(f"--{name} is out of range: {number}")
    before = Settings()
    if not reset:
        found = session.client.registry.get_settings(service, namespace=namespace)
        before = found.settings if found.stored else before
    changed = Settings(
        guard_enabled=before.guard_enabled if enabled is None else enabled == "on",
        guard_percent=before.guard_percent if percent is None else percent,
        guard_at_least=before.guard_at_least if min_instances is None else min_instances,
        guard_window_s=(
            before.guard_window_s if window is None else whole_seconds("window", window, least=1)
        ),
        guard_hold_s=before.guard_hold_s if hold is None else whole_seconds("hold", hold),
    )
    ask(session, operations.set_settings(service, changed, namespace=namespace))
    _tell(session, changed, stored=True)


def _tell(session: Session, found: Settings, *, stored: bool) -> None:
    tell(session, shapes.settings(found, stored=stored), views.settings(found, stored=stored))
