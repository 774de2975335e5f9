"""The `service deregister`, `service drain` and `service status` commands."""

from __future__ import annotations

import click

from kvstore.cli.commands.service.group import service
from kvstore.cli.context import Session
from kvstore.cli.exits import CliError, bad_args, describe_error
from kvstore.cli.options import DURATION
from kvstore.cli.printers import emit
from kvstore.cli.service_output import hosts, json_output, views
from kvstore.cli.service_output.arguments import (
    instance_argument,
    namespace_of_service,
    namespace_option,
    service_argument,
)
from kvstore.cli.service_output.parse import parse_status
from kvstore.cli.service_output.present import (
    call_registry,
    check_format,
    now_ms,
    print_notes,
    print_result,
    show_json,
)
from kvstore.client.registry import operations
from kvstore.client.registry.results import DrainResult
from kvstore.client.registry.values import (
    Health,
    Instance,
    Selection,
    to_json,
)

_wait_option = click.option(
    "--wait",
    type=DURATION,
    metavar="TIME",
    help="Maximum time to wait for subscribers to acknowledge the change.",
)
_reason_option = click.option(
    "--reason", default="", help="Reason to send to watchers and record in the history."
)


@service.command(
    examples=(
        "kvstore service deregister payment payment-1",
        "kvstore service deregister payment payment-1 --wait 5s --reason 'host is replaced'",
    )
)
@namespace_option()
@_reason_option
@_wait_option
@service_argument()
@instance_argument()
@click.pass_obj
def deregister(
    session: Session,
    /,
    service: str,
    instance: str,
    namespace: str,
    reason: str,
    wait: float | None,
) -> None:
    """Remove an instance from the registry.

    An instance that is still sending heartbeats will register again. To keep traffic away from a
    running instance, use `drain`.
    """
    result = call_registry(
        session,
        operations.deregister(service, instance, namespace=namespace, reason=reason, wait=wait),
        wait_s=wait or 0.0,
    )
    if session.output_format == "json":
        show_json(json_output.deregistered(result))
    if not result.existed:
        raise CliError(
            f"instance {instance} of {service} not found in namespace {namespace}; list instances "
            f"with `kvstore service get {service}`"
        )
    if session.output_format != "json":
        emit((f"{service}/{instance} is deregistered",))
        print_notes(*views.acknowledged(result.acknowledged))


@service.command(
    examples=(
        "kvstore service drain payment payment-1 --wait 5s",
        "kvstore service drain payment payment-1 --undo",
        "kvstore service drain payment --all --reason 'moving to eu-2'",
        "kvstore service drain --host 10.0.1.9 --dry-run     # list the instances on a host",
        "kvstore service drain --host 10.0.1.9 --wait 30s    # wait for clients to acknowledge",
    )
)
@namespace_option(None, "Namespace.  [default: `default` with SERVICE, otherwise all]")
@_reason_option
@_wait_option
@click.option("--undo", is_flag=True, help="Stop draining and accept traffic again.")
@click.option("--all", "all_instances", is_flag=True, help="Drain all instances of the service.")
@click.option("--host", help="Drain all instances on the host with this name or IP address.")
@click.option(
    "--dry-run", is_flag=True, help="With --host: list the instances without draining them."
)
@service_argument(required=False)
@instance_argument(required=False)
@click.pass_obj
def drain(
    session: Session,
    /,
    service: str | None,
    instance: str | None,
    namespace: str | None,
    reason: str,
    wait: float | None,
    undo: bool,
    all_instances: bool,
    host: str | None,
    dry_run: bool,
) -> None:
    """Stop routing new requests to an instance until --undo, regardless of heartbeats."""
    if host is not None:
        if service or all_instances:
            raise bad_args(
                "--host covers all services and cannot be combined with SERVICE or --all"
            )
        _drain_host(session, host, namespace, reason, wait, undo=undo, dry_run=dry_run)
        return
    if dry_run:
        raise bad_args("--dry-run requires --host")
    if service is None:
        raise bad_args("nothing to drain; specify a service and instance, or --host")
    if all_instances == (instance is not None):
        raise bad_args(
            "no instance specified; pass an instance ID or --all"
            if instance is None
            else "--all cannot be combined with an instance ID"
        )
    operation = operations.drain(
        service,
        instance or "",
        namespace=namespace_of_service(namespace),
        reason=reason,
        wait=wait,
        undo=undo,
    )
    result = call_registry(session, operation, wait_s=wait or 0.0)
    _print_drain_result(session, result)


