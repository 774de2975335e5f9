"""The `service namespace`, `service self-preservation` and `service settings` commands."""

from __future__ import annotations

import click

from kvstore.cli.commands.service.group import service
from kvstore.cli.context import Session
from kvstore.cli.exits import CliError, bad_args
from kvstore.cli.options import DURATION, ClientGroup
from kvstore.cli.printers import emit
from kvstore.cli.service_output import json_output, views
from kvstore.cli.service_output.arguments import namespace_option, service_argument
from kvstore.cli.service_output.present import call_registry, print_result, show_json
from kvstore.cli.service_output.times import whole_seconds
from kvstore.client.registry import operations
from kvstore.client.registry.values import SelfPreservationState, ServiceName, Settings


@service.group(
    cls=ClientGroup,
    examples=("kvstore service namespace list", "kvstore service namespace create shop"),
)
def namespace() -> None:
    """Manage namespaces, which scope service names. `default` always exists."""


@namespace.command("list", examples=("kvstore service namespace list",))
@click.pass_obj
def _list(session: Session, /) -> None:
    """List the namespaces that you may read."""
    result = call_registry(session, operations.list_namespaces())
    print_result(
        session, list(result), views.TableView(("namespace",), [[each] for each in result])
    )


@namespace.command("create", examples=("kvstore service namespace create shop",))
@click.argument("name")
@click.pass_obj
def _create(session: Session, /, name: str) -> None:
    """Create a namespace if it does not exist."""
    created = call_registry(session, operations.create_namespace(name))
    message = f"namespace {name} {'created' if created else 'already exists'}"
    print_result(session, {"namespace": name, "created": created}, message)


@namespace.command("delete", examples=("kvstore service namespace delete shop",))
@click.argument("name")
@click.pass_obj
def _delete(session: Session, /, name: str) -> None:
    """Delete a namespace. It must not contain any services."""
    existed = call_registry(session, operations.delete_namespace(name))
    if session.output_format == "json":
        show_json({"namespace": name, "existed": existed})
    if not existed:
        raise CliError(f"namespace {name} not found")
    if session.output_format != "json":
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

    When many instances miss their heartbeats at the same time, self-preservation assumes a network
    failure and holds them for a few minutes: they are not removed, and keep their status while the
    others cannot replace them. Use `confirm` if they really are gone, or `lift` to resume normal
    expiry.

    It covers instances registered through Eureka, and all instances of a service that has enabled
    it with `kvstore service settings set`.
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
    held: list[tuple[ServiceName, SelfPreservationState]] = [
        (each.name, each.guard)
        for each in call_registry(
            session, operations.list_services(namespace=namespace or "", prefix=service or "")
        )
        if each.guard is not None and service in (None, each.name.service)
    ]
    remarks = [] if held else ["no service is in self-preservation"]
    print_result(
        session,
        [json_output.self_preservation(*each) for each in held],
        views.self_preservation_table(held),
        *remarks,
    )


@self_preservation.command(
    "confirm", examples=("kvstore service self-preservation confirm payment",)
)
@namespace_option()
@service_argument()
@click.pass_obj
def _confirm(session: Session, /, service: str, namespace: str) -> None:
    """Confirm that the held instances are gone: mark them DOWN and remove them now."""
    _end_self_preservation(session, ServiceName(namespace, service), confirm=True)


@self_preservation.command("lift", examples=("kvstore service self-preservation lift payment",))
@namespace_option()
@service_argument()
@click.pass_obj
def _lift(session: Session, /, service: str, namespace: str) -> None:
    """Resume normal expiry: mark the held instances DOWN and restart their grace period."""
    _end_self_preservation(session, ServiceName(namespace, service), confirm=False)


def _end_self_preservation(session: Session, name: ServiceName, *, confirm: bool) -> None:
    operation = operations.end_guard(name.service, confirm=confirm, namespace=name.namespace)
    held = call_registry(session, operation)
    outcome = "removed" if confirm else "marked DOWN; they will be removed after their grace period"
    message = f"{held} instances of {name.service} {outcome}"
    if not held:
        message = f"{name.service} is not in self-preservation"
    print_result(session, {**name._asdict(), "held": held}, message)


@service.group(
    cls=ClientGroup,
    examples=(
        "kvstore service settings get payment",
        "kvstore service settings set payment --self-preservation on --hold 5m",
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
    result = call_registry(session, operations.get_settings(service, namespace=namespace))
    _print_settings(session, result.settings, stored=result.stored)


@settings.command(
    "set",
    examples=(
        "kvstore service settings set payment --self-preservation on",
        "kvstore service settings set payment --percent 50 --min-instances 5",
        "kvstore service settings set payment --reset    # restore the defaults",
    ),
)
@namespace_option()
@click.option(
    "--self-preservation",
    "enabled",
    type=click.Choice(("on", "off")),
    help="Enable or disable self-preservation for all instances. By default, it covers only those "
    "registered through Eureka.",
)
@click.option(
    "--percent",
    type=int,
    help="Activate when more than this percentage of instances miss their heartbeats.",
)
@click.option(
    "--min-instances",
    type=int,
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
    values = (enabled, percent, min_instances, window, hold)
    if values == (None,) * 5 and not reset:
        raise bad_args("nothing to change; specify a setting or --reset (see --help)")
    for name, number in (("percent", percent), ("min-instances", min_instances)):
        if number is not None and not 0 <= number < 2**32:
            raise bad_args(f"--{name} is out of range: {number}")
    before = Settings()
    if not reset:
        current = session.client.registry.get_settings(service, namespace=namespace)
        before = current.settings if current.stored else before
    changed = Settings(
        guard_enabled=before.guard_enabled if enabled is None else enabled == "on",
        guard_percent=before.guard_percent if percent is None else percent,
        guard_at_least=before.guard_at_least if min_instances is None else min_instances,
        guard_window_s=(
            before.guard_window_s if window is None else whole_seconds("window", window, minimum=1)
        ),
        guard_hold_s=before.guard_hold_s if hold is None else whole_seconds("hold", hold),
    )
    call_registry(session, operations.set_settings(service, changed, namespace=namespace))
    _print_settings(session, changed, stored=True)


def _print_settings(session: Session, service_settings: Settings, *, stored: bool) -> None:
    remarks = []
    if service_settings.guard_enabled is None and stored and service_settings != Settings():
        remarks.append(
            "these settings apply only to instances registered through Eureka; to apply them to "
            "all instances, set --self-preservation on"
        )
    print_result(
        session,
        json_output.settings(service_settings, stored=stored),
        views.settings(service_settings, stored=stored),
        *remarks,
    )