def _print_drain_result(
    session: Session, result: DrainResult, *, with_service: bool = False
) -> None:
    view = views.instances(result.instances, now_ms(), with_service=with_service)
    print_result(
        session, json_output.drained(result), view, *views.acknowledged(result.acknowledged)
    )


def _drain_host(
    session: Session,
    host: str,
    namespace: str | None,
    reason: str,
    wait: float | None,
    *,
    undo: bool,
    dry_run: bool,
) -> None:
    check_format(session)
    names = hosts.resolve_names(host)
    targets, is_filtered = hosts.instances_at(session.client, names, namespace)
    on_host, targets = targets, hosts.drain_targets(targets, undo=undo)
    if namespace:
        print_notes(f"searched only namespace {namespace}; use -n '*' for all")
    if is_filtered:
        print_notes("searched only the services that you may read")
    if not undo and len(targets) < len(on_host):
        print_notes(f"skipped {len(on_host) - len(targets)} already out of service")
    if not targets:
        state = "is drained" if undo else "else is registered" if on_host else "is registered"
        raise CliError(f"nothing {state} at {' or '.join(names)}")
    if dry_run:
        view = views.instances(targets, now_ms(), with_service=True)
        print_result(
            session, json_output.instances(targets), view, "nothing was changed (--dry-run)"
        )
        return
    results, failures = hosts.drain_all(
        session.client, targets, reason=reason, wait=wait, undo=undo
    )
    if results:
        _print_drain_result(session, hosts.merge_results(results), with_service=True)
    for each, error in failures:
        print_notes(f"cannot change {each.name}: {describe_error(error)}")
    if failures:
        raise CliError(f"{len(failures)} of {len(targets)} instances were not changed")


@service.command(
    examples=(
        "kvstore service status payment payment-1                  # show details",
        "kvstore service status payment payment-1 OUT_OF_SERVICE --reason 'bad disk'",
        "kvstore service status payment payment-1 --release        # clear the override",
    )
)
@namespace_option()
@_reason_option
@click.option("--release", is_flag=True, help="Clear the operator override.")
@click.option(
    "--reported",
    is_flag=True,
    help="Set the instance's self-reported status instead of an override.",
)
@service_argument()
@instance_argument()
@click.argument("new_status", metavar="[STATUS]", required=False)
@click.pass_obj
def status(
    session: Session,
    /,
    service: str,
    instance: str,
    new_status: str | None,
    namespace: str,
    reason: str,
    release: bool,
    reported: bool,
) -> None:
    """Show an instance's details, or override its status.

    An override takes precedence over heartbeats and health checks until it is cleared with
    --release. STATUS is one of STARTING, UP, DEGRADED, DRAINING, OUT_OF_SERVICE, DOWN, UNKNOWN.
    """
    if release and (new_status or reported):
        raise bad_args("--release cannot be combined with STATUS or --reported")
    if reported and not new_status:
        raise bad_args("--reported requires a STATUS")
    if not release and not new_status:
        _show_one(session, _find(session, service, instance, namespace))
        return
    word = None if new_status is None else parse_status(new_status)
    operation = operations.set_status(
        service,
        instance,
        reported=word if reported else None,
        override=None if reported else word,
        release=release,
        reason=reason,
        namespace=namespace,
    )
    _show_one(session, call_registry(session, operation).instance)


def _find(session: Session, service: str, instance: str, namespace: str) -> Instance:
    selection = Selection(health=Health.ALL)
    result = call_registry(
        session, operations.get_instances(service, namespace=namespace, selection=selection)
    )
    for each in result:
        if each.id == instance:
            return each
    raise CliError(f"instance {instance} of {service} not found in namespace {namespace}")


def _show_one(session: Session, instance: Instance) -> None:
    print_result(session, to_json(instance), views.details(instance, now_ms()))
